"""The broker gives the same responses after its state directory is deleted."""

import shutil
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource

from kit.checkers.kafka_responses import LATEST, Fetched, KafkaConnection
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import Daemon, running
from tierd.storage.format.batch import iter_batches

pytestmark = pytest.mark.e2e

EARLIEST, LARGEST, TIMES = -2, -3, (0, 1_700_000_000_100, 1_800_000_000_000)
KAFKA = ("codec-zstd-0", "compacted-txn-0", "txn-0")
NOT_CHANGING = ("--set", "local.retention.ms=-1", "--set", "log.retention.check.interval.ms=1h")


def collect_responses(daemon: Daemon, names: list[str]) -> dict[str, Any]:
    """Collect offsets, fetched bytes at both isolation levels, topic configs and committed offsets."""
    found: dict[str, Any] = {"topics": sorted(daemon_ops.topics(daemon) - {"__consumer_offsets"})}
    admin = AdminClient({"bootstrap.servers": daemon.address})
    resources = [ConfigResource(ConfigResource.Type.TOPIC, topic) for topic in found["topics"]]
    for resource, future in admin.describe_configs(resources).items():
        entries = future.result(60).values()
        found[f"settings of {resource.name}"] = sorted((item.name, item.value, item.is_default) for item in entries)
    with KafkaConnection(daemon.address) as client:
        for topic in names:
            queries = [(when, level) for level in (0, 1) for when in (EARLIEST, LARGEST, *TIMES)]
            offsets = [client.list_offsets(topic, when, level) for when, level in queries]
            end = client.list_offsets(topic, LATEST)
            found[topic] = offsets, end.offset, end.error, [fetch_all(client, topic, level) for level in (0, 1)]
    found["group"] = committed(daemon, "made")
    return found


def fetch_all(client: KafkaConnection, topic: str, isolation: int) -> tuple[bytes, set[tuple[int, int]]]:
    """Return the fetched bytes and the aborted transactions reported with them."""
    offset, raw, aborted = client.list_offsets(topic, EARLIEST).offset, b"", set[tuple[int, int]]()
    stop = client.list_offsets(topic, LATEST, isolation).offset

    def more() -> Fetched | None:
        got = client.fetch(topic, offset, 1 << 20, isolation)
        assert got.error == 0, (topic, offset, got.error)
        return got if got.records else None

    while offset < stop:
        got = daemon_ops.until(f"records of {topic} from {offset}", more)
        raw += got.records
        aborted |= set(got.aborted or ())
        offset = [header.next_offset for _, header in iter_batches(got.records)][-1]
    return raw, aborted


def committed(daemon: Daemon, topic: str, offset: int | None = None) -> list[Any]:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": daemon.address, "group.id": "g"})
    try:
        if offset is not None:
            consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, offset, "m")], asynchronous=False)
        found = consumer.committed([confluent_kafka.TopicPartition(topic, 0)], 60)
        return [(item.offset, item.metadata) for item in found]
    finally:
        consumer.close()


def test_responses_are_unchanged_after_state_is_lost(tmp_path: Path, remote_bucket: BucketFixture) -> None:
    """Covers topics created here, with and without configs, and topics adopted from Kafka."""
    for name in KAFKA:
        shutil.copytree(golden("kafka") / "clean" / name, tmp_path / "data" / name)
    quick = ("--set", "remote.head.interval.ms=100", "--set", "segment.bytes=1MiB", *NOT_CHANGING)
    with running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, *quick) as daemon:
        names = sorted({row["topic"] for row in daemon.status()["partitions"] if not row["topic"].startswith("__")})
        daemon_ops.create(daemon, "made", max_message_bytes="2000000")
        daemon_ops.create(daemon, "plain")
        daemon_ops.fill(daemon, "made", 2)
        committed(daemon, "made", 70)
        daemon.run_command("copy", "--wait", "--roll", expect=None)
        daemon.run_command("evict", expect=None)
        daemon_ops.until(
            "topic files", lambda: len(remote_bucket.glob("tierd/topics/*")) == len(names) + 2, timeout_s=20
        )
        before = collect_responses(daemon, [*names, "made"])
        assert daemon.stop() == 0
        shutil.rmtree(tmp_path / "data.tierd")
        daemon.start()
        after = collect_responses(daemon, [*names, "made"])
        assert daemon.stop() == 0
    for what in before:
        assert after[what] == before[what], what
    assert before["group"] == [(70, "m")]

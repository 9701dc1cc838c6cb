"""`tierd archive` serves real clients from a bucket that tierd filled with Kafka's files."""

import json
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest

from kit.checkers.kafka_responses import check
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture, in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.servers.archive_daemon import ArchiveDaemon, tree
from kit.servers.daemon import running
from tierd.base.ids import Uuid
from tierd.remote.format.heads import read_head

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@dataclass
class Archived:
    daemon: ArchiveDaemon
    bucket: Path
    before: dict[str, tuple[int, bytes]]
    ends: dict[str, int]
    """The remote end offset of each topic."""


@pytest.fixture(scope="module")
def archived(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Archived]:
    """An archive-mode daemon on the closed segments of a Kafka directory. The bucket's owner has stopped."""
    root = tmp_path_factory.mktemp("archive")
    shutil.copytree(golden("kafka") / "final", root / "data")
    sets = ["--set", "remote.head.interval.ms=100"]
    with running(root / "data", f"file:{root / 'bucket'}", *sets) as owner:
        owner.run_command("copy", "--wait", "--roll", expect=None)
        rows = owner.status()["partitions"]
        until("every head", lambda: all(_is_head_current(in_folder(root / "bucket"), row) for row in rows))
        assert owner.stop() == 0
    before = tree(root / "bucket")
    daemon = ArchiveDaemon(root / "archive", f"file:{root / 'bucket'}", root / "archive-state")
    try:
        yield Archived(daemon.start(), root / "bucket", before, {row["topic"]: row["copied_to"] for row in rows})
    finally:
        daemon.kill()


def _is_head_current(remote_bucket: BucketFixture, row: dict[str, Any]) -> bool:
    """Whether the head matches the owner's status. Only heads record log start offsets and ranges without records."""
    if row["copied_to"] is None:
        return True
    bucket = remote_bucket.bucket
    topic_id = Uuid.parse(row["topic_id"])
    stored = read_head(bucket.store, bucket.keys, row["topic"], topic_id, row["partition"])
    return stored is not None and (stored.head.copied_to, stored.head.log_start) == (row["copied_to"], row["log_start"])


def test_responses_match_kafkas_recording(archived: Archived, report_figure: Callable[[str], None]) -> None:
    """The topic with a hanging transaction is excluded, because its last records were never uploaded."""
    topics = set(archived.ends) - {"hanging", "__consumer_offsets", "__transaction_state"}
    report = check(archived.daemon.address, golden("kafka") / "final.answers.jsonl", evicted=True, topics=topics)
    report_figure(f"Kafka's recorded answers, from an archive: {report.matched} of {report.total} agree")
    assert report.matched == report.total >= 3_500, str(report)


def test_status_lists_the_archived_partitions(archived: Archived) -> None:
    shown = {row["topic"]: row for row in archived.daemon.status()["partitions"]}
    for topic, end in archived.ends.items():
        if topic in shown and end is not None and not topic.startswith("__"):
            assert (shown[topic]["log_end"], shown[topic]["copied_to"], shown[topic]["gaps"]) == (end, end, [])
    text = archived.daemon.run_command("status").stdout
    assert text.splitlines()[0].endswith(", running, archive mode"), "an archive has no claim"
    assert "archive" in archived.daemon.run_command("evict", expect=2).stderr


def test_consumer_resumes_from_its_committed_offset(archived: Archived) -> None:
    """A second consumer of the group reads the rest, and no offset is written to the bucket."""
    topic = next(name for name, end in archived.ends.items() if end and end > 100 and not name.startswith("__"))
    seen: list[int] = []
    for stop_at in (50, None):
        consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": archived.daemon.address,
                "group.id": "readers",
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
            }
        )
        consumer.subscribe([topic])
        try:
            seen += _read(consumer, stop_at)
        finally:
            consumer.close()
    assert seen == sorted(set(seen))
    assert len(seen) > 50
    assert tree(archived.bucket) == archived.before


def _read(consumer: confluent_kafka.Consumer, stop_at: int | None) -> list[int]:
    """Return the offsets up to the end, or the first *stop_at*, which are then committed."""
    seen: list[int] = []
    while stop_at is None or len(seen) < stop_at:
        message = consumer.poll(30)
        assert message is not None, "nothing came for 30 s"
        error = message.error()
        if error is not None:
            assert error.code() == confluent_kafka.KafkaError._PARTITION_EOF, error
            return seen
        offset = message.offset()
        assert offset is not None
        seen.append(offset)
    consumer.commit(message=message, asynchronous=False)
    return seen


def test_producer_is_rejected(archived: Archived) -> None:
    errors: list[confluent_kafka.KafkaError | None] = []
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": archived.daemon.address, "enable.idempotence": True, "log_level": 0}
    )
    topic = next(name for name in archived.ends if not name.startswith("__"))
    producer.produce(topic, b"x", partition=0, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    (error,) = errors
    assert error is not None
    assert error.code() == confluent_kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED


def test_stopped_daemon_without_topics_is_not_taken_for_a_lost_host(tmp_path, capsys):
    remote = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", remote) as owner:
        daemon = ArchiveDaemon(tmp_path / "archive", remote, tmp_path / "archive-state")
        try:
            assert daemon.start().stop() == 0
        finally:
            daemon.kill()
        daemon_ops.fill(owner, "orders", 1)
        daemon_ops.copy(owner, roll=True)

    status = json.loads(tierd(capsys, "status", *daemon.location_args, "--json").out)
    assert (status["partitions"], status["recovery_point"]["state"]) == ([], "per partition")

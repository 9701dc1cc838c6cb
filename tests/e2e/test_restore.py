"""A restored directory serves the same data as the original broker, in tierd and in a real Kafka."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka import KafkaError, Message
from confluent_kafka.admin import AdminClient, ConfigResource

from kit.checkers.kafka_responses import LATEST, KafkaConnection, check
from kit.golden import golden
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import ask_coordinator
from kit.servers import kafka
from kit.servers.archive_daemon import aiven_bucket, tree
from kit.servers.daemon import run_tierd, running
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets, encode_groups
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.records import iter_records

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


def restore(bucket: Path, to: Path, *how: str, expect: int = 0) -> None:
    done = run_tierd("restore", "--remote", f"file:{bucket}", "--to", str(to), *how, env={}, timeout_s=120)
    expected = r"compacted[-\w]*: WARNING: |note: .*any later records have not been uploaded"
    unexpected = [line for line in done.stderr.splitlines() if not re.match(expected, line)]
    assert (done.returncode, unexpected) == (expect, []), done


def test_restored_directory_matches_recorded_kafka_responses(
    tmp_path: Path, report_figure: Callable[[str], None]
) -> None:
    """Excludes the topic with a hanging transaction, whose last records were never uploaded."""
    shutil.copytree(golden("kafka") / "final", tmp_path / "data")
    bucket = tmp_path / "bucket"
    with running(tmp_path / "data", f"file:{bucket}", "--set", "remote.head.interval.ms=100") as owner:
        owner.run_command("copy", "--wait", "--roll", expect=None)
        ends = {(row["topic"], row["partition"]): row["copied_to"] or 0 for row in owner.status()["partitions"]}
        assert owner.stop() == 0
    before = tree(bucket)
    restore(bucket, tmp_path / "restored")
    assert tree(bucket) == before
    with running(tmp_path / "restored") as daemon:
        status = daemon.status()
        rows = {(row["topic"], row["partition"]): row for row in status["partitions"]}
        assert status["set_aside"] == 0
        copied = {name for name, end in ends.items() if end}
        assert {name: rows[name]["log_end"] for name in copied} == {name: ends[name] for name in copied}
        topics = {topic for topic, _ in copied} - {"hanging"}
        report = check(daemon.address, golden("kafka") / "final.answers.jsonl", topics=topics)
        report_figure(f"Kafka's recorded answers, from a restored directory: {report.matched} of {report.total} agree")
        assert report.matched == report.total >= 3_500, str(report)
        assert " segments=0 bytes=0 " in next(
            line for line in daemon.log.read_text().splitlines() if "logs opened" in line
        ), "no segment needed recovery"
        assert daemon.stop() == 0


def test_restore_with_original_ids_continues_in_the_same_bucket(tmp_path: Path) -> None:
    """Nothing is uploaded twice, and new records follow the archived ones."""
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    back_up_offsets(bucket, "readers", plain=100)
    before = {name: content for name, content in tree(bucket).items() if name.startswith("plain-")}
    restore(bucket, tmp_path / "restored", "--keep-ids")
    with running(tmp_path / "restored", f"file:{bucket}") as daemon:
        assert position(daemon.address, "readers", "plain") == {"plain": 100}
        produce_one(daemon.address, "plain", 240)
        daemon.run_command("copy", "--wait", "--roll")
        row = next(row for row in daemon.status()["partitions"] if row["topic"] == "plain")
        assert (row["log_start"], row["log_end"], row["copied_to"]) == (0, 241, 241)
        assert daemon.stop() == 0
    after = {name: content for name, content in tree(bucket).items() if name.startswith("plain-")}
    assert {name: after[name] for name in before if before[name][1]} == {n: c for n, c in before.items() if c[1]}
    assert len([name for name in after if name.endswith(".log")]) == 5


@pytest.mark.kafka
@pytest.mark.full
def test_freshly_formatted_kafka_serves_and_appends(tmp_path: Path) -> None:
    """Kafka treats the directory as cleanly shut down, so it recovers and rebuilds nothing."""
    bucket = aiven_bucket(tmp_path / "bucket", "plain", "txn")
    back_up_offsets(bucket, "readers", plain=500, txn=50)
    ends_file = tmp_path / "ends.json"
    ends_file.write_text('{"partitions": [{"topic": "txn", "partition": 0, "offset": 104}]}')
    ends = {"plain": 240, "txn": 96}
    with kafka.formatted(tmp_path / "kafka") as broker:
        restore(bucket, broker.data, "--kafka", "--offsets", str(ends_file))
        folders = {topic: broker.data / f"{topic}-0" for topic in ends}
        ids = {topic: (folder / file_names.PARTITION_METADATA).read_bytes() for topic, folder in folders.items()}
        broker.start()
        with KafkaConnection(broker.address) as client:
            until("leads", lambda: all(client.list_offsets(topic, LATEST).leader_epoch > 1 for topic in ends))
            assert broker.recovered_nothing(len(ends) + 1)
            assert broker.log_warnings() == []
            for topic, end in ends.items():
                assert client.list_offsets(topic, LATEST).offset == end
                assert read(client, topic, end) == b"".join(path.read_bytes() for path in logs(folders[topic]))
        assert {
            topic: (folder / file_names.PARTITION_METADATA).read_bytes() for topic, folder in folders.items()
        } == ids
        settings = config_of(broker.address, "plain")
        assert (settings["retention.ms"], settings["retention.bytes"]) == ("-1", "-1")
        assert position(broker.address, "readers", *ends) == {"plain": 240, "txn": 50}
        produce_one(broker.address, "plain", 240)
        for topic in ends:
            assert consume_committed(broker.address, topic, ends[topic]) == committed(folders[topic], ends[topic])


def back_up_offsets(bucket: Path, group: str, **offsets: int) -> None:
    """Write a backup of committed offsets to the bucket, as tierd would."""
    rows = tuple(GroupOffset(topic, None, 0, offset, None, "", 1_000) for topic, offset in offsets.items())
    path = bucket / "tierd" / "groups" / "0000000001-0000000000.zst"
    path.parent.mkdir(parents=True)
    path.write_bytes(encode_groups(1_000, [GroupOffsets(group, rows)]))


def position(address: str, group: str, *topics: str) -> dict[str, int]:
    """Return the group's committed offsets, retrying while its coordinator is loading."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group})
    parts = [confluent_kafka.TopicPartition(topic, 0) for topic in topics]
    try:
        return {item.topic: item.offset for item in ask_coordinator(lambda: consumer.committed(parts, timeout=30))}
    finally:
        consumer.close()


def config_of(address: str, topic: str) -> dict[str, str]:
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    admin = AdminClient({"bootstrap.servers": address})  # pending requests end with the client
    (ends_file,) = admin.describe_configs([resource]).values()
    return {name: entry.value for name, entry in ends_file.result(30).items()}


def produce_one(address: str, topic: str, offset: int) -> None:
    """Produce one record and check that it gets *offset*."""
    got: list[Message] = []
    producer = confluent_kafka.Producer({"bootstrap.servers": address})
    producer.produce(topic, b"more", on_delivery=lambda _, message: got.append(message))
    assert producer.flush(30) == 0
    assert [message.offset() for message in got] == [offset]


def consume_committed(address: str, topic: str, stop: int) -> list[tuple[int, bytes | None]]:
    """Return the offsets and values below *stop* that a read_committed consumer sees."""
    config = {"bootstrap.servers": address, "group.id": "g", "enable.partition.eof": True}
    consumer = confluent_kafka.Consumer(config | {"isolation.level": "read_committed", "enable.auto.commit": False})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    found: list[tuple[int, bytes | None]] = []
    try:
        while True:
            message = consumer.poll(30)
            assert message is not None
            error = message.error()
            if error is not None:
                assert error.code() == KafkaError._PARTITION_EOF, error
                return [item for item in found if item[0] < stop]
            found.append((message.offset(), message.value()))
    finally:
        consumer.close()


def committed(folder: Path, stop: int) -> list[tuple[int, bytes | None]]:
    """Return the committed records, read directly from the segment files."""
    aborted = [item for path in folder.glob("*.txnindex") for item in parse_txn_index(path.read_bytes())]
    found: list[tuple[int, bytes | None]] = []
    for raw in (path.read_bytes() for path in logs(folder)):
        for at, header in iter_batches(raw):
            hidden = any(
                item.producer_id == header.producer_id and item.first_offset <= header.base_offset < item.marker_offset
                for item in aborted
            )
            if not header.control and not (hidden and header.transactional) and header.base_offset < stop:
                batch = raw[at : at + header.size_bytes]
                found += [(item.offset, item.value) for item in iter_records(batch, header)]
    return found


def logs(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.log"))


def read(client: KafkaConnection, topic: str, end: int) -> bytes:
    data, offset = b"", 0
    while offset < end:
        got = client.fetch(topic, offset, 1_000_000)
        data += got.records
        *_, (_, last) = iter_batches(got.records)
        offset = last.next_offset
    return data

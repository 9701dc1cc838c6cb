"""tierd and a real Kafka open each other's log directories without recovery or warnings, and respond alike."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.builders.logs import T0, DataDirectory, batch, golden_batches, golden_settings
from kit.checkers.kafka_responses import check
from kit.checkers.response_recorder import record
from kit.clients import traffic
from kit.clients.transactions import SMALL
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.compaction import clean
from kit.servers.daemon import running
from kit.servers.kafka import Kafka, opened
from kit.servers.kafka import running as kafka_running
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import parse_header
from tierd.storage.logdir.log_directory import LogDirectory

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(600)]

REPLAYED = {
    "codec-none": "clean", "codec-gzip": "clean", "codec-snappy": "clean", "codec-lz4": "clean", "codec-zstd": "clean",
    "logappend": "clean", "idempotent": "clean", "txn": "clean", "timestamps": "clean", "tiny": "clean",
    "big": "clean", "prealloc": "clean", "hanging": "final",
}  # fmt: skip
"""The topics whose recorded batches tierd appends again, with the recording that each comes from."""
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
BY_CLIENTS = {
    **{f"by-{codec}": {} for codec in CODECS},
    "by-logappend": {"message.timestamp.type": "LogAppendTime"},
    "by-prealloc": {"preallocate": "true", "segment.bytes": "1048576"},
    "by-delrec": {"segment.bytes": "1048576"},
}
OFFSETS = "__consumer_offsets"
GROUP, TXN_GROUP = "readers", "readers-in-transactions"


# Data written by tierd.


def write_with_tierd(root: Path) -> Path:
    """Create a data directory with every kind of topic, through the storage engine and then through clients."""
    data_dir = DataDirectory(root)
    directory = data_dir.open()
    for topic, recording in REPLAYED.items():
        replay(directory, topic, golden("kafka") / recording / f"{topic}-0")
    replay(directory, "deleted", golden("kafka") / "clean" / "codec-none-0").move_log_start(137)
    compact(directory, data_dir.clock.now_ms())
    directory.close(clean=True)
    with running(data_dir.data, None, *SMALL) as tierd:
        by_clients(tierd.address)
        transactions(tierd.address, "by-txn")
        leave_transaction_open(tierd.address, "by-hanging")
        assert tierd.stop() == 0
    return data_dir.data


def replay(directory: LogDirectory, topic: str, source: Path) -> Any:
    settings = replace(golden_settings(topic), message_timestamp_after_max_ms=2**62, file_delete_delay_ms=0)
    log = directory.create(TopicPartition(topic, 0), Uuid(topic.encode().ljust(16)[:16]), settings)
    log.begin(0, 0)
    for raw in golden_batches(source):
        want = parse_header(raw)
        raw[:8] = bytes(8)
        assert log.append(raw, now_ms=want.max_timestamp_ms, internal=True).first_offset == want.base_offset
    return log


def compact(directory: LogDirectory, now_ms: int) -> None:
    """Write repeated keys and tombstones and compact them twice; write transactions and compact them once."""
    settings = TopicSettings(
        cleanup_policy=frozenset({"compact"}), internal_segment_bytes=8192, index_interval_bytes=512,
        segment_index_bytes=2048, min_cleanable_dirty_ratio=0.0, file_delete_delay_ms=0, remote_storage_enable=False,
    )  # fmt: skip
    log = directory.create(TopicPartition("compacted", 0), Uuid(b"compacted       "), settings)
    log.begin(0, 0)
    for part in range(2):
        for n in range(300):
            number = part * 300 + n
            raw = batch(1, size=n % 5 and 60, at_ms=T0 + number * 1000, key=b"key-%d" % (n % 37))
            log.append(raw, now_ms=now_ms)
        log.roll()
        assert clean(log, now_ms) is not None
    txns = replay(directory, "compacted-txn", golden("kafka") / "clean" / "txn-0")
    txns.settings = replace(settings, cleanup_policy=frozenset({"compact"}))
    txns.roll()
    assert clean(txns, now_ms) is not None


# Data written by clients, to either broker.


def by_clients(address: str) -> None:
    admin = AdminClient({"bootstrap.servers": address})
    for future in admin.create_topics([NewTopic(name, 1, 1, config=c) for name, c in BY_CLIENTS.items()]).values():
        future.result(30)
    for topic in BY_CLIENTS:
        codec = topic.removeprefix("by-") if topic.removeprefix("by-") in CODECS else "none"
        sent = traffic.stream(topic, 0, 3000 if topic == "by-delrec" else 700, 1000)
        traffic.produce_confluent(address, topic, sent, **{"compression.type": codec, "batch.size": 20_000})
    gone = confluent_kafka.TopicPartition("by-delrec", 0, 1500)
    for deleted in admin.delete_records([gone], request_timeout=30).values():
        deleted.result()
    traffic.group_confluent(address, "by-none", GROUP, 300)


def record_responses(kafka: Kafka, into: Path) -> Path:
    """Record Kafka's responses for all topics except the internal ones, which change with every client."""
    topics = AdminClient({"bootstrap.servers": kafka.address}).list_topics(timeout=30).topics
    return record(kafka.address, sorted(topic for topic in topics if not topic.startswith("__")), kafka.data, into)


def assert_same_responses(address: str, recording: Path) -> None:
    report = check(address, recording)
    assert report.matched == report.total > 3000, str(report)


def committed(address: str) -> tuple[int, int]:
    """Return the committed offsets of the plain group and of the group that commits in transactions."""
    plain, in_transactions = (traffic.committed_confluent(address, "by-none", group) for group in (GROUP, TXN_GROUP))
    return plain, in_transactions


@pytest.mark.full
def test_kafka_opens_a_directory_written_by_tierd(tmp_path: Path) -> None:
    data = write_with_tierd(tmp_path / "tierd")
    logs = list(topics_in(data))
    with opened(tmp_path / "kafka", data, sorted(set(logs))) as kafka:
        assert kafka.log_warnings() == []
        assert kafka.recovered_nothing(len(logs))
        answers = record_responses(kafka, tmp_path / "kafkas.jsonl")
        offset = committed(kafka.address)
        traffic.produce_confluent(kafka.address, "by-zstd", traffic.stream("by-zstd", 700, 800, 1000))
        assert kafka.log_warnings() == []
    with running(data) as tierd:
        assert_same_responses(tierd.address, answers)
        assert committed(tierd.address) == offset == (300, 11)
        assert tierd.stop() == 0


# Data written by Kafka.

KAFKA = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "100", "log.retention.ms": "-1"}
COMPACTING = {
    "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01", "internal.segment.bytes": "16384",
    "delete.retention.ms": "100000000",
}  # fmt: skip


def write_with_kafka(kafka: Kafka) -> None:
    """Create every kind of topic in a freshly formatted Kafka."""
    by_clients(kafka.address)
    admin = AdminClient({"bootstrap.servers": kafka.address})
    for topic, config in (("compacted", COMPACTING), ("txn", {}), ("hanging", {})):
        admin.create_topics([NewTopic(topic, 1, 1, config=config)])[topic].result(30)
    keyed(kafka.address)
    transactions(kafka.address, "txn")
    leave_transaction_open(kafka.address, "hanging")
    checkpoint = kafka.data / file_names.CLEANER_CHECKPOINT
    daemon_ops.until("the checkpoint", lambda: checkpoint.exists() and b"compacted 0 " in checkpoint.read_bytes())


def keyed(address: str) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "batch.size": 2000})
    for n in range(600):
        producer.produce("compacted", None if n % 9 == 0 else b"v" * 300, b"key-%d" % (n % 37), timestamp=T0 + n)
    producer.flush(30)


def transactions(address: str, topic: str) -> confluent_kafka.Producer:
    """Write committed and aborted transactions, each of which also commits a group offset."""
    producer = confluent_kafka.Producer(
        {
            "bootstrap.servers": address,
            "transactional.id": f"writes-{topic}",
            "transaction.timeout.ms": 900_000,  # so that one that is left open stays so
            # so that an open transaction is not aborted during the test
        }
    )
    producer.init_transactions(60)
    members = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": TXN_GROUP})
    for n in range(12):
        producer.begin_transaction()
        for i in range(10):
            producer.produce(topic, b"%d-%d" % (n, i), timestamp=T0 + n)
        place = confluent_kafka.TopicPartition("by-none", 0, n)
        producer.send_offsets_to_transaction([place], members.consumer_group_metadata(), 60)
        producer.flush(30)
        (producer.abort_transaction if n % 3 == 1 else producer.commit_transaction)(30)
    members.close()
    return producer


def leave_transaction_open(address: str, topic: str) -> None:
    """Like `transactions`, followed by one that its producer abandons."""
    producer = transactions(address, topic)
    producer.begin_transaction()
    producer.produce(topic, b"never decided")
    producer.flush(30)


@pytest.mark.full
def test_directory_goes_from_kafka_to_tierd_and_back(tmp_path: Path) -> None:
    with kafka_running(tmp_path / "first", KAFKA) as kafka:
        write_with_kafka(kafka)
        answers = record_responses(kafka, tmp_path / "first.jsonl")
        offset = committed(kafka.address)
        data = tmp_path / "tierd"
    shutil.copytree(kafka.data, data)
    with running(data) as tierd:
        assert_same_responses(tierd.address, answers)
        assert committed(tierd.address) == offset == (300, 11)
        write_more(tierd.address)
        assert tierd.stop() == 0
    logs = [topic for topic in topics_in(data) if topic != "__cluster_metadata"]
    with opened(tmp_path / "second", data, sorted(set(logs))) as kafka:
        assert kafka.log_warnings() == []
        assert kafka.recovered_nothing(len(logs))
        answers = record_responses(kafka, tmp_path / "second.jsonl")
        assert committed(kafka.address) == (450, 11)
    with running(data) as tierd:
        assert_same_responses(tierd.address, answers)
        assert committed(tierd.address) == (450, 11)
        assert tierd.stop() == 0


def write_more(address: str) -> None:
    for codec in CODECS:
        more = traffic.stream(f"by-{codec}", 700, 900, 1000)
        traffic.produce_confluent(address, f"by-{codec}", more, **{"compression.type": codec})
    for topic in ("by-logappend", "by-prealloc", "txn"):
        traffic.produce_confluent(address, topic, traffic.stream(topic, 0, 300, 500))
    transactions(address, "txn")
    transactions(address, "hanging")  # this first aborts the open transaction
    traffic.group_confluent(address, "by-none", GROUP, 150)


def topics_in(data: Path) -> Iterator[str]:
    for path in data.iterdir():
        tp = file_names.parse_partition_directory(path.name)
        if tp is not None and path.is_dir():
            yield tp.topic

"""Reading a real Kafka's files while it writes, rolls and deletes them yields each record once, in both isolations."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kit.builders.followed_log import Replica
from kit.builders.logs import DataDirectory, run_search, slice_bytes
from kit.checkers.kafka_responses import KafkaConnection
from kit.clients.transactions import producer, write
from kit.servers.kafka import Kafka, running
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.external.followed_log import FollowedLog, FollowedLogPool
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

TOPIC = "orders"
TRANSACTIONS = 160
RECORDS_PER_TRANSACTION = 8
SETTINGS = {
    "log.segment.bytes": str(1024 * 1024),
    "log.retention.bytes": str(3 * 1024 * 1024),
    "log.retention.check.interval.ms": "500",
    "log.initial.task.delay.ms": "500",
    "log.segment.delete.delay.ms": "0",
}


@pytest.fixture
def kafka(tmp_path: Path) -> Iterator[Kafka]:
    with running(tmp_path / "kafka", SETTINGS) as kafka:
        kafka.tool("TopicCommand", "--create", "--topic", TOPIC)
        yield kafka


class Reader:
    """Reads like a client, which skips the transactions that the response lists as aborted."""

    def __init__(self, log: FollowedLog, *, committed: bool) -> None:
        self.offset = 0
        self.values: list[bytes | None] = []
        self.times: list[int] = []
        self._log = log
        self._committed = committed

    def read_on(self) -> None:
        stop = self._log.last_stable if self._committed else self._log.high_watermark
        while self.offset < stop:
            found = self._log.read(self.offset, 300_000, committed=self._committed)
            starts: dict[int, list[int]] = {}
            for txn in found.aborted:
                starts.setdefault(txn.producer_id, []).append(txn.first_offset)
            found.release()
            self._take(slice_bytes(self._log, self.offset, 300_000, committed=self._committed), starts)

    def _take(self, raw: bytes, aborted: dict[int, list[int]]) -> None:
        assert raw, f"nothing at {self.offset} of {self._log}"
        ending: set[int] = set()
        for position, header in iter_batches(raw):
            assert header.base_offset <= self.offset < header.next_offset
            self.offset = header.next_offset
            if header.control:
                ending.discard(header.producer_id)
                continue
            starts = aborted.get(header.producer_id, [])
            if starts and header.base_offset >= min(starts):
                starts.remove(min(starts))
                ending.add(header.producer_id)
            if header.producer_id not in ending:
                for record in iter_records(raw[position : position + header.size_bytes], header, "read"):
                    self.values.append(record.value)
                    self.times.append(record.timestamp_ms)


def _must_equal(found: list[bytes | None], wanted: list[bytes]) -> None:
    """Compare only prefixes, to avoid a diff of megabytes."""
    assert [(value or b"")[:8] for value in found] == [value[:8] for value in wanted]


@pytest.mark.full
def test_followed_log_returns_every_record_written(kafka: Kafka, tmp_path: Path) -> None:
    values = [
        [f"{number}-{i}".encode() + bytes(9000) for i in range(RECORDS_PER_TRANSACTION)]
        for number in range(TRANSACTIONS)
    ]

    def produce() -> None:
        writer = producer(kafka.address, "writer")
        for number, txn_values in enumerate(values):
            write(writer, TOPIC, txn_values, commit=number % 4 > 0)

    data_dir = DataDirectory(tmp_path / "reader").open()
    (tmp_path / "pins").mkdir()
    try:
        with KafkaConnection(kafka.address) as connection:
            replica = Replica(kafka.data, TOPIC, connection, tmp_path / "pins")
            seen = replica.describe()
            logs = FollowedLogPool(data_dir.context, data_dir.path, lambda _: None)
            log = FollowedLog(logs, TopicPartition(TOPIC, 0), seen.id.topic_id, TopicSettings())
            committed, every = Reader(log, committed=True), Reader(log, committed=False)
            with ThreadPoolExecutor(1) as thread:
                writing = thread.submit(produce)
                # A commit returns before its marker is written, so wait for the last transaction's records.
                while committed.values[-1:] != values[-1][-1:] and not (writing.done() and writing.exception()):
                    log.follow(replica.describe())
                    committed.read_on()
                    every.read_on()
                writing.result()
            for timestamp_ms in every.times[-200::7]:
                found, theirs = run_search(log.by_time(timestamp_ms)), connection.list_offsets(TOPIC, timestamp_ms)
                assert found is not None
                assert (found.offset, found.timestamp_ms, found.leader_epoch) == (
                    theirs.offset,
                    theirs.timestamp_ms,
                    theirs.leader_epoch,
                )
        _must_equal(
            committed.values, [value for number, txn_values in enumerate(values) if number % 4 for value in txn_values]
        )
        _must_equal(every.values, [value for txn_values in values for value in txn_values])
        assert not (kafka.data / f"{TOPIC}-0" / f"{0:020d}.log").exists(), "Kafka has deleted nothing"
    finally:
        data_dir.close(clean=False)

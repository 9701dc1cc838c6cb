"""Transactional Produce, offset commit and marker requests get the responses of a real Kafka 4.3.1."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from kit.clients.transactions import RETRIABLE_ERRORS, SMALL
from kit.servers.daemon import running
from kit.servers.kafka import running as kafka_running
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch import iter_batches

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(240)]

TOPIC = "t"


class Script:
    """Sends requests and records the responses, without the ids and epochs that differ between brokers."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.transcript: list[tuple[str, Any]] = []
        self.producer_id = self.epoch = self.first_epoch = -1

    def note(self, what: str, answer: Any) -> None:
        self.transcript.append((what, answer))

    def with_retries(self, send: Callable[[], tuple[int, ...]]) -> tuple[int, ...]:
        for _ in range(3000):
            response = send()
            if response[0] not in RETRIABLE_ERRORS:
                return response
        pytest.fail(f"always {ErrorCode(response[0]).name}")

    # requests

    def init(self, name: str = "x") -> None:
        def send() -> tuple[int, ...]:
            response = self._client.call(
                ApiKey.INIT_PRODUCER_ID, 5, transactional_id=name, transaction_timeout=60_000, producer_id=-1,
                producer_epoch=-1,
            )  # fmt: skip
            return int(response.error_code), response.producer_id, response.producer_epoch

        error, self.producer_id, self.epoch = self.with_retries(send)
        self.first_epoch = self.epoch
        self.note("init", error)

    def produce(
        self, what: str, sequence: int, *, version: int = 12, partition: int = 0, epoch: int = 0,
        name: str | None = "x", transactional: bool = True,
    ) -> None:  # fmt: skip
        """*epoch* is added to the producer's epoch."""
        records = batch(
            2, producer_id=self.producer_id, producer_epoch=self.epoch + epoch, base_sequence=sequence,
            attributes=0x10 if transactional else 0,
        )  # fmt: skip

        def send() -> tuple[int, ...]:
            row = self._client.produce(TOPIC, records, partition, version=version, transactional_id=name)
            return int(row.error_code), row.base_offset

        self.note(f"produce {what}", self.with_retries(send))

    def add(self, *, partition: int = 0) -> None:
        def send() -> tuple[int, ...]:
            response = self._client.call(
                ApiKey.ADD_PARTITIONS_TO_TXN, 3, v3_and_below_transactional_id="x",
                v3_and_below_producer_id=self.producer_id, v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=[{"name": TOPIC, "partitions": [partition]}],
            )  # fmt: skip
            return (int(response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code),)

        self.note("add", self.with_retries(send))

    def add_offsets(self) -> None:
        def send() -> tuple[int, ...]:
            response = self._client.call(
                ApiKey.ADD_OFFSETS_TO_TXN, 3, transactional_id="x", producer_id=self.producer_id,
                producer_epoch=self.epoch, group_id="g",
            )  # fmt: skip
            return (int(response.error_code),)

        self.note("add offsets", self.with_retries(send))

    def commit_offset(
        self, what: str, offset: int, *, version: int = 5, topic: str = TOPIC, epoch: int = 0, metadata: str = "",
        group: str = "g", generation: int = -1, member: str = "",
    ) -> None:  # fmt: skip
        part = {
            "partition_index": 0, "committed_offset": offset, "committed_leader_epoch": -1,
            "committed_metadata": metadata,
        }  # fmt: skip

        def send() -> tuple[int, ...]:
            response = self._client.call(
                ApiKey.TXN_OFFSET_COMMIT, version, transactional_id="x", group_id=group, producer_id=self.producer_id,
                producer_epoch=self.epoch + epoch, generation_id_or_member_epoch=generation, member_id=member,
                topics=[{"name": topic, "partitions": [part]}],
            )  # fmt: skip
            return (int(response.topics[0].partitions[0].error_code),)

        self.note(f"offset {what}", self.with_retries(send))

    def offset(self) -> None:
        for stable in (True, False):
            group = {"group_id": "g", "topics": [{"name": TOPIC, "partition_indexes": [0]}]}
            response = self._client.call(ApiKey.OFFSET_FETCH, 9, groups=[group], require_stable=stable)
            row = response.groups[0].topics[0].partitions[0]
            self.note(f"stable={stable}", (int(row.error_code), row.committed_offset))

    def end(self, *, commit: bool, version: int = 5) -> None:
        """End the transaction and wait for its markers."""

        def send() -> tuple[int, ...]:
            response = self._client.call(
                ApiKey.END_TXN, version, transactional_id="x", producer_id=self.producer_id,
                producer_epoch=self.epoch, committed=commit,
            )  # fmt: skip
            raised = (response.producer_id, response.producer_epoch) if version >= 5 else (self.producer_id, self.epoch)
            return int(response.error_code), *raised

        error, producer_id, epoch = self.with_retries(send)
        self.note("end", (error, epoch - self.epoch, producer_id == self.producer_id))
        self.producer_id, self.epoch = producer_id, epoch
        while any(stable != end for stable, end in map(self._ends, (0, 1))):
            pass
        self.log()

    def marker(self, what: str, *, epoch: int = 0, coordinator: int = 1 << 20, version: int = 1, **of: Any) -> None:
        topic = {"name": of.get("topic", TOPIC), "partition_indexes": [0]}
        written = {
            "producer_id": of.get("producer_id", self.producer_id), "producer_epoch": self.epoch + epoch,
            "transaction_result": False, "topics": [topic], "coordinator_epoch": coordinator,
            "transaction_version": of.get("transaction_version", 0),
        }  # fmt: skip
        response = self._client.call(ApiKey.WRITE_TXN_MARKERS, version, markers=[written])
        self.note(f"marker {what}", int(response.markers[0].topics[0].partitions[0].error_code))

    # log state

    def _ends(self, partition: int) -> tuple[int, int]:
        request = [{"partition_index": partition, "timestamp": -1, "current_leader_epoch": -1}]
        topics = [{"name": TOPIC, "partitions": request}]
        both = [self._client.call(2, 8, replica_id=-1, isolation_level=n, topics=topics) for n in (1, 0)]
        stable, end = (response.topics[0].partitions[0].offset for response in both)
        return stable, end

    def log(self) -> None:
        """Record the end offsets, aborted transactions and producers of both partitions."""
        for partition in (0, 1):
            row = self._client.fetch(TOPIC, 0, partition, isolation_level=1)
            ends = (*self._ends(partition), row.high_watermark, row.last_stable_offset)
            self.note(f"log {partition}", (*ends, self._aborted(partition, row.last_stable_offset)))
            response = self._client.call(
                ApiKey.DESCRIBE_PRODUCERS, 0, topics=[{"name": TOPIC, "partition_indexes": [partition]}]
            )
            rows = sorted(response.topics[0].partitions[0].active_producers, key=lambda found: found.producer_id)
            self.note(f"producers {partition}", [self._shown(found) for found in rows])

    def _aborted(self, partition: int, stop: int) -> list[int]:
        """Return the aborted transactions of the whole log. Kafka returns at most one segment per fetch."""
        offset, aborted = 0, set()
        while offset < stop:
            row = self._client.fetch(TOPIC, offset, partition, isolation_level=1)
            aborted |= {found.first_offset for found in row.aborted_transactions or ()}
            offset = [header.next_offset for _, header in iter_batches(row.records)][-1]
        return sorted(aborted)

    def _shown(self, found: Any) -> tuple[Any, ...]:
        epoch = found.producer_epoch - self.epoch if found.producer_id == self.producer_id else "other"
        return epoch, found.last_sequence, found.coordinator_epoch >= 0, found.current_txn_start_offset


def newest(script: Script) -> None:
    """A client of transaction version 2."""
    script.init()
    script.produce("not added", 0, version=9)
    script.produce("not added", 0, version=11)
    script.produce("no beginning", 5)
    script.produce("first", 0)
    script.produce("again", 0)
    script.produce("a gap", 9)
    script.produce("an older version goes on", 2, version=9)
    script.produce("outside of it", 4, name=None, transactional=False)
    script.produce("without an id", 4, name=None)
    script.produce("elsewhere", 0, partition=1)
    script.log()
    script.commit_offset("", 7)
    script.commit_offset("unknown topic", 7, topic="nope")
    script.commit_offset("too much metadata", 7, metadata="x" * 5000)
    script.commit_offset("of a member", 7, generation=3, member="m")
    script.commit_offset("of a nameless group", 7, group="")
    script.offset()
    script.end(commit=True)
    script.offset()
    script.produce("of the old epoch", 4, epoch=-1)
    script.commit_offset("of the old epoch", 9, epoch=-1)
    script.produce("not from 0", 3)
    script.produce("second", 0)
    script.commit_offset("", 11)
    script.end(commit=False)
    script.offset()


def older(script: Script) -> None:
    """A client that adds partitions itself and keeps its epoch."""
    script.add(partition=0)
    script.produce("added", 0, version=11)
    script.produce("not added", 0, version=11, partition=1)
    script.commit_offset("not added", 5, version=3)
    script.commit_offset("not added", 5, version=4)
    script.add_offsets()
    script.commit_offset("added", 5, version=3)
    script.offset()
    script.end(commit=True, version=3)
    script.offset()
    script.produce("after the end", 2, version=11)
    script.add(partition=0)
    script.produce("goes on", 2, version=11)
    script.end(commit=False, version=3)
    script.produce("plain, after the end", 4, version=9, name=None, transactional=False)


def tools(script: Script) -> None:
    """The requests of kafka-transactions.sh, including those that must be rejected."""
    script.init()
    script.produce("first", 0)
    script.marker("of an older epoch", epoch=-1)
    script.marker("unknown topic", topic="nope")
    script.marker("that must have raised the epoch", version=2, transaction_version=2)
    script.log()
    script.marker("an abort", coordinator=3)
    script.log()
    script.marker("of an older coordinator", coordinator=2)
    script.produce("goes on", 2)
    script.marker("raised", epoch=1, coordinator=3, version=2, transaction_version=2)
    script.produce("fenced", 4)
    script.log()


@pytest.fixture(scope="module")
def kafkas(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with kafka_running(tmp_path_factory.mktemp("kafka") / "kafka") as kafka:
        yield kafka.address


def run_script(address: str, *parts: Callable[[Script], None]) -> list[tuple[str, Any]]:
    host, port = address.rsplit(":", 1)
    with Client((host, int(port))) as client:
        client.create(TOPIC, 2)
        script = Script(client)
        # a group and a transaction coordinator; this makes Kafka create its internal topics
        for kind, key in enumerate("gx"):
            script.with_retries(lambda kind=kind, key=key: (_found(client, kind, key),))
        for part in parts:
            script.note(part.__name__, None)
            part(script)
        return script.transcript


def _found(client: Client, kind: int, key: str) -> int:
    response = client.call(ApiKey.FIND_COORDINATOR, 4, key_type=kind, coordinator_keys=[key])
    return int(response.coordinators[0].error_code)


def test_scripted_requests_get_kafkas_responses(kafkas: str, tmp_path: Path) -> None:
    with running(tmp_path / "data", None, *SMALL) as tierd:
        ours = run_script(tierd.address, newest, older, tools)
        assert tierd.stop() == 0
    theirs = run_script(kafkas, newest, older, tools)
    differ = [f"tierd {mine}, Kafka {its}" for mine, its in zip(ours, theirs, strict=True) if mine != its]
    assert not differ, "\n".join(differ)
    assert len(ours) > 60

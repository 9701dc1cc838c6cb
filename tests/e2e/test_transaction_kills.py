"""Transactions stay atomic across partitions and offsets when the broker is killed at any write."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from kit.clients.transactions import SMALL, values
from kit.fault_injection.kill_point import BROKER, KILL_POINT_ENV, MODULE, KillPoint, hit_file
from kit.servers.daemon import Daemon
from tierd.protocol.codes import ApiKey, ErrorCode

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

WRITES = r"^pwrite .*/(t-\d|__transaction_state-\d|__consumer_offsets-\d)/.*\.log$"
PARTITIONS = 3
RECORDS = 3
GROUP = "group"
STEPS = 16
"""More than a transaction has writes: added partitions, batches, offsets, the decision, markers, the end."""


@dataclass
class Writer:
    """A transactional producer that sends raw requests in the newest protocol version."""

    client: Client
    producer_id: int = -1
    epoch: int = -1

    def init(self) -> None:
        """Initialize the producer, which ends any open transaction."""
        while True:
            response = self.client.call(
                ApiKey.INIT_PRODUCER_ID, 5, transactional_id="x", transaction_timeout=60_000, producer_id=-1,
                producer_epoch=-1,
            )  # fmt: skip
            if response.error_code != ErrorCode.CONCURRENT_TRANSACTIONS:
                assert response.error_code == ErrorCode.NONE
                self.producer_id, self.epoch = response.producer_id, response.producer_epoch
                return

    def transaction(self, number: int, *, commit: bool) -> None:
        """Run a transaction until its end is acknowledged. Raises ConnectionError if the broker dies."""
        for partition in range(PARTITIONS):
            self._produce(number, partition)
        self._offsets(number)
        response = self.client.call(
            ApiKey.END_TXN, 5, transactional_id="x", producer_id=self.producer_id, producer_epoch=self.epoch,
            committed=commit,
        )  # fmt: skip
        assert response.error_code == ErrorCode.NONE
        self.producer_id, self.epoch = response.producer_id, response.producer_epoch

    def _produce(self, number: int, partition: int) -> None:
        records = batch(
            RECORDS, size=number, producer_id=self.producer_id, producer_epoch=self.epoch, base_sequence=0,
            attributes=0x10,
        )  # fmt: skip
        while True:  # the previous transaction may still be completing
            error = self.client.produce("t", records, partition, version=12, transactional_id="x").error_code
            if error != ErrorCode.CONCURRENT_TRANSACTIONS:
                assert error == ErrorCode.NONE
                return

    def _offsets(self, number: int) -> None:
        part = {
            "partition_index": 0, "committed_offset": number, "committed_leader_epoch": -1, "committed_metadata": "",
        }  # fmt: skip
        response = self.client.call(
            ApiKey.TXN_OFFSET_COMMIT, 5, transactional_id="x", group_id=GROUP, producer_id=self.producer_id,
            producer_epoch=self.epoch, topics=[{"name": "t", "partitions": [part]}],
        )  # fmt: skip
        assert response.topics[0].partitions[0].error_code == ErrorCode.NONE


@dataclass
class KillScenario:
    """A daemon with a kill point, and the expected outcomes. A transaction's number is its record size."""

    tierd: Daemon
    kill_point_file: Path
    promised: int = 0
    """The last one whose end was acknowledged as a commit."""

    def connect(self) -> Client:
        host, port = self.tierd.address.rsplit(":", 1)
        return Client((host, int(port)))

    def die_at(self, number: int, step: KillPoint, *, commit: bool) -> bool:
        """Run transaction *number* and return whether the kill point was hit."""
        with self.connect() as client:
            writer = Writer(client)
            writer.init()
            step.arm(self.kill_point_file)
            try:
                writer.transaction(number, commit=commit)
                self.promised = number if commit else self.promised
                self._after(client)
            except ConnectionError:
                pass
        self.kill_point_file.unlink(missing_ok=True)
        self.tierd.kill()
        self.tierd.start()
        return hit_file(self.kill_point_file).exists()

    def _after(self, client: Client) -> None:
        """Markers can be written after the response, so wait for them or for the kill."""
        while self._open(client):
            pass

    def _open(self, client: Client) -> bool:
        ends = [self._ends(client, partition) for partition in range(PARTITIONS)]
        return any(stable != end for stable, end in ends)

    def _ends(self, client: Client, partition: int) -> tuple[int, int]:
        queries = [{"partition_index": partition, "timestamp": -1, "current_leader_epoch": -1}]
        both = [
            client.call(2, 8, replica_id=-1, isolation_level=level, topics=[{"name": "t", "partitions": queries}])
            for level in (1, 0)
        ]
        stable, end = (response.topics[0].partitions[0].offset for response in both)
        return stable, end

    def check(self, number: int, *, commit: bool) -> None:
        """Check that transaction *number* is atomic, earlier ones are unchanged and none is open."""
        with self.connect() as client:
            Writer(client).init()
            assert not self._open(client)
            offset = self._offset(client)
        seen = [len(value) for value in values(self.tierd.address, "t", partitions=PARTITIONS)]
        complete = seen.count(number) == RECORDS * PARTITIONS
        assert complete or number not in seen
        assert not complete or commit
        assert complete or self.promised != number
        assert offset == (number if complete else self.last)
        self.last = offset
        before = [size for size in seen if size != number]
        assert all(before.count(size) == RECORDS * PARTITIONS for size in set(before))
        assert {size for size in before} == self.whole
        self.whole |= {number} if complete else set()

    def _offset(self, client: Client) -> int:
        group = {"group_id": GROUP, "topics": [{"name": "t", "partition_indexes": [0]}]}
        response: Any = client.call(ApiKey.OFFSET_FETCH, 9, groups=[group], require_stable=True)
        row = response.groups[0].topics[0].partitions[0]
        assert row.error_code == ErrorCode.NONE
        offset: int = row.committed_offset
        return offset

    def __post_init__(self) -> None:
        self.last = -1
        self.whole: set[int] = set()


@pytest.fixture
def scenario(tmp_path: Path) -> Iterator[KillScenario]:
    kill_point_file = tmp_path / "kill-point"
    env = {KILL_POINT_ENV: str(kill_point_file), "PYTHONPATH": os.pathsep.join(_paths())}
    tierd = Daemon(tmp_path / "data", None, None, SMALL, env, program=("-m", MODULE), warm=True)
    try:
        tierd.start()
        host, port = tierd.address.rsplit(":", 1)
        with Client((host, int(port))) as client:
            assert client.create("t", PARTITIONS).error_code == 0
        yield KillScenario(tierd, kill_point_file)
    finally:
        tierd.kill()


def _paths() -> list[str]:
    tests = Path(__file__).parents[1]
    return [str(tests), str(tests.parent)]


def rounds(scenario: KillScenario, steps: list[tuple[int, bool, bool]]) -> int:
    """Run *steps* (nth write, kill after it, commit) and count those that killed the broker."""
    hits = 0
    for number, (nth, after, commit) in enumerate(steps, 1):
        kill_point = KillPoint(role=BROKER, step=WRITES, nth=nth, after=after, victims=(BROKER,))
        hits += scenario.die_at(number, kill_point, commit=commit)
        scenario.check(number, commit=commit)
    return hits


def test_transactions_are_atomic_under_selected_kills(scenario: KillScenario) -> None:
    steps = [(3, True, True), (9, True, True), (10, True, True), (11, True, False), (12, False, True)]
    assert rounds(scenario, steps) == len(steps)


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("after", [True, False])
def test_transactions_are_atomic_under_a_kill_at_every_write(scenario: KillScenario, after: bool, commit: bool) -> None:
    hits = rounds(scenario, [(nth, after, commit) for nth in range(1, STEPS + 1)])
    assert 12 <= hits < STEPS

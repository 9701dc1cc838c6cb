"""A log directory with an open transaction moves between tierd and Kafka, and the producer commits it there."""

import time
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from kit.clients.transactions import RETRIABLE_ERRORS, SMALL, values
from kit.servers.daemon import running
from kit.servers.kafka import opened
from kit.servers.kafka import running as kafka_running
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch_header import TRANSACTIONAL

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

FIRST, SECOND, THIRD, ABORTED = range(1, 5)
"""The value sizes that identify the transactions."""
STATE = "__transaction_state"
NOT_YET = (*RETRIABLE_ERRORS, ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
"""Retriable errors during startup or while a transaction is completing."""


class Producers:
    """Two transactional ids: one has ended its transactions, and the other is in its second."""

    def __init__(self) -> None:
        self.of: dict[str, tuple[int, int]] = {}

    def begin(self, address: str) -> None:
        with _client(address) as client:
            client.create("t", 2)
            # this makes Kafka create its internal topic
            _call_with_retries(client, ApiKey.FIND_COORDINATOR, 2, key="open", key_type=1)
            for name in ("ended", "open"):
                self._init(client, name)
                self._produce(client, name, FIRST)
                self._end(client, name, commit=True)
            self._produce(client, "ended", ABORTED)
            self._end(client, "ended", commit=False)
            self._produce(client, "open", SECOND)

    def finish(self, address: str) -> None:
        with _client(address) as client:
            self._end(client, "open", commit=True)
            self._produce(client, "ended", THIRD)
            self._end(client, "ended", commit=True)
            before = self.of["open"]
            self._init(client, "open")
            assert self.of["open"] == (before[0], before[1] + 1)
            response = _call_with_retries(client, ApiKey.LIST_TRANSACTIONS, 0, state_filters=(), producer_id_filters=())
            found = {
                row.transactional_id: (row.producer_id, row.transaction_state) for row in response.transaction_states
            }
            assert found == {
                "ended": (self.of["ended"][0], "CompleteCommit"),
                "open": (self.of["open"][0], "Empty"),
            }

    def _init(self, client: Client, name: str) -> None:
        response = _call_with_retries(
            client, ApiKey.INIT_PRODUCER_ID, 5, transactional_id=name, transaction_timeout=600_000
        )
        self.of[name] = response.producer_id, response.producer_epoch

    def _produce(self, client: Client, name: str, size: int) -> None:
        producer_id, epoch = self.of[name]
        for partition in (0, 1):
            raw = batch(
                1, t0=time.time_ns() // 1_000_000, size=size, producer_id=producer_id, producer_epoch=epoch,
                base_sequence=0, attributes=TRANSACTIONAL,
            )  # fmt: skip
            for _ in range(2000):
                error = client.produce("t", raw, partition, version=12, transactional_id=name).error_code
                if error not in NOT_YET:
                    break
            assert error == ErrorCode.NONE

    def _end(self, client: Client, name: str, *, commit: bool) -> None:
        producer_id, epoch = self.of[name]
        response = _call_with_retries(
            client, ApiKey.END_TXN, 5, transactional_id=name, producer_id=producer_id, producer_epoch=epoch,
            committed=commit,
        )  # fmt: skip
        assert response.producer_epoch == epoch + 1
        self.of[name] = response.producer_id, response.producer_epoch


def _client(address: str) -> Client:
    host, port = address.rsplit(":", 1)
    return Client((host, int(port)))


def _call_with_retries(client: Client, key: ApiKey, version: int, /, **fields: Any) -> Any:
    for _ in range(2000):
        response = client.call(key, version, **fields)
        if response.error_code not in NOT_YET:
            assert response.error_code == ErrorCode.NONE, ErrorCode(response.error_code)
            return response
    pytest.fail(f"always {ErrorCode(response.error_code).name}")


def check(address: str) -> None:
    sizes = sorted(len(value) for value in values(address, "t", partitions=2))
    assert sizes == [FIRST] * 4 + [SECOND] * 2 + [THIRD] * 2


def test_transaction_opened_in_tierd_commits_in_kafka(tmp_path: Path) -> None:
    producers = Producers()
    with running(tmp_path / "data", None, *SMALL) as tierd:
        producers.begin(tierd.address)
        assert tierd.stop() == 0
    many = {"transaction.state.log.num.partitions": "3"}
    with opened(tmp_path / "kafka", tmp_path / "data", ["t", STATE], many) as kafka:
        producers.finish(kafka.address)
        check(kafka.address)


def test_transaction_opened_in_kafka_commits_in_tierd(tmp_path: Path) -> None:
    producers = Producers()
    with kafka_running(tmp_path / "kafka") as kafka:
        producers.begin(kafka.address)
        kafka.stop()
        with running(kafka.data, None, *SMALL) as tierd:
            producers.finish(tierd.address)
            check(tierd.address)
            assert tierd.stop() == 0

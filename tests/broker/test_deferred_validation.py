"""Validation of batches with very many records: other clients are served meanwhile, and append order is kept."""

import asyncio
import os
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.running import RunningBroker, running
from kit.harnesses.daemon_ops import until
from tierd import native
from tierd.base.clock import SystemClock
from tierd.base.errors import WorkerGone
from tierd.base.ids import TopicPartition
from tierd.broker import produce as deferred_validation
from tierd.broker.produce import TransactionCheck
from tierd.broker.transactions.ports import VerificationQuery
from tierd.broker.worker.client import WorkerClient
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record
from tierd.storage.log import batch_validation
from tierd.storage.log.batch_validation import (
    MAX_INLINE_RECORDS,
    RecordChecks,
    ValidationDeferred,
    ValidationResult,
    validate_batch_bytes,
    validate_records_inline,
)

MANY = 300_000
FUTURE = 4_000_000_000_000
CASES: list[tuple[dict[str, str], int, ErrorCode]] = [
    ({}, FUTURE, ErrorCode.INVALID_TIMESTAMP),
    ({}, T0, ErrorCode.NONE),
    ({"cleanup_policy": "compact"}, T0, ErrorCode.NONE),
]


class BlockingValidator:
    """A validator that blocks until it is released."""

    def __init__(self) -> None:
        self.released = asyncio.Event()
        self.validations = 0
        self.error: Exception | None = None

    async def validate(self, batch: memoryview, record_checks: RecordChecks) -> ValidationResult:
        self.validations += 1
        await self.released.wait()
        if self.error is not None:
            raise self.error
        return validate_batch_bytes(batch, record_checks)

    async def close(self) -> None:
        self.released.set()


@pytest.fixture(scope="module")
def many() -> dict[int, bytes]:
    """A batch of MANY tiny records for each timestamp. Only the last is after T0, so a check reads them all."""
    return {
        t0: bytes(
            encode_batch([Record(n, t0 + 1 if n == MANY - 1 else T0, b"k", b"") for n in range(MANY)], codec=Codec.ZSTD)
        )
        for t0 in (T0, FUTURE)
    }


@pytest.fixture(autouse=True)
def _python_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without compiled modules, a batch of MAX_INLINE_RECORDS + 1 records is deferred, and one of MANY takes long."""
    monkeypatch.setenv(native.DISABLING_VARIABLE, "1")
    monkeypatch.setattr(batch_validation, "IS_COMPILED", False)


@pytest.fixture
def validator() -> BlockingValidator:
    return BlockingValidator()


@pytest.fixture
def broker(tmp_path: Path, validator: BlockingValidator) -> Iterator[RunningBroker]:
    with running(tmp_path, validator=validator) as started:
        yield started
        started.call(validator.released.set)


def send_produce(client: Client, topic: str, records: bytes, **fields: Any) -> None:
    data = [{"name": topic, "partition_data": [{"index": 0, "records": records}]}]
    client.send(0, 9, **{"transactional_id": None, "acks": -1, "timeout": 5000, "topic_data": data, **fields})


def produced(client: Client) -> Any:
    return client.receive(0, 9).responses[0].partition_responses[0]


def wait_for_validation(broker: RunningBroker, validator: BlockingValidator, times: int = 1) -> None:
    async def asked() -> None:
        while validator.validations < times:
            await asyncio.sleep(0)

    broker.run(asked())


def keyless(count: int) -> bytes:
    return bytes(encode_batch([Record(n, T0, b"k" if n else None, b"v") for n in range(count)]))


def assert_others_are_served(other: Client, first: Client) -> None:
    """While *first* waits for a slow response, no request of *other* may take more than half of that time."""
    started, slowest, requests = time.monotonic(), 0.0, 0
    while not first.has_response():
        at = time.monotonic()
        other.call(int(ApiKey.API_VERSIONS), 3, client_software_name="t", client_software_version="1")
        slowest, requests = max(slowest, time.monotonic() - at), requests + 1
    assert requests > 4
    assert slowest < (time.monotonic() - started) / 2


@pytest.mark.slow
@pytest.mark.parametrize(("config", "t0", "error"), CASES, ids=["future", "full", "compacted"])
def test_other_clients_are_served_during_a_long_validation(
    tmp_path: Path, many: dict[int, bytes], config: dict[str, str], t0: int, error: ErrorCode
) -> None:
    link = WorkerClient(SystemClock())
    with running(tmp_path, validator=link) as broker, Client(broker.address) as first, Client(broker.address) as other:
        first.create("t", **config)
        first.produce("t", batch(MAX_INLINE_RECORDS + 1))  # starts the worker
        end = broker.call(lambda: broker.log("t").log_end)
        send_produce(first, "t", many[t0])
        assert_others_are_served(other, first)
        answer = produced(first)
        assert answer.error_code == error
        assert answer.base_offset == (end if error is ErrorCode.NONE else -1)
        assert link.starts == 1


@pytest.mark.slow
def test_other_clients_are_served_during_a_long_timestamp_lookup(
    tmp_path: Path, many: dict[int, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tierd.broker.fetch.list_offsets.REMOTE_WAIT_S", 120.0)  # however slow the machine is
    with running(tmp_path) as broker, Client(broker.address) as first, Client(broker.address) as other:
        first.create("t")
        assert first.produce("t", many[T0]).base_offset == 0
        for timestamp in (T0 + 1, -3):
            row = {"partition_index": 0, "timestamp": timestamp, "current_leader_epoch": -1}
            first.send(int(ApiKey.LIST_OFFSETS), 8, replica_id=-1, topics=[{"name": "t", "partitions": [row]}])
            assert_others_are_served(other, first)
            found = first.receive(int(ApiKey.LIST_OFFSETS), 8).topics[0].partitions[0]
            assert (found.offset, found.timestamp) == (MANY - 1, T0 + 1)


def test_batches_are_appended_in_arrival_order(broker: RunningBroker, validator: BlockingValidator) -> None:
    with Client(broker.address) as first, Client(broker.address) as second, Client(broker.address) as third:
        first.create("t", 2, cleanup_policy="compact")
        send_produce(first, "t", batch(MAX_INLINE_RECORDS + 1))
        wait_for_validation(broker, validator)
        send_produce(second, "t", batch(1))
        assert third.produce("t", batch(1), partition=1).base_offset == 0  # Other partitions are not blocked.
        assert broker.call(lambda: broker.log("t").log_end) == 0
        broker.call(validator.released.set)
        assert produced(first).base_offset == 0
        assert produced(second).base_offset == MAX_INLINE_RECORDS + 1
        assert third.produce("t", batch(1)).base_offset == MAX_INLINE_RECORDS + 2
        assert validator.validations == 1


def test_received_batch_is_appended_after_its_client_disconnects(
    broker: RunningBroker, validator: BlockingValidator
) -> None:
    with Client(broker.address) as client:
        client.create("t")
        send_produce(client, "t", batch(MAX_INLINE_RECORDS + 1), acks=0)
        wait_for_validation(broker, validator)
    broker.call(validator.released.set)
    with Client(broker.address) as client:
        assert client.produce("t", batch(1)).base_offset == MAX_INLINE_RECORDS + 1


def test_shutdown_waits_for_queued_batches(tmp_path: Path) -> None:
    validator = BlockingValidator()
    with running(tmp_path, validator=validator) as broker, Client(broker.address) as client:
        client.create("t")
        send_produce(client, "t", batch(MAX_INLINE_RECORDS + 1), acks=0)
        wait_for_validation(broker, validator)
        stopping = asyncio.run_coroutine_threadsafe(broker.broker.stop(), broker._loop)
        broker.call(validator.released.set)
        stopping.result(60)
        assert broker.log("t").log_end == MAX_INLINE_RECORDS + 1


def test_deferred_acks_0_failure_closes_the_connection(broker: RunningBroker, validator: BlockingValidator) -> None:
    with Client(broker.address) as client:
        client.create("t", cleanup_policy="compact")
        send_produce(client, "t", keyless(MAX_INLINE_RECORDS + 1), acks=0)
        broker.call(validator.released.set)
        assert client.closed()


@pytest.mark.parametrize("count", [3, MAX_INLINE_RECORDS + 1], ids=["short", "long"])
def test_errors_are_the_same_for_inline_and_deferred_validation(
    broker: RunningBroker, validator: BlockingValidator, count: int
) -> None:
    broker.call(validator.released.set)
    with Client(broker.address) as client:
        client.create("keys", cleanup_policy="compact")
        refused = client.produce("keys", keyless(count))
        assert (refused.error_code, refused.base_offset) == (ErrorCode.INVALID_RECORD, -1)
        assert [row.batch_index for row in refused.record_errors] == [0]
        client.create("times")
        late = client.produce("times", batch(count, t0=FUTURE))
        assert late.error_code == ErrorCode.INVALID_TIMESTAMP
        assert len(late.record_errors) == min(count, 100)
        client.create("full")
        whole = batch(count, codec=Codec.ZSTD)
        refused = client.produce("full", with_crc(whole[:61] + bytes(len(whole) - 61)))
        assert refused.error_code == ErrorCode.INVALID_RECORD
        assert "cannot be decoded" in refused.error_message
        assert client.produce("full", whole).base_offset == 0


def with_crc(raw: bytes) -> bytes:
    from crc32c import crc32c

    return raw[:17] + crc32c(raw[21:]).to_bytes(4, "big") + raw[21:]


@pytest.mark.parametrize("count", [3, MAX_INLINE_RECORDS + 1], ids=["short", "long"])
def test_wrong_max_timestamp_is_corrected(broker: RunningBroker, validator: BlockingValidator, count: int) -> None:
    broker.call(validator.released.set)
    with Client(broker.address) as client:
        client.create("t")
        raw = batch(count)
        wrong = with_crc(raw[:35] + (T0 + 10_000).to_bytes(8, "big") + raw[43:])
        assert client.produce("t", wrong).error_code == ErrorCode.NONE
        assert client.list_offsets("t", -3).timestamp == T0 + count - 1


def test_batch_resent_during_validation_is_a_duplicate(broker: RunningBroker, validator: BlockingValidator) -> None:
    raw = batch(MAX_INLINE_RECORDS + 1, producer_id=1, producer_epoch=0, base_sequence=0)
    with Client(broker.address) as first, Client(broker.address) as second:
        first.create("t")
        send_produce(first, "t", raw)
        wait_for_validation(broker, validator)
        send_produce(second, "t", raw)
        broker.call(validator.released.set)
        assert produced(first).base_offset == produced(second).base_offset == 0
        assert broker.call(lambda: broker.log("t").log_end) == MAX_INLINE_RECORDS + 1


def test_topic_deleted_during_validation_rejects_the_batch(broker: RunningBroker, validator: BlockingValidator) -> None:
    with Client(broker.address) as first, Client(broker.address) as second:
        first.create("t", cleanup_policy="compact")
        send_produce(first, "t", batch(MAX_INLINE_RECORDS + 1))
        wait_for_validation(broker, validator)
        second.call(int(ApiKey.DELETE_TOPICS), 5, topic_names=["t"], timeout=5000)
        second.create("t")
        broker.call(validator.released.set)
        assert produced(first).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def test_settings_changed_during_validation_are_applied(broker: RunningBroker, validator: BlockingValidator) -> None:
    with Client(broker.address) as first, Client(broker.address) as second:
        first.create("t")
        send_produce(first, "t", keyless(MAX_INLINE_RECORDS + 1))
        wait_for_validation(broker, validator)
        configs = [{"name": "cleanup.policy", "config_operation": 0, "value": "compact"}]
        resources = [{"resource_type": 2, "resource_name": "t", "configs": configs}]
        second.call(int(ApiKey.INCREMENTAL_ALTER_CONFIGS), 1, resources=resources, validate_only=False)
        broker.call(validator.released.set)
        assert produced(first).error_code == ErrorCode.INVALID_RECORD
        assert validator.validations == 2


def test_worker_failure_is_a_retriable_error(broker: RunningBroker, validator: BlockingValidator) -> None:
    validator.error = WorkerGone("killed")
    broker.call(validator.released.set)
    with Client(broker.address) as client:
        client.create("t", cleanup_policy="compact")
        assert client.produce("t", batch(MAX_INLINE_RECORDS + 1)).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        validator.error = None
        assert client.produce("t", batch(MAX_INLINE_RECORDS + 1)).base_offset == 0


def test_killed_worker_is_restarted(tmp_path: Path, many: dict[int, bytes]) -> None:
    link = WorkerClient(SystemClock())
    with running(tmp_path, validator=link) as broker, Client(broker.address) as client:
        client.create("t", cleanup_policy="compact")
        client.produce("t", batch(MAX_INLINE_RECORDS + 1))
        send_produce(client, "t", many[T0])
        pid = broker.call(lambda: link.pid)
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        assert produced(client).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.produce("t", batch(MAX_INLINE_RECORDS + 1)).base_offset == MAX_INLINE_RECORDS + 1
        assert broker.call(lambda: link.starts) == 2


def test_hung_worker_is_killed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    link = WorkerClient(SystemClock())
    with running(tmp_path, validator=link) as broker, Client(broker.address) as first, Client(broker.address) as second:
        first.create("t", cleanup_policy="compact")
        assert first.produce("t", batch(MAX_INLINE_RECORDS + 1)).base_offset == 0
        link.ping_after_s, link.ping_timeout_s = 0.1, 0.5
        pid = broker.call(lambda: link.pid)
        assert pid is not None
        os.kill(pid, signal.SIGSTOP)
        send_produce(first, "t", batch(MAX_INLINE_RECORDS + 1))
        wait_for_queued_batch(broker)
        send_produce(second, "t", batch(1))
        assert produced(first).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert produced(second).error_code == ErrorCode.NONE
    assert "the worker is unresponsive; killing it" in caplog.messages


def wait_for_queued_batch(broker: RunningBroker) -> None:
    until("a queued batch", lambda: broker.call(lambda: bool(broker.broker.components.deferred_appends.last)))


def test_validation_runs_in_a_thread_without_a_worker(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", cleanup_policy="compact")
        assert client.produce("t", batch(MAX_INLINE_RECORDS + 1)).base_offset == 0
        assert offsets_of(client.fetch("t", 0).records) == list(range(MAX_INLINE_RECORDS + 1))


def test_queued_bytes_are_bounded(
    broker: RunningBroker, validator: BlockingValidator, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = batch(MAX_INLINE_RECORDS + 1)
    monkeypatch.setattr(deferred_validation, "MAX_QUEUED_BYTES", len(raw) + 1)
    with Client(broker.address) as first, Client(broker.address) as second:
        first.create("t", cleanup_policy="compact")
        send_produce(first, "t", raw)
        wait_for_validation(broker, validator)
        refused = second.produce("t", raw)
        assert refused.error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert "retry later" in refused.error_message
        broker.call(validator.released.set)
        assert produced(first).base_offset == 0
        assert second.produce("t", raw).base_offset == MAX_INLINE_RECORDS + 1


class Coordinator:
    """A verifier whose transaction ends after *ongoing* checks."""

    def __init__(self, ongoing: int) -> None:
        self.left = ongoing

    def covers(self, question: VerificationQuery) -> bool:
        self.left -= 1
        return self.left >= 0

    async def verify(self, question: VerificationQuery, *, add: bool) -> Mapping[TopicPartition, ErrorCode]:
        return dict.fromkeys(question.partitions, ErrorCode.TRANSACTION_ABORTABLE)


@pytest.mark.parametrize(("ongoing", "error"), [(1, ErrorCode.INVALID_TXN_STATE), (2, ErrorCode.NONE)])
def test_transaction_that_ended_during_validation_rejects_the_batch(
    broker: RunningBroker, validator: BlockingValidator, ongoing: int, error: ErrorCode
) -> None:
    produce = broker.broker.components.produce
    produce._txn_check = TransactionCheck(broker.partitions, Coordinator(ongoing))
    raw = batch(MAX_INLINE_RECORDS + 1, producer_id=1, producer_epoch=0, base_sequence=0, attributes=0x10)
    with Client(broker.address) as client:
        client.create("t")
        send_produce(client, "t", raw, transactional_id="x")
        broker.call(validator.released.set)
        assert produced(client).error_code == error


@pytest.mark.parametrize(("headers", "is_inline"), [(10, True), (1000, False)])
def test_compressed_batch_with_very_many_headers_is_deferred(headers: int, is_inline: bool) -> None:
    raw = encode_batch([Record(n, T0, None, None, (("", None),) * headers) for n in range(20)], codec=Codec.ZSTD)
    with nullcontext() if is_inline else pytest.raises(ValidationDeferred):
        assert validate_records_inline(memoryview(raw), parse_header(raw), RecordChecks("t-0")).largest_ms == T0

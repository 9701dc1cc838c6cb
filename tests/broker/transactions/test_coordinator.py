"""The transaction coordinator: completion, crash recovery, timeouts and verification."""

import asyncio
import itertools

import pytest

from tierd.base.errors import DiskFull
from tierd.broker.transactions.ports import VerificationQuery
from tierd.broker.transactions.state_machine import TV2, Producer, State
from tierd.protocol.codes import ErrorCode

from .harness import PARTITIONS, TIMEOUT_MS, A, B, CoordinatorHarness, Crash, S, Steps, begin, error_code_of, run


@pytest.mark.parametrize("commit", [True, False])
def test_end_writes_markers_and_is_idempotent(commit: bool) -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        identity = await harness.transactions.end("x", producer, commit=commit, version=TV2)
        assert identity == (producer.id, 1)
        prepared, done = (S.PREPARE_COMMIT, S.COMPLETE_COMMIT) if commit else (S.PREPARE_ABORT, S.COMPLETE_ABORT)
        assert harness.log.states() == [S.EMPTY, S.ONGOING, prepared, done]  # the response waited for completion
        assert harness.markers.written == {A: [(producer.id, 1, commit)], B: [(producer.id, 1, commit)]}
        assert await harness.transactions.end("x", producer, commit=commit, version=TV2) == identity  # a retry
        assert await error_code_of(harness.transactions.end("x", producer, commit=not commit, version=TV2)) is (
            ErrorCode.INVALID_TXN_STATE
        )
        assert len(harness.log.states()) == 4

    run(work)


def test_older_clients_keep_their_epoch() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness, version=0)
        for _ in range(2):
            assert await harness.transactions.end("x", producer, commit=True, version=0) == (producer.id, 0)
        assert harness.markers.written[A] == [(producer.id, 0, True)]

    run(work)


def test_aborting_an_empty_transaction_bumps_the_epoch() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        assert await harness.transactions.end("x", producer, commit=False, version=TV2) == (producer.id, 1)
        assert harness.log.states() == [S.EMPTY, S.PREPARE_ABORT, S.COMPLETE_ABORT]
        assert harness.markers.calls == 0

    run(work)


def test_new_producer_aborts_the_open_transaction() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        first = await begin(harness)
        busy = ErrorCode.CONCURRENT_TRANSACTIONS
        assert await error_code_of(harness.transactions.init("x", TIMEOUT_MS, None)) is busy
        await harness.until("x", S.COMPLETE_ABORT)
        second = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        assert second == Producer(first.id, 2)
        assert harness.markers.written[A] == [(first.id, 1, False)]
        fenced = ErrorCode.PRODUCER_FENCED
        assert await error_code_of(harness.transactions.end("x", first, commit=True, version=TV2)) is fenced
        assert await error_code_of(harness.transactions.add("x", first, [A], version=TV2)) is fenced
        assert await error_code_of(harness.transactions.init("x", TIMEOUT_MS, first)) is fenced

    run(work)


def test_markers_are_retried_until_all_are_written() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.markers.errors[B] = ErrorCode.KAFKA_STORAGE_ERROR
        assert await harness.transactions.end("x", producer, commit=True, version=TV2) == (producer.id, 1)
        assert harness.log.states()[-1] is S.PREPARE_COMMIT
        after = Producer(producer.id, 1)
        busy = ErrorCode.CONCURRENT_TRANSACTIONS
        assert await error_code_of(harness.transactions.add("x", after, [A], version=TV2)) is busy
        assert await error_code_of(harness.transactions.init("x", TIMEOUT_MS, None)) is busy
        assert await error_code_of(harness.transactions.end("x", producer, commit=True, version=TV2)) is busy
        del harness.markers.errors[B]
        await harness.until("x", S.COMPLETE_COMMIT)
        await harness.transactions.add("x", after, [A], version=TV2)
        assert harness.markers.written == {A: [(producer.id, 1, True)], B: [(producer.id, 1, True)]}

    run(work)


@pytest.mark.parametrize("error", [ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.INVALID_PRODUCER_EPOCH])
def test_deleted_topic_or_newer_epoch_needs_no_marker(error: ErrorCode) -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.markers.errors[B] = error
        await harness.transactions.end("x", producer, commit=True, version=TV2)
        assert harness.log.states()[-1] is S.COMPLETE_COMMIT

    run(work)


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("after", [True, False])
def test_crash_at_every_step_keeps_the_transaction_atomic(commit: bool, after: bool) -> None:
    """Whatever was durable at the crash, the transaction ends atomically after the restart."""

    async def once(dies_at: int) -> bool:
        harness = CoordinatorHarness()
        steps = harness.log.steps = harness.markers.steps = Steps(dies_at, after=after)
        producer, decided = Producer(-1, -1), False
        try:
            producer = await begin(harness)
            decided = await harness.transactions.end("x", producer, commit=commit, version=TV2) is not None
            await harness.until("x", S.COMPLETE_COMMIT, S.COMPLETE_ABORT)
        except Crash:
            pass
        if steps.dead:
            assert any(isinstance(error, Crash) for error in harness.broken)
        stored = harness.log.states()
        again = await harness.restart()
        try:
            await _check_recovery(again, producer, stored, commit=commit, decided=decided)
        finally:
            await again.stop()
        assert again.broken == []
        return steps.dead

    async def whole() -> None:
        for dies_at in itertools.count(1):
            if not await once(dies_at):
                assert dies_at == 7, "four records and two markers"
                return

    asyncio.run(asyncio.wait_for(whole(), 60))


async def _check_recovery(
    harness: CoordinatorHarness, producer: Producer, stored: list[State | None], *, commit: bool, decided: bool
) -> None:
    found = await harness.transactions.describe("x")
    last = stored[-1] if stored else None
    if last is S.ONGOING:
        assert not decided
        assert harness.markers.written == {}
        assert found is not None
        # The producer got no response and retries.
        owner = Producer(found.producer_id, found.producer_epoch)
        await harness.transactions.end("x", owner, commit=commit, version=TV2)
    elif found is None or found.state is S.EMPTY:
        assert not decided
        assert harness.markers.written == {}
        return
    done = await harness.until("x", S.COMPLETE_COMMIT, S.COMPLETE_ABORT)
    assert done.is_commit is commit
    assert harness.markers.written == {tp: [(done.producer_id, 1, commit)] for tp in (A, B)}
    if producer.id >= 0:
        assert await harness.transactions.end("x", producer, commit=commit, version=TV2) == (producer.id, 1)
    assert await harness.transactions.init("x", TIMEOUT_MS, None) == (done.producer_id, 2)


def test_startup_completes_prepared_transactions_with_new_coordinator_epoch() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.markers.errors[B] = ErrorCode.KAFKA_STORAGE_ERROR
        await harness.transactions.end("x", producer, commit=True, version=TV2)
        again = await harness.restart()
        del again.markers.errors[B]
        await again.until("x", S.COMPLETE_COMMIT)
        assert again.markers.epochs[-1] == 2
        assert again.markers.written == {A: [(producer.id, 1, True)], B: [(producer.id, 1, True)]}
        await again.stop()

    run(work)


def test_prepared_transaction_completes_once_its_partition_loads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierd.broker.transactions.coordinator.CHECK_S", 0.001)

    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.markers.errors[B] = ErrorCode.KAFKA_STORAGE_ERROR
        await harness.transactions.end("x", producer, commit=True, version=TV2)
        harness.markers.errors.clear()
        harness.log.unreadable = True
        again = await harness.restart()
        while len(harness.log.load_errors) < PARTITIONS or not all(harness.log.load_errors.values()):
            await asyncio.sleep(0)
        harness.log.unreadable = False
        again.clock.advance(100)
        while B not in again.markers.written:  # without any client request
            await asyncio.sleep(0)
        await again.stop()

    run(work)


def test_timed_out_transaction_is_aborted() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.clock.advance(TIMEOUT_MS)
        await harness.transactions.step()
        assert harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        harness.clock.advance(1)
        await harness.transactions.step()
        await harness.until("x", S.COMPLETE_ABORT)
        assert harness.markers.written[A] == [(producer.id, 1, False)]
        late = harness.transactions.end("x", producer, commit=True, version=TV2)
        assert await error_code_of(late) is ErrorCode.INVALID_TXN_STATE
        assert await harness.transactions.init("x", TIMEOUT_MS, producer) == (producer.id, 1)
        assert await harness.transactions.init("x", TIMEOUT_MS, None) == (producer.id, 2)

    run(work)


def test_repeated_failures_are_logged_at_each_doubling(caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: CoordinatorHarness) -> None:
        await begin(harness)
        harness.clock.advance(TIMEOUT_MS + 1)
        harness.log.error = DiskFull("below the reserve")
        for _ in range(10):
            await harness.transactions.step()
        harness.log.error = None
        await harness.transactions.step()
        await harness.until("x", S.COMPLETE_ABORT)

    run(work)
    counts = [
        vars(record)["times"] for record in caplog.records if record.message == "cannot abort timed-out transaction"
    ]
    assert counts == [1, 2, 4, 8]


def test_timeout_applies_across_a_restart() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        await begin(harness)
        again = await harness.restart()
        await again.transactions.describe("x")
        again.clock.advance(TIMEOUT_MS + 1)
        await again.transactions.step()
        await again.until("x", S.COMPLETE_ABORT)
        await again.stop()

    run(work)


def test_verification_returns_errors_per_partition() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        verify = harness.transactions.verify
        mapping, fenced = ErrorCode.INVALID_PRODUCER_ID_MAPPING, ErrorCode.PRODUCER_FENCED
        assert await verify(VerificationQuery("x", 1, 0, [A, B]), add=True) == {A: mapping, B: mapping}
        producer = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        assert await verify(VerificationQuery("x", producer.id, 0, [A]), add=False) == {
            A: ErrorCode.TRANSACTION_ABORTABLE
        }
        assert await verify(VerificationQuery("x", producer.id, 1, [A]), add=True) == {A: fenced}
        assert await verify(VerificationQuery("x", producer.id, 0, [A]), add=True) == {}
        assert await verify(VerificationQuery("x", producer.id, 0, [A, B]), add=False) == {
            B: ErrorCode.TRANSACTION_ABORTABLE
        }
        assert harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        for other in [("y", producer.id, 0), ("x", producer.id + 1, 0), ("x", producer.id, 1)]:
            assert not harness.transactions.covers(VerificationQuery(*other, [A]))
        assert not harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A, B]))
        harness.markers.errors[A] = ErrorCode.KAFKA_STORAGE_ERROR
        await harness.transactions.end("x", producer, commit=True, version=TV2)
        busy = ErrorCode.CONCURRENT_TRANSACTIONS
        assert not harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        assert await verify(VerificationQuery("x", producer.id, 1, [A]), add=True) == {A: busy}
        assert await verify(VerificationQuery("x", producer.id, 1, [A]), add=False) == {A: busy}
        harness.markers.errors.clear()

    run(work)

"""The transaction store: durability before responding, memory limits and disk failures."""

import asyncio

import pytest

from tierd.base.errors import DiskFull
from tierd.base.ids import TopicPartition
from tierd.broker.transactions.coordinator import EXPIRY_MS
from tierd.broker.transactions.ports import VerificationQuery
from tierd.broker.transactions.state_machine import LAST_EPOCH, TV2, Producer
from tierd.protocol.codes import ErrorCode
from tierd.storage.errors import StorageFailed

from .harness import TIMEOUT_MS, A, B, CoordinatorHarness, S, begin, error_code_of, run


async def slow(harness: CoordinatorHarness) -> list[asyncio.Future[None]]:
    """Make each later append wait until the test completes its future."""
    harness.log.slow = []
    return harness.log.slow


async def appended(disk: list[asyncio.Future[None]], count: int) -> None:
    while len(disk) < count:
        await asyncio.sleep(0)


def test_response_waits_for_durability() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        disk = await slow(harness)
        adding = asyncio.create_task(harness.transactions.verify(VerificationQuery("x", producer.id, 0, [A]), add=True))
        await appended(disk, 1)
        assert not harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        assert not adding.done()
        disk[0].set_result(None)
        assert await adding == {}
        assert harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        ending = asyncio.create_task(harness.transactions.end("x", producer, commit=True, version=TV2))
        await appended(disk, 2)
        for _ in range(10):
            await asyncio.sleep(0)
        assert harness.markers.calls == 0
        disk[1].set_result(None)
        await appended(disk, 3)
        assert harness.markers.calls == 1
        assert (await harness.until("x", S.PREPARE_COMMIT)).producer_epoch == 1
        disk[2].set_result(None)
        assert await ending == (producer.id, 1)

    run(work)


def test_state_is_as_durable_as_the_transactions_data() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        await harness.transactions.end("x", await begin(harness, "x"), commit=True, version=TV2)
        harness.on_disk.add(B)
        await harness.transactions.end("y", await begin(harness, "y"), commit=True, version=TV2)
        # A new epoch is always fsynced so that it is never reissued. COMPLETE never is, because it can be redone.
        assert harness.log.durable == [True, False, False, False, True, True, True, False]

    run(work)


def test_cancelled_request_still_completes_its_change() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        disk = await slow(harness)
        adding = asyncio.create_task(harness.transactions.add("x", producer, [A], version=TV2))
        await appended(disk, 1)
        adding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await adding
        disk[0].set_result(None)
        await harness.until("x", S.ONGOING)

    run(work)


def test_failed_write_leaves_state_unchanged() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        unavailable = ErrorCode.COORDINATOR_NOT_AVAILABLE
        producer = Producer(*await harness.transactions.init("x", TIMEOUT_MS, None))
        disk = await slow(harness)
        adding = asyncio.create_task(harness.transactions.add("x", producer, [A], version=TV2))
        await appended(disk, 1)
        disk[0].set_exception(StorageFailed("the disk is gone"))
        assert await error_code_of(adding) is unavailable
        assert not harness.transactions.covers(VerificationQuery("x", producer.id, 0, [A]))
        harness.log.slow = None
        harness.log.error = DiskFull("below the reserve")
        assert await error_code_of(harness.transactions.add("x", producer, [A], version=TV2)) is unavailable
        assert await error_code_of(harness.transactions.init("new", TIMEOUT_MS, None)) is unavailable
        assert await harness.transactions.describe("new") is None
        assert set(await harness.transactions.list_all()) == {"x"}
        harness.log.error = None
        await harness.transactions.add("x", producer, [A], version=TV2)

    run(work)


def test_full_disk_only_delays_completion() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        producer = await begin(harness)
        harness.markers.errors[A] = ErrorCode.KAFKA_STORAGE_ERROR
        await harness.transactions.end("x", producer, commit=True, version=TV2)
        harness.log.error = DiskFull("below the reserve")
        harness.markers.errors.clear()
        while len(harness.markers.written) < 2:
            await asyncio.sleep(0)
        assert (await harness.transactions.describe("x")) is not None
        harness.log.error = None
        await harness.until("x", S.COMPLETE_COMMIT)

    run(work)


def test_unavailable_state_topic_returns_coordinator_not_available() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        harness.log.unreadable = True
        unavailable = ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await error_code_of(harness.transactions.init("x", TIMEOUT_MS, None)) is unavailable
        assert await harness.transactions.verify(VerificationQuery("x", 1, 0, [A]), add=True) == {A: unavailable}
        harness.log.made = True
        assert await error_code_of(harness.transactions.init("x", TIMEOUT_MS, None)) is unavailable
        assert await error_code_of(harness.transactions.list_all()) is unavailable
        harness.log.unreadable = False
        assert (
            await error_code_of(harness.transactions.init("x", TIMEOUT_MS, None)) is unavailable
        )  # not read again at once
        harness.clock.advance(100)
        await begin(harness)
        assert set(await harness.transactions.list_all()) == {"x"}

    run(work)


def test_unused_transactional_ids_expire() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        names = [f"x{number}" for number in range(40)]
        for name in names:
            await harness.transactions.init(name, TIMEOUT_MS, None)
        await begin(harness, "open")
        harness.clock.advance(max(1_000_000, EXPIRY_MS))
        await harness.transactions.init("used", TIMEOUT_MS, None)
        await harness.transactions.step()
        await harness.until("open", S.COMPLETE_ABORT)  # the timeout abort counts as a use
        assert set(await harness.transactions.list_all()) == {"open", "used"}
        again = await harness.restart()
        assert set(await again.transactions.list_all()) == {"open", "used"}
        assert await again.transactions.init("x3", TIMEOUT_MS, None) == (2000, 0)
        await again.stop()

    run(work)


def test_memory_is_bounded() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        identities = [await harness.transactions.init(f"x{number}", TIMEOUT_MS, None) for number in range(9)]
        full = ErrorCode.POLICY_VIOLATION
        assert await error_code_of(harness.transactions.init("x9", TIMEOUT_MS, None)) is full
        await harness.transactions.init("x8", TIMEOUT_MS, None)
        many = [TopicPartition("t", number) for number in range(9)]
        owner = Producer(*identities[0])
        assert await error_code_of(harness.transactions.add("x0", owner, many, version=TV2)) is full
        await harness.transactions.add("x0", owner, [A], version=TV2)
        await harness.transactions.end("x0", owner, commit=True, version=TV2)  # an open transaction can always be ended
        harness.clock.advance(max(1_000_000, EXPIRY_MS))
        await harness.transactions.step()
        assert await harness.transactions.list_all() == {}
        for number in range(9):
            await harness.transactions.init(f"y{number}", TIMEOUT_MS, None)
        assert await error_code_of(harness.transactions.init("y9", TIMEOUT_MS, None)) is full

    run(work, memory_bytes=10_000)


def test_concurrent_inits_get_distinct_epochs() -> None:
    async def work(harness: CoordinatorHarness) -> None:
        disk = await slow(harness)

        async def settle() -> None:
            while True:
                for future in disk:
                    if not future.done():
                        future.set_result(None)
                await asyncio.sleep(0)

        settling = asyncio.create_task(settle())
        identities = await asyncio.gather(*(harness.transactions.init("x", TIMEOUT_MS, None) for _ in range(20)))
        settling.cancel()
        assert sorted(epoch for _, epoch in identities) == list(range(20))
        assert len({producer_id for producer_id, _ in identities}) == 1
        assert max(epoch for _, epoch in identities) <= LAST_EPOCH

    run(work)

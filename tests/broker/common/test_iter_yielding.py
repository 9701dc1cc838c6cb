"""`iter_yielding` lets other tasks run between batches, and at no other time."""

import asyncio

from tierd.broker.common.tasks import iter_yielding


async def _trace(count: int, batch_size: int) -> list[str]:
    """Return the events in order: each item's number, and "others" whenever another task ran."""
    happened: list[str] = []
    done = asyncio.Event()

    async def others() -> None:
        while not done.is_set():
            happened.append("others")
            await asyncio.sleep(0)

    task = asyncio.create_task(others())
    async for number in iter_yielding(range(count), batch_size):
        happened.append(str(number))
    done.set()
    await task
    return happened


def test_other_tasks_run_after_each_batch() -> None:
    assert asyncio.run(_trace(5, 2)) == ["0", "1", "others", "2", "3", "others", "4"]


def test_short_sequence_does_not_yield() -> None:
    assert asyncio.run(_trace(3, 100)) == ["0", "1", "2"]


def test_items_are_taken_lazily() -> None:
    items = [1, 2, 3]

    async def without_the_last() -> list[int]:
        asyncio.get_running_loop().call_soon(items.pop)
        return [number async for number in iter_yielding(items, 2)]

    assert asyncio.run(without_the_last()) == [1, 2]

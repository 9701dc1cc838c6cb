"""Concurrent requests share one query."""

import asyncio

import pytest

from kit.fakes.clock import FakeClock
from tierd.daemon.status.document import SharedResult


def test_callers_share_one_query_until_it_is_too_old() -> None:
    async def run() -> None:
        clock, release, calls = FakeClock(), asyncio.Event(), []

        async def query() -> int:
            calls.append(None)
            await release.wait()
            if len(calls) == 2:
                raise TimeoutError
            return len(calls)

        shared = SharedResult(query, clock, 5_000)
        impatient, first = asyncio.ensure_future(shared.get()), asyncio.ensure_future(shared.get())
        await asyncio.sleep(0)
        clock.advance(60_000)
        impatient.cancel()
        late = asyncio.ensure_future(shared.get())
        await asyncio.sleep(0)
        release.set()
        assert await asyncio.gather(first, late) == [1, 1]
        clock.advance(4_999)
        assert await shared.get() == 1
        clock.advance(1)
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await shared.get()
        clock.advance(5_000)
        assert await shared.get() == 3

    asyncio.run(run())

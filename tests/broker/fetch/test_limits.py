"""The memory of fetches with very many partitions is bounded, however long they wait."""

import asyncio
from pathlib import Path

import pytest

from broker.client import Client, batch
from broker.running import running
from tierd.broker.fetch.remote_reads import LargeFetchLimiter

PARTS = 120
"""More than are read without yielding."""
HOUR_MS = 3_600_000


def test_longest_waiting_fetch_is_expired_first() -> None:
    async def scenario() -> None:
        limiter = LargeFetchLimiter(100)
        expired: list[str] = []

        async def fetch(name: str, rows: int) -> None:
            done = asyncio.Event()

            def expire() -> None:
                expired.append(name)
                done.set()

            await limiter.acquire(rows)
            assert limiter.rows <= 100
            limiter.mark_idle(expire)
            await done.wait()
            limiter.mark_busy(expire)
            limiter.release(rows)

        async with asyncio.TaskGroup() as group:
            for name in ("a", "b", "c", "d"):
                group.create_task(fetch(name, 50))
            while "b" not in expired:
                await asyncio.sleep(0)
            await limiter.wait_for_capacity(100)
        assert list(dict.fromkeys(expired)) == ["a", "b", "c", "d"]
        assert limiter.rows == 0

    asyncio.run(scenario())


def test_request_above_the_limit_is_admitted_alone() -> None:
    async def scenario() -> None:
        limiter = LargeFetchLimiter(100)
        await limiter.acquire(70)
        larger = asyncio.create_task(limiter.acquire(1000))
        await asyncio.sleep(0)
        assert limiter.rows == 70
        limiter.release(70)
        await larger
        assert limiter.rows == 1000

    asyncio.run(scenario())


def test_disconnect_releases_the_capacity_of_a_fetch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierd.broker.fetch.handler.LargeFetchLimiter", lambda: LargeFetchLimiter(PARTS + 1))
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", PARTS)
        wanted = [("t", number, 0, 1 << 20) for number in range(PARTS)]
        with Client(broker.address) as first, Client(broker.address) as second:
            limiter = broker.broker.components.fetch.limiter
            first.send_fetch(wanted, max_wait=HOUR_MS)
            while broker.call(lambda: limiter.rows) == 0:
                pass
            second.send_fetch(wanted, max_wait=HOUR_MS)
            assert len(first.fetched()) == PARTS, "it responds long before its max wait"
            while broker.call(lambda: limiter.rows) != PARTS:
                pass
            assert not second.has_response()
        while broker.call(lambda: limiter.rows):
            pass
        with Client(broker.address) as third:
            third.send_fetch(wanted, max_wait=HOUR_MS)
            client.produce("t", batch())
            assert any(part.records for part in third.fetched())

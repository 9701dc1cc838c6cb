"""The heartbeat first reports an unresponsive tierer or a stuck bucket request, and later kills the tierer."""

import asyncio
from collections.abc import Awaitable, Callable

from tierd.base.errors import RemoteUnavailable
from tierd.daemon.tierer.client import Heartbeat, HeartbeatTimeouts
from tierd.daemon.tierer.messages import Health
from tierd.status.problems import Outage
from tierd.tiering.context.bucket_usage import Pause

QUICK = HeartbeatTimeouts(
    interval_ms=1,
    tick_ms=10,
    report_after_ms=30,
    kill_after_ms=60,
    bucket_report_after_ms=1_000,
    bucket_kill_after_ms=9_000,
)


def run_until_killed(ping: Callable[[], Awaitable[Health]]) -> list[str | None]:
    """Run a heartbeat until it kills the tierer, and return the problem that it reports then."""

    async def run() -> list[str | None]:
        killed = asyncio.Event()
        problems: list[str | None] = []

        def kill() -> None:
            problems.append(heartbeat.problem)
            killed.set()

        heartbeat = Heartbeat(ping, kill, QUICK)
        beating = asyncio.ensure_future(heartbeat.run())
        await killed.wait()
        beating.cancel()
        await asyncio.gather(beating, return_exceptions=True)
        return problems

    return asyncio.run(run())


def test_unresponsive_tierer_is_reported_before_it_is_killed() -> None:
    async def never() -> Health:
        await asyncio.Event().wait()
        raise AssertionError

    problems = run_until_killed(never)[0]
    assert problems is not None
    assert problems.startswith("the tierer has not responded for")


def test_tierer_that_is_not_running_is_not_killed() -> None:
    answers = [RemoteUnavailable("the tierer is not running")] * 3
    calls: list[int] = []

    async def ping() -> Health:
        calls.append(1)
        if answers:
            raise answers.pop()
        return Health(0, QUICK.bucket_kill_after_ms)

    run_until_killed(ping)
    assert len(calls) == 4


def test_bucket_problems_are_reported_and_a_stuck_request_kills_the_tierer() -> None:
    outage, pause = Outage(endpoint="http://s3:9000", since_ms=0, cause="no response"), Pause(since_ms=0, why="")
    replies = [
        Health(0, 0),
        Health(999, 999, pause=pause, outage=outage),
        Health(5_000, 5_000, outage=outage),
        Health(0, 9_000),
    ]
    seen: list[str | None] = []
    paused: list[bool] = []

    async def ping() -> Health:
        return replies.pop(0)

    async def run() -> None:
        killed: list[int] = []
        heartbeat = Heartbeat(ping, lambda: killed.append(1), QUICK)
        for _ in range(4):
            await heartbeat._beat()
            seen.append(heartbeat.problem)
            paused.append(heartbeat.health.pause is not None)
        assert killed == [1]
        assert paused == [False, True, False, False]

    asyncio.run(run())
    assert seen[:2] == [None, None]
    assert seen[2] == "cannot reach http://s3:9000 since 1970-01-01 00:00:00 UTC: no response; retrying"
    assert seen[3] == "a bucket request has been in flight for 9 s"

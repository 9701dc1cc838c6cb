"""A tierer, or a call of the bucket, that gives no answer: said first, ended later. Answers come when the test says."""

import asyncio
from collections.abc import Awaitable, Callable

from tierd.base.errors import RemoteUnavailable
from tierd.tiering.service.heartbeat import Heartbeat, HeartbeatTimeouts
from tierd.tiering.service.messages import Health

QUICK = HeartbeatTimeouts(
    interval_ms=1,
    tick_ms=10,
    report_after_ms=30,
    kill_after_ms=60,
    bucket_report_after_ms=1_000,
    bucket_kill_after_ms=9_000,
)


def until_ended(ask: Callable[[], Awaitable[Health]]) -> list[str | None]:
    """Let one heart beat until it ends somebody; what it says at that moment."""

    async def run() -> list[str | None]:
        ended = asyncio.Event()
        said: list[str | None] = []

        def end() -> None:
            said.append(heart.problem)
            ended.set()

        heart = Heartbeat(ask, end, QUICK)
        beating = asyncio.ensure_future(heart.run())
        await ended.wait()
        beating.cancel()
        await asyncio.gather(beating, return_exceptions=True)
        return said

    return asyncio.run(run())


def test_silence_is_said_before_the_tierer_is_ended() -> None:
    async def never() -> Health:
        await asyncio.Event().wait()
        raise AssertionError

    said = until_ended(never)[0]
    assert said is not None
    assert said.startswith("the tierer has not responded for")


def test_who_is_gone_is_nobody_to_end() -> None:
    answers = [RemoteUnavailable("the tierer is not running")] * 3
    calls: list[int] = []

    async def ask() -> Health:
        calls.append(1)
        if answers:
            raise answers.pop()
        return Health(0, QUICK.bucket_kill_after_ms)

    until_ended(ask)
    assert len(calls) == 4


def test_a_bucket_that_does_not_answer_is_said_and_a_call_that_never_ends_is_ended() -> None:
    replies = [Health(0, 0), Health(999, 999, paused=True), Health(5_000, 5_000), Health(0, 9_000)]
    replies.insert(3, Health(5_000, 0, refusal="AccessDenied: no"))
    seen: list[str | None] = []
    paused: list[bool] = []

    async def ask() -> Health:
        return replies.pop(0)

    async def run() -> None:
        ended: list[int] = []
        heart = Heartbeat(ask, lambda: ended.append(1), QUICK)
        for _ in range(5):
            await heart._beat()
            seen.append(heart.problem)
            paused.append(heart.paused)
        assert ended == [1]
        assert paused == [False, True, False, False, False]

    asyncio.run(run())
    assert seen[:2] == [None, None]
    assert seen[2] == "the bucket has not responded for 5 s"
    assert seen[3] == "the bucket has rejected all requests for 5 s: AccessDenied: no"
    assert seen[4] == "a bucket request has been in flight for 9 s"

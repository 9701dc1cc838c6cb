"""A real child process that ends, and the keeper that starts it again."""

import asyncio

import pytest

from tierd.base.backoff import Backoff
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.ipc.child_process import ChildProcess

COMMAND = ("sh", "-c", "exec sleep 60")


@pytest.mark.parametrize("turns", range(8))
def test_a_keeper_that_is_ended_in_the_moment_in_which_its_child_ends_starts_no_other(turns, monkeypatch):
    """*turns* of the loop after the child's end is known."""
    monkeypatch.setattr(
        "tierd.ipc.child_process._RESTART_BACKOFF", Backoff(30_000, 30_000)
    )  # the real delay is too short

    async def start_again() -> None:
        pytest.fail("the keeper goes on")

    async def scenario() -> None:
        child = ChildProcess("it", COMMAND, SystemClock(), RemoteUnavailable)
        await child.start()
        process = child._process
        assert process is not None
        keeper = asyncio.ensure_future(child.supervise(start_again))
        child.disconnect()
        child.kill()
        while process.returncode is None:
            await asyncio.sleep(0)
        for _ in range(turns):
            await asyncio.sleep(0)
        keeper.cancel()
        await asyncio.wait({keeper})
        assert keeper.cancelled()
        await child.reap()

    asyncio.run(scenario())

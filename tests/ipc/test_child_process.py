"""Supervision of a real child process."""

import asyncio

import pytest

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.retry import Backoff
from tierd.ipc.child_process import ChildProcess

COMMAND = ("sh", "-c", "exec sleep 60")


@pytest.mark.parametrize("turns", range(8))
def test_supervisor_cancelled_as_the_child_exits_does_not_restart_it(turns, monkeypatch):
    """Cancel after *turns* iterations of the event loop, counted from the child's exit."""
    monkeypatch.setattr(
        "tierd.ipc.child_process._RESTART_BACKOFF", Backoff(30_000, 30_000)
    )  # the real delay is too short

    async def start_again() -> None:
        pytest.fail("the child was restarted")

    async def scenario() -> None:
        child = ChildProcess("it", COMMAND, SystemClock(), RemoteUnavailable)
        await child.start()
        process = child._process
        assert process is not None
        supervisor = asyncio.ensure_future(child.supervise(start_again))
        child.disconnect()
        child.kill()
        while process.returncode is None:
            await asyncio.sleep(0)
        for _ in range(turns):
            await asyncio.sleep(0)
        supervisor.cancel()
        await asyncio.wait({supervisor})
        assert supervisor.cancelled()
        await child.reap()

    asyncio.run(scenario())

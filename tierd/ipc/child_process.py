"""The parent's handle on a child process: spawn it, restart it with backoff, and stop it. Event loop thread only."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.retry import Backoff
from tierd.ipc.channel import Channel, ChannelClosed, SpawnedChild, spawn_child
from tierd.ipc.rpc import RpcPeer

log = logging.getLogger(__name__)

_RESTART_BACKOFF = Backoff(100, 10_000)
_STABLE_MS = 60_000
"""The backoff is reset once a child has run for this long."""
STOP_TIMEOUT_S = 5.0


class ChildProcess:
    """The parent's handle on one child process.

    It runs *command* with `--fd N`, the child's end of a socket pair. The child exits when that socket closes. Calls
    through `rpc` raise *unavailable* while no child is running. *on_exit* is called when the socket closes.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        clock: Clock,
        unavailable: type[TierdError],
        on_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self._name = name
        self._command = command
        self._clock = clock
        self._on_exit = on_exit
        self._process: asyncio.subprocess.Process | None = None
        self.channel: Channel | None = None
        self.rpc = RpcPeer(name, self._send, unavailable)
        self.exited = asyncio.Event()
        """Set while no child is connected."""
        self.exited.set()

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    async def start(self, spawned: SpawnedChild | None = None) -> None:
        """Spawn the child, or connect to one that was *spawned* with the same command. Raises OSError."""
        child = spawned or await spawn_child(self._command)
        self._process, parent_end = child.take()
        self.exited.clear()
        self.channel = Channel(parent_end, self.rpc.receive, self._on_closed)

    def _on_closed(self) -> None:
        self.exited.set()
        self._on_exit()
        self.rpc.connection_lost()

    def _send(self, body: bytes, fds: Sequence[int]) -> None:
        if self.channel is None:
            raise ChannelClosed(f"{self._name} has not been started")
        self.channel.send(body, fds)

    def disconnect(self) -> None:
        """Close the socket, which makes the child exit."""
        if self.channel is not None:
            self.channel.close()
        self.exited.set()

    def kill(self) -> None:
        """Kill an unresponsive child. This closes its socket, so `supervise` restarts it."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()

    async def reap(self) -> None:
        """Wait for a disconnected child to exit; kill it after STOP_TIMEOUT_S. May be called again if cancelled."""
        process = self._process
        if process is None:
            return
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()
        self._process = None

    async def supervise(self, restart: Callable[[], Awaitable[None]]) -> None:
        """Call *restart*, with exponential backoff, each time the child exits. Runs until cancelled."""
        failures, started_ms = 0, self._clock.monotonic_ms()
        while True:
            await self.exited.wait()
            await self.reap()
            failures = 1 if self._clock.monotonic_ms() - started_ms > _STABLE_MS else failures + 1
            delay_s = _RESTART_BACKOFF.delay_ms(failures) / 1000
            log.error("%s exited; restarting it", self._name, extra={"pause_s": delay_s})
            await asyncio.sleep(delay_s)
            started_ms = self._clock.monotonic_ms()
            await restart()

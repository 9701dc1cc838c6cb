"""Spawns the tierer before the daemon imports its modules and opens its logs, so that both load at the same time.

The tierer opens no file or bucket until it is configured, and by then the daemon holds its locks.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from typing import Any

from tierd.base import fd_limits
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.ipc.spawn import SpawnedChild, spawn_child
from tierd.tierer.command_line import select_command


class EarlyStart:
    """The daemon's first event loop and, if it has a bucket, its first tierer, which belongs to that loop.

    The tierer inherits the user, the umask, the environment and the log settings, so set those first.
    """

    def __init__(self, settings: Settings) -> None:
        fd_limits.raise_limit()
        self._tierer: SpawnedChild | None = None
        with ExitStack() as cleanup:
            self._runner = cleanup.enter_context(asyncio.Runner())
            if settings.remote.url is not None:
                command = select_command(mode_of(settings))
                self._tierer = tierer = self._runner.run(spawn_child(command))
                cleanup.callback(lambda: self._runner.run(tierer.discard()))
            self._cleanup = cleanup.pop_all()

    def run(self, main: Callable[[SpawnedChild | None], Coroutine[Any, Any, int]]) -> int:
        """Run *main* with the tierer, and then close the loop, as `asyncio.run` does."""
        with self._cleanup:
            return self._runner.run(main(self._tierer))

    def close(self) -> None:
        """Close the loop, and kill the tierer if the startup has not reached it."""
        self._cleanup.close()

"""Spawns the tierer before the daemon imports its modules and opens its logs, so that both load at the same time.

The tierer opens no file or bucket until it is configured, and by then the daemon holds its locks.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tierd.base import fd_limits
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.daemon.tierer.command_line import select_command
from tierd.ipc.channel import SpawnedChild, spawn_child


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


# --- The flags of `tierd serve` that apply to one startup. Unlike settings, they are neither stored nor reloaded.
@dataclass(frozen=True, slots=True, kw_only=True)
class StartFlags:
    take_over: bool = False
    """Take the bucket over from another owner, even if that one is still running."""
    recover: bool = False
    """Start from the bucket alone, because the host that wrote it was lost."""
    promote: bool = False
    """Continue a mirror in own mode."""
    no_consistent: bool = False
    """In a promotion, or a recovery of watch mode's archive, keep the records after the cut in their logs."""
    apply_retention: bool = False
    """In a recovery or promotion, give topics from Kafka its retention limits."""
    lost: tuple[Path, ...] = ()
    """The absolute paths of the data directories that are permanently lost."""
    other_options: tuple[str, ...] = ()
    """The words of the command line that the next startup needs too."""

    @property
    def is_recovery(self) -> bool:
        """Whether the start replaces a lost host or lost data directories."""
        return self.recover or bool(self.lost)


NO_FLAGS = StartFlags()

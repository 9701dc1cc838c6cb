"""Spawns a child process with a socket to it. The daemon uses this before it imports its other modules."""

import asyncio
import logging
import os
import socket
from collections.abc import Sequence
from contextlib import suppress

from tierd.base.log_output import current_format
from tierd.ipc.channel import socket_pair


class SpawnedChild:
    """A child that has not received a message yet. Event loop thread only."""

    def __init__(self, process: asyncio.subprocess.Process, sock: socket.socket) -> None:
        self._process = process
        self._sock = sock
        self._is_taken = False

    def take(self) -> tuple[asyncio.subprocess.Process, socket.socket]:
        """Pass the ownership of the process and its socket to the caller."""
        self._is_taken = True
        return self._process, self._sock

    async def discard(self) -> None:
        """Kill the child unless it has been taken."""
        if self._is_taken:
            return
        process, sock = self.take()
        with sock, suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def spawn_child(command: Sequence[str]) -> SpawnedChild:
    """Run *command* with `--fd N`, the child's end of a socket pair. Raise OSError if that fails."""
    parent_end, child_end = socket_pair()
    with child_end:
        os.set_inheritable(child_end.fileno(), True)
        process = await asyncio.create_subprocess_exec(
            *command,
            "--fd",
            str(child_end.fileno()),
            "--log-level",
            logging.getLevelName(logging.getLogger("tierd").getEffectiveLevel()).lower(),
            "--log-format",
            current_format(),
            pass_fds=[child_end.fileno()],
            stdin=asyncio.subprocess.DEVNULL,
            # Many threads allocate large buffers. With one malloc arena each, measured memory use doubles.
            env={**os.environ, "MALLOC_ARENA_MAX": "2"},
        )
    return SpawnedChild(process, parent_end)

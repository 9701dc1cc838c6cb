"""Message framing over a SOCK_SEQPACKET socket pair, with file descriptor passing. Event loop thread only.

A message is split into packets of at most PACKET_BYTES. The first byte of each packet indicates whether more packets
follow. File descriptors are sent with the first packet.
"""

import array
import asyncio
import logging
import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from tierd.base.errors import TierdError
from tierd.base.log_output import current_format

PACKET_BYTES = 64 * 1024
MAX_FDS = 250
"""The kernel allows 253 file descriptors per packet (SCM_MAX_FD)."""
_BYTES_PER_TURN = 8 * 1024
"""After messages of this total size, the event loop serves other sockets before more are handled."""
_LAST, _MORE = b"\0", b"\1"

OnMessage = Callable[[bytes, list[int]], None]
"""Receives the body of a message and its file descriptors, which the receiver must close."""


class ChannelClosed(TierdError):
    """The other process has closed its end, so requests will not be answered."""


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a new socket pair. They are non-blocking and not inheritable."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    theirs.setblocking(False)
    return ours, theirs


class Channel:
    """One end of a message connection between two processes.

    It takes ownership of a non-blocking socket. *on_closed* is called once, when either end closes it.
    """

    def __init__(self, sock: socket.socket, on_message: OnMessage, on_closed: Callable[[], None]) -> None:
        self._sock = sock
        self._on_message = on_message
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._send_queue: deque[tuple[bytes, Sequence[int]]] = deque()
        self._partial_body = bytearray()
        self._partial_fds: list[int] = []
        self._closed = False
        self._loop.add_reader(sock.fileno(), self._on_readable)

    def send(self, body: bytes, fds: Sequence[int] = ()) -> None:
        """Queue a message. *fds* must stay open until it has been sent; from then on the kernel holds references.

        Raises ChannelClosed, or ValueError if there are more than MAX_FDS descriptors.
        """
        if self._closed:
            raise ChannelClosed("the other process has closed the connection")
        if len(fds) > MAX_FDS:
            raise ValueError(f"cannot send {len(fds)} file descriptors in one message: the limit is {MAX_FDS}")
        was_idle = not self._send_queue
        chunk_bytes = PACKET_BYTES - 1
        for position in range(0, max(1, len(body)), chunk_bytes):
            flag = _LAST if position + chunk_bytes >= len(body) else _MORE
            self._send_queue.append((flag + body[position : position + chunk_bytes], fds if position == 0 else ()))
        if was_idle:
            self._flush()

    def _flush(self) -> None:
        while self._send_queue:
            packet, fds = self._send_queue[0]
            control = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
            try:
                self._sock.sendmsg([packet], control)
            except BlockingIOError:
                self._loop.add_writer(self._sock.fileno(), self._flush)
                return
            except BrokenPipeError, ConnectionResetError:
                self.close()
                return
            self._send_queue.popleft()
        self._loop.remove_writer(self._sock.fileno())

    def _on_readable(self) -> None:
        handled_bytes = 0
        while not self._closed and handled_bytes < _BYTES_PER_TURN:
            try:
                packet, fds = self._receive()
            except BlockingIOError:
                return
            except ConnectionResetError:
                packet, fds = b"", []
            if not packet:
                self.close()
                return
            self._partial_fds += fds
            self._partial_body += packet[1:]
            if packet[:1] == _LAST:
                body, received = bytes(self._partial_body), self._partial_fds
                self._partial_body.clear()
                self._partial_fds = []
                handled_bytes += len(body)
                self._on_message(body, received)

    def _receive(self) -> tuple[bytes, list[int]]:
        space = socket.CMSG_SPACE(MAX_FDS * array.array("i").itemsize)
        packet, control, _, _ = self._sock.recvmsg(PACKET_BYTES, space, socket.MSG_CMSG_CLOEXEC)
        fds = array.array("i")
        for level, kind, data in control:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                fds.frombytes(data[: len(data) - len(data) % fds.itemsize])
        return packet, list(fds)

    def close(self) -> None:
        """Close the socket and discard unsent messages. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._sock.fileno())
        self._loop.remove_writer(self._sock.fileno())
        self._sock.close()
        for fd in self._partial_fds:
            os.close(fd)
        self._send_queue.clear()
        self._on_closed()


# --- Spawns a child process with a socket to it. The daemon uses this before it imports its other modules.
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

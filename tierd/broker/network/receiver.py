"""The receive side of a connection: reads into the frame buffer, within the limits of the request memory pool.

A request that gets no memory is not read. It stays in the kernel's socket buffer, which blocks the sender.
"""

import fcntl
import socket
import termios
from enum import Enum, auto

from tierd.broker.network.request_memory import RequestMemoryPool
from tierd.wire.frame_buffer import INITIAL_CAPACITY_BYTES, FrameBuffer

SMALL_BYTES = 64 * 1024
"""A request up to this size needs no pool memory once it has fully arrived, because it is handled without yielding."""
_ESTABLISHED, _CLOSED = 1, 7  # tcpi_state


class ReceiveResult(Enum):
    SOME = auto()
    FULL = auto()
    """The buffer was filled, so more data is probably waiting."""
    NOTHING = auto()
    END = auto()
    """End of stream, or a connection error."""
    NO_MEMORY = auto()
    """Stop reading until `resume`."""
    AWAITING_REST = auto()
    """Keep polling: the socket becomes readable when the rest of the request has arrived (SO_RCVLOWAT)."""
    MUST_SEND = auto()
    """TLS must send before it can receive more."""


class Receiver[Owner]:
    """Reads one connection's socket into its frame buffer, as far as the request memory pool allows.

    *Owner* identifies the connection in the pool. Event loop thread only.
    """

    has_buffered_input = False
    """Whether input is buffered in user space, where it triggers no socket event."""
    __slots__ = ("_awaiting_rest", "_capacity", "_owner", "_pool", "_reserved", "_sock", "frames", "received_bytes")

    def __init__(self, sock: socket.socket, max_frame_bytes: int, pool: RequestMemoryPool[Owner], owner: Owner) -> None:
        self._sock = sock
        self._pool = pool
        self._owner = owner
        self.frames = FrameBuffer(max_frame_bytes)
        self.received_bytes = 0
        self._capacity = 0
        self._reserved = False  # Memory is reserved for the whole current request.
        self._awaiting_rest = False

    def receive(self) -> ReceiveResult:
        """Read the available bytes. The caller then takes the frames and calls `update_reservation`."""
        frames = self.frames
        if frames.wanted_bytes > self._capacity and not self._may_grow():
            return self._wait_for_memory()
        space = frames.space()
        try:
            count = self._sock.recv_into(space)
        except BlockingIOError, InterruptedError:
            return ReceiveResult.NOTHING
        except OSError:
            return ReceiveResult.END
        if count == 0:
            return ReceiveResult.END
        self.received_bytes += count
        frames.received(count)
        return ReceiveResult.FULL if count == len(space) else ReceiveResult.SOME

    def update_reservation(self) -> bool:
        """Report the buffer size to the pool after the frames were taken. Return whether memory may have been freed.

        When a reserved request is finished, the buffer shrinks to the bytes that followed it.
        """
        frames = self.frames
        if frames.capacity_bytes == self._capacity and not self._reserved:
            return False
        if self._reserved and not frames.begun:
            self._reserved = False
            frames.shrink()
        self._capacity = frames.capacity_bytes
        if self._reserved:
            return False
        self._pool.resize(self._owner, self._capacity)
        return True

    def trim(self) -> bool:
        """Free the buffer if it is empty. Return whether memory may have been freed."""
        if self.frames.pending_bytes:
            return False
        self.frames.release_idle()
        return self.update_reservation()

    def resume(self) -> None:
        """Restore normal reading after memory was granted."""
        if self._awaiting_rest:
            self._awaiting_rest = False
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    @property
    def unread_bytes(self) -> int:
        """Bytes in the kernel's socket buffer."""
        return int.from_bytes(fcntl.ioctl(self._sock, termios.FIONREAD, bytes(4)), "little")

    def has_peer_closed(self, *, response_pending: bool) -> bool:
        """Return whether the peer reset the connection, or closed it in mid-request or while a response is due."""
        state = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
        if state == _ESTABLISHED:
            return False
        return state == _CLOSED or response_pending or not self._could_have_arrived(self._rest_bytes)

    def _could_have_arrived(self, size_bytes: int) -> bool:
        return self.unread_bytes >= size_bytes

    def _is_frame_complete(self, needed_bytes: int) -> bool:
        """Return whether the request is small and can be received without yielding."""
        return needed_bytes <= SMALL_BYTES and self.unread_bytes >= self._rest_bytes

    @property
    def _rest_bytes(self) -> int:
        return self.frames.needed_bytes - self.frames.pending_bytes

    def _may_grow(self) -> bool:
        frames, pool = self.frames, self._pool
        wanted, needed = frames.wanted_bytes, frames.needed_bytes
        if wanted <= INITIAL_CAPACITY_BYTES:
            return True
        if needed == 0:
            if not pool.try_grow_optional(self._owner, wanted):
                frames.stay()
            return True
        if not pool.grow(self._owner, wanted, needed):
            if not self._is_frame_complete(needed):
                return False
            pool.lend(self._owner, needed)
        if pool.has_reservation(self._owner):
            self._reserved = True
            frames.take_whole()
        self.resume()
        return True

    def _wait_for_memory(self) -> ReceiveResult:
        if self.frames.needed_bytes <= SMALL_BYTES and not self._awaiting_rest:
            self._awaiting_rest = True
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, self._rest_bytes)
            return ReceiveResult.AWAITING_REST
        return ReceiveResult.END if self.has_peer_closed(response_pending=False) else ReceiveResult.NO_MEMORY

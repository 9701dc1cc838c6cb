"""The receive side of a connection: reads into the frame buffer, within the limits of the request memory pool.

A request that gets no memory is not read. It stays in the kernel's socket buffer, which blocks the sender.
"""

import fcntl
import socket
import termios
from enum import Enum, auto
from typing import NamedTuple

from tierd.protocol.frame_buffer import INITIAL_CAPACITY_BYTES, LENGTH_BYTES, STEADY_CAPACITY_BYTES, FrameBuffer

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


# --- Limits the total memory of the requests that are being received on all connections.
# The limit has three parts, so that partial requests cannot deadlock each other and large ones cannot block small ones:
#
# - Shared memory: a buffer grows with the bytes received. Buffers above the steady size may use only half of this part.
# - Reservations: a request that gets no more shared memory waits for a reservation of its full size, so that it can
#   finish regardless of the others. The smallest request is served first.
# - The large reservation: one request of any size, in arrival order. It can always finish, which guarantees progress.
#
# The initial buffer of each connection is not counted, because the connection limit bounds it.
_RESERVED_DIVISOR = 8  # Reservations get 1/8 of the limit.


class _Part(Enum):
    SHARED = auto()
    RESERVED = auto()
    LARGE = auto()
    LENT = auto()


class _Demand(NamedTuple):
    needed_bytes: int
    capacity_bytes: int


class RequestMemoryPool[Owner]:
    """Decides how much receive buffer memory each connection may use, within one limit for all of them.

    It only does the accounting and allocates nothing. An owner is any hashable value that identifies a connection.
    """

    def __init__(self, limit_bytes: int, max_frame_bytes: int) -> None:
        self._large_bytes = max_frame_bytes + LENGTH_BYTES
        self._reserved_bytes = limit_bytes // _RESERVED_DIVISOR
        self._shared_bytes = max(limit_bytes - self._large_bytes - self._reserved_bytes, self._reserved_bytes)
        self._held: dict[Owner, tuple[_Part, int]] = {}
        self._waiting: dict[Owner, _Demand] = {}
        self._used = dict.fromkeys(_Part, 0)

    @property
    def bound_bytes(self) -> int:
        """The most memory that the pool ever grants.

        This is the configured limit, or a little more than the largest request if the limit is below that.
        """
        return self._shared_bytes + self._reserved_bytes + self._large_bytes

    @property
    def used_bytes(self) -> int:
        return sum(self._used.values())

    @property
    def waiting(self) -> int:
        """The number of waiting owners."""
        return len(self._waiting)

    def is_waiting(self, owner: Owner) -> bool:
        return owner in self._waiting

    def has_allocation(self, owner: Owner) -> bool:
        """Return whether *owner* has more than the initial buffer."""
        return owner in self._held

    def has_reservation(self, owner: Owner) -> bool:
        """Return whether memory is reserved for the whole request of *owner*."""
        return owner in self._held and self._held[owner][0] is not _Part.SHARED

    def try_grow_optional(self, owner: Owner, capacity_bytes: int) -> bool:
        """Grant growth that only improves throughput, as long as plenty of memory is free."""
        return not self._waiting and self._try_share(owner, capacity_bytes, self._shared_bytes // 2)

    def grow(self, owner: Owner, capacity_bytes: int, needed_bytes: int) -> bool:
        """Grant a buffer of *capacity_bytes* for a request of *needed_bytes*, or queue *owner* and return False."""
        if self.has_reservation(owner) or self._try_grant(owner, _Demand(needed_bytes, capacity_bytes)):
            self._waiting.pop(owner, None)
            return True
        if not self._used[_Part.LARGE] and not self._waiting:
            self._account(owner, _Part.LARGE, needed_bytes)
            return True
        self._waiting.setdefault(owner, _Demand(needed_bytes, capacity_bytes))
        return False

    def lend(self, owner: Owner, needed_bytes: int) -> None:
        """Grant memory beyond all limits, for a request that is received, handled and freed without yielding."""
        self._waiting.pop(owner, None)
        self._account(owner, _Part.LENT, needed_bytes)

    def resize(self, owner: Owner, capacity_bytes: int) -> None:
        """Record the current buffer size of *owner*, and drop its reservation and its place in the queue."""
        self._waiting.pop(owner, None)
        self._account(owner, _Part.SHARED, capacity_bytes)

    def release(self, owner: Owner) -> None:
        """Free all memory of *owner*."""
        self.resize(owner, 0)

    def admit_waiters(self) -> list[Owner]:
        """Grant memory to as many waiting owners as possible, and return them."""
        admitted = []
        for owner, demand in sorted(self._waiting.items(), key=lambda item: item[1]):
            if self._try_grant(owner, demand):
                admitted.append(owner)
            elif demand.needed_bytes > self._reserved_bytes - self._used[_Part.RESERVED]:
                break  # The remaining ones need even more.
        for owner in admitted:
            del self._waiting[owner]
        if self._waiting and not self._used[_Part.LARGE]:
            owner = next(iter(self._waiting))
            self._account(owner, _Part.LARGE, self._waiting.pop(owner).needed_bytes)
            admitted.append(owner)
        return admitted

    def _try_grant(self, owner: Owner, demand: _Demand) -> bool:
        """Grant shared memory or a reservation."""
        max_bytes = self._shared_bytes if demand.capacity_bytes <= STEADY_CAPACITY_BYTES else self._shared_bytes // 2
        if self._try_share(owner, demand.capacity_bytes, max_bytes):
            return True
        if self._used[_Part.RESERVED] + demand.needed_bytes > self._reserved_bytes:
            return False
        self._account(owner, _Part.RESERVED, demand.needed_bytes)
        return True

    def _try_share(self, owner: Owner, capacity_bytes: int, max_bytes: int) -> bool:
        part, held = self._held.get(owner, (_Part.SHARED, 0))
        more = capacity_bytes - INITIAL_CAPACITY_BYTES - held
        if more > 0 and self._used[_Part.SHARED] + more > max_bytes:
            return False
        if part is _Part.SHARED:
            self._account(owner, part, capacity_bytes)
        return True

    def _account(self, owner: Owner, part: _Part, size_bytes: int) -> None:
        before, held = self._held.pop(owner, (part, 0))
        self._used[before] -= held
        counted = max(size_bytes - INITIAL_CAPACITY_BYTES, 0)
        if counted:
            self._held[owner] = (part, counted)
            self._used[part] += counted

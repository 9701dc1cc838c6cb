"""Limits the total memory of the requests that are being received on all connections.

The limit has three parts, so that partial requests cannot deadlock each other and large ones cannot block small ones:

- Shared memory: a buffer grows with the bytes received. Buffers above the steady size may use only half of this part.
- Reservations: a request that gets no more shared memory waits for a reservation of its full size, so that it can
  finish regardless of the others. The smallest request is served first.
- The large reservation: one request of any size, in arrival order. It can always finish, which guarantees progress.

The initial buffer of each connection is not counted, because the connection limit bounds it.
"""

from enum import Enum, auto
from typing import NamedTuple

from tierd.wire.frame_buffer import INITIAL_CAPACITY_BYTES, LENGTH_BYTES, STEADY_CAPACITY_BYTES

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

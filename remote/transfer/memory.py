"""The memory budget for the buffers of all transfers. Thread-safe."""

import threading
from collections import deque
from typing import Self

from tierd.remote.transfer.priority import Priority, current_priority

_NON_CONSUMER_FRACTION = 0.75
"""The rest of the budget is kept for consumers."""


class Reservation:
    """Reserved memory. Any thread may release it, and releasing it again has no effect."""

    def __init__(self, budget: MemoryBudget, size_bytes: int, priority: Priority) -> None:
        self.size_bytes = size_bytes
        self.priority = priority
        self._budget = budget

    def shrink(self, size_bytes: int) -> None:
        """Release all but *size_bytes*."""
        self._budget.shrink(self, size_bytes)

    def release(self) -> None:
        self._budget.release(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class MemoryBudget:
    """Grants memory by priority, and in order of arrival within a priority.

    A priority that holds nothing is always granted one reservation. No priority is starved, therefore, and a buffer
    that is larger than the budget is still possible.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._lock = threading.Lock()
        self._granted: dict[Priority, set[Reservation]] = {priority: set() for priority in Priority}
        self._waiting: dict[Priority, deque[tuple[Reservation, threading.Event]]] = {
            priority: deque() for priority in Priority
        }

    def reserve(self, size_bytes: int, priority: Priority | None = None) -> Reservation:
        """Block until *size_bytes* are available. Never call this while holding memory that only the caller releases.

        *priority* defaults to that of the thread.
        """
        reservation = self._create(size_bytes, priority)
        with self._lock:
            if self._try_grant(reservation):
                return reservation
            granted = threading.Event()
            self._waiting[reservation.priority].append((reservation, granted))
        try:
            granted.wait()
        except BaseException:  # KeyboardInterrupt
            with self._lock:
                if not granted.is_set():
                    self._waiting[reservation.priority].remove((reservation, granted))
            self.release(reservation)
            raise
        return reservation

    def try_reserve(self, size_bytes: int, priority: Priority | None = None) -> Reservation | None:
        """Like `reserve`, but return None instead of blocking."""
        reservation = self._create(size_bytes, priority)
        with self._lock:
            return reservation if self._try_grant(reservation) else None

    def release(self, reservation: Reservation) -> None:
        with self._lock:
            if reservation in self._granted[reservation.priority]:
                self._granted[reservation.priority].remove(reservation)
                self.used_bytes -= reservation.size_bytes
            self._grant_waiting()

    def shrink(self, reservation: Reservation, size_bytes: int) -> None:
        with self._lock:
            if reservation in self._granted[reservation.priority] and size_bytes < reservation.size_bytes:
                self.used_bytes -= reservation.size_bytes - size_bytes
                reservation.size_bytes = size_bytes
                self._grant_waiting()

    def _grant_waiting(self) -> None:
        for queue in self._waiting.values():
            while queue and self._fits(queue[0][0]):
                waiter, granted = queue.popleft()
                self._grant(waiter)
                granted.set()

    def _create(self, size_bytes: int, priority: Priority | None) -> Reservation:
        return Reservation(self, size_bytes, current_priority() if priority is None else priority)

    def _try_grant(self, reservation: Reservation) -> bool:
        if self._waiting[reservation.priority] or not self._fits(reservation):
            return False
        self._grant(reservation)
        return True

    def _fits(self, reservation: Reservation) -> bool:
        priority = reservation.priority
        if not self._granted[priority]:
            return True
        if any(queue for other, queue in self._waiting.items() if other < priority):
            return False
        fraction = 1 if priority is Priority.CONSUMER else _NON_CONSUMER_FRACTION
        return self.used_bytes + reservation.size_bytes <= fraction * self.limit_bytes

    def _grant(self, reservation: Reservation) -> None:
        self._granted[reservation.priority].add(reservation)
        self.used_bytes += reservation.size_bytes

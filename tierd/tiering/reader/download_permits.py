"""Limits the memory and concurrency of downloads. Reads that a client is waiting for take priority over read-ahead."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field


@dataclass(slots=True, eq=False)
class Ticket:
    """A download's request for memory. It is `urgent` if a client is waiting for the data."""

    size_bytes: int
    urgent: bool
    granted: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class DownloadPermits:
    """Grants memory and request slots in FIFO order, urgent tickets first. Event loop only."""

    def __init__(self, total_bytes: int, slots: int) -> None:
        """Allow *slots* concurrent requests. If there are several, one is never used for read-ahead."""
        self._total_bytes = total_bytes
        self._free_bytes = total_bytes
        self._free_slots = slots
        self._reserved_slots = 1 if slots > 1 else 0
        self._urgent: deque[Ticket] = deque()
        self._read_ahead: deque[Ticket] = deque()

    @asynccontextmanager
    async def hold(self, ticket: Ticket) -> AsyncIterator[None]:
        """Wait for the grant, and release it on exit. A request larger than the budget is capped at the budget."""
        ticket.size_bytes = min(ticket.size_bytes, self._total_bytes)
        (self._urgent if ticket.urgent else self._read_ahead).append(ticket)
        self._grant()
        try:
            await ticket.granted
            yield
        finally:
            if ticket.granted.done() and not ticket.granted.cancelled():
                self._free_bytes += ticket.size_bytes
                self._free_slots += 1
            else:
                (self._urgent if ticket.urgent else self._read_ahead).remove(ticket)
            self._grant()

    def promote(self, ticket: Ticket) -> None:
        """Make a queued ticket urgent."""
        if not ticket.urgent and ticket in self._read_ahead:
            self._read_ahead.remove(ticket)
            ticket.urgent = True
            self._urgent.append(ticket)
            self._grant()

    def _grant(self) -> None:
        self._grant_from(self._urgent, 0)
        if not self._urgent:
            self._grant_from(self._read_ahead, self._reserved_slots)

    def _grant_from(self, waiting: deque[Ticket], keep_slots: int) -> None:
        while waiting and self._free_slots > keep_slots and waiting[0].size_bytes <= self._free_bytes:
            ticket = waiting.popleft()
            self._free_bytes -= ticket.size_bytes
            self._free_slots -= 1
            ticket.granted.set_result(None)

"""One GET request, which is sent again (hedged) if its response does not begin or stalls. It uses no extra thread."""

import io
import re
from collections.abc import Buffer, Callable
from contextlib import suppress

from tierd.remote.http.watchdog import register_socket
from tierd.remote.s3.http_connection import Connection, ConnectionPool, ResponseHead, poll_ready

SendHedge = Callable[[str | None], Connection | None]
"""Sends the request again, with another Range header if one is given. Returns None if no hedge was sent."""

_MIN_BODY_STALL_S = 0.25
"""A shorter pause within a body may be a single TCP retransmission."""
_CONTENT_RANGE = re.compile(r"bytes ([0-9]+)-")


class HedgedGet(io.RawIOBase):
    """The response to a GET that has been sent on *connection*. After `wait_for_head`, it is a file over the body.

    It owns its connections, and returns the one that it used to *pool* when the body has been read.
    """

    def __init__(self, pool: ConnectionPool, connection: Connection, delay_s: float, send_hedge: SendHedge) -> None:
        self._pool = pool
        self._connections = [connection]
        self._delay_s = delay_s
        self._send_hedge = send_hedge
        self._etag: str | None = None
        self._position = 0
        """The position in the object of the next byte."""
        self._remaining = 0

    def wait_for_head(self) -> ResponseHead:
        """Return the response headers that arrive first. A failed connection is ignored while another remains."""
        timeout_s = self._connections[0].timeout_s
        head = self._race(min(self._delay_s, timeout_s))
        if head is None and self._delay_s < timeout_s:
            if (hedge := self._send_hedge(None)) is not None:
                self._connections.append(hedge)
            head = self._race(timeout_s - self._delay_s)
        if head is None:
            raise TimeoutError("timed out while waiting for the response")
        self._etag = head.headers.get("etag", "").strip('"') or None
        self._position, self._remaining = _first_byte(head), head.length or 0
        return head

    def _race(self, timeout_s: float) -> ResponseHead | None:
        """Return the first complete headers, or None if nothing arrives for *timeout_s*."""
        while ready := poll_ready(self._connections, timeout_s):
            connection = ready[0]
            try:
                head = connection.receive_head()
            except OSError:
                if len(self._connections) == 1:
                    raise
                self._keep_only(next(other for other in self._connections if other is not connection))
                continue
            if head is not None:
                self._keep_only(connection)
                return head
        return None

    def _keep_only(self, winner: Connection) -> None:
        if winner is not self._connections[0]:
            register_socket(winner.sock)
        for connection in self._connections:
            if connection is not winner:
                self._pool.discard(connection)
        self._connections = [winner]

    def read_error_body(self, head: ResponseHead) -> bytes:
        body = self._connections[0].read_body(head)
        self._pool.release(self._connections.pop())
        return body

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> bytes:
        """Return exactly *size* bytes, or the rest of the body if that is less."""
        size = self._remaining if size is None or size < 0 else min(size, self._remaining)
        result = io.BytesIO(bytes(size))  # `getvalue` returns this buffer without copying it
        with result.getbuffer() as view:
            self.readinto(view)
        return result.getvalue()

    def readinto(self, buffer: Buffer) -> int:
        size = min(memoryview(buffer).nbytes, self._remaining)
        if size and not self._connections:
            raise ValueError("the response body is closed")
        filled = 0
        while filled < size:
            # Release the view even on an error: CPython 3.12 can crash when it collects a traceback that refers to a
            # view of a BytesIO (python/cpython#111049).
            with memoryview(buffer).cast("B")[filled:size] as view:
                count = self._connections[0].receive_into(view)
            filled += count
            self._position += count
            self._remaining -= count
            if not count:
                self._wait_for_body()
        if not self._remaining and self._connections:
            self._pool.release(self._connections.pop())
        return size

    def _wait_for_body(self) -> None:
        """Wait for more bytes. After a stall, request the rest again, and use that response if it arrives first."""
        first = self._connections[0]
        stall_s = max(self._delay_s, _MIN_BODY_STALL_S)
        if self._etag is not None and stall_s < first.timeout_s:
            if poll_ready([first], stall_s):
                return
            hedge = self._send_hedge(f"bytes={self._position}-{self._position + self._remaining - 1}")
            if hedge is not None:
                self._connections.append(hedge)
                has_won = self._race_for_rest(first, hedge)
                self._keep_only(hedge if has_won else first)
                self._etag = None  # a body is hedged at most once
                if has_won:
                    return
        first.wait_for_data()

    def _race_for_rest(self, first: Connection, hedge: Connection) -> bool:
        """Return whether *hedge* responds with the rest of the same object before *first* continues."""
        while ready := poll_ready([first, hedge], first.timeout_s):
            head = None
            with suppress(OSError):
                if first not in ready and (head := hedge.receive_head()) is None:
                    continue
            return (
                head is not None
                and (head.status, _first_byte(head), head.length) == (206, self._position, self._remaining)
                and head.headers.get("etag", "").strip('"') == self._etag
            )
        raise TimeoutError("timed out while waiting for the response")

    def close(self) -> None:
        while self._connections:
            self._pool.discard(self._connections.pop())
        super().close()


def _first_byte(head: ResponseHead) -> int:
    """Return the position in the object at which the body starts."""
    matched = _CONTENT_RANGE.match(head.headers.get("content-range", ""))
    return 0 if matched is None else int(matched[1])

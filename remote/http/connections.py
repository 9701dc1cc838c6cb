"""A mixin for urllib3's connections that lets `watchdog` abort stalled requests, and rejects truncated headers.

http.client treats the end of the stream as the end of the headers. A response cut off there would look like a success
without an ETag, or like an empty listing.
"""

import http.client
from typing import Any

from tierd.base.tls_errors import clear_error_queue
from tierd.remote.http.watchdog import register_socket

_BLANK_LINES = (b"\r\n", b"\n")


class _LastLineReader:
    """Wraps the stream that http.client reads headers from, and remembers the last line."""

    def __init__(self, plain: Any) -> None:
        self.plain = plain
        self.last = b""

    def readline(self, limit: int = -1) -> bytes:
        line: bytes = self.plain.readline(limit)
        self.last = line
        return line

    def close(self) -> None:
        self.plain.close()


class CompleteHeadersResponse(http.client.HTTPResponse):
    """An HTTP response that raises RemoteDisconnected if its headers are truncated."""

    def begin(self) -> None:
        lines = _LastLineReader(self.fp)
        self.fp: Any = lines
        try:
            super().begin()
        finally:
            if self.fp is lines:
                self.fp = lines.plain
        if lines.last not in _BLANK_LINES:
            self.close()
            raise http.client.RemoteDisconnected("the connection closed before the end of the response headers")


class WatchdogMixin:
    """A mixin that registers the socket of this thread's request with the watchdog."""

    sock: Any
    response_class: type[http.client.HTTPResponse] = CompleteHeadersResponse

    def connect(self) -> None:
        super().connect()  # type: ignore[misc]
        register_socket(self.sock)

    def request(self, *args: Any, **kwargs: Any) -> None:
        register_socket(self.sock)
        super().request(*args, **kwargs)  # type: ignore[misc]

    def close(self) -> None:
        super().close()  # type: ignore[misc]
        clear_error_queue()

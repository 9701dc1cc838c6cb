"""Client connections over TLS: a socket, receive side and send side that account for OpenSSL's buffering.

`sendfile` cannot be used: file data is read, encrypted and sent one TLS record (16 KiB) at a time.
"""

import os
import socket
import ssl
from contextlib import suppress
from typing import Final

from tierd.base.tls_errors import clear_error_queue
from tierd.broker.network.connection import Connection
from tierd.broker.network.receiver import Receiver, ReceiveResult
from tierd.broker.network.request_memory import RequestMemoryPool
from tierd.broker.network.sender import WINDOW_BYTES, ReadFailed, Sender, SendResult, SpanTruncated, resident_until
from tierd.storage.view import FileSpan

RECORD_BYTES: Final = 16 * 1024
"""Maximum payload of a TLS record. OpenSSL reads and writes one record at a time."""
RECORDS_AT_ONCE: Final = 32
"""Records read per call. The limit keeps a client that sends one-byte records from monopolizing the event loop."""
_MAX_BUFFERED_BYTES: Final = RECORD_BYTES + 512
"""Upper bound on the bytes that OpenSSL has taken from the kernel but not returned: one incomplete record."""
_SCRATCH: Final = memoryview(bytearray(8 * RECORD_BYTES))
"""Read buffer shared by all connections. Unsent data is read again later, so slow clients hold no memory."""


class TlsSocket:
    """A non-blocking TLS socket with the interface that a connection expects of a plain one."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self.tls = sock

    def fileno(self) -> int:
        return self.tls.fileno()

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self.tls.setsockopt(level, option, value)

    def recv(self, size: int, flags: int) -> bytes:
        """Receive encrypted bytes from the underlying socket. Use this only to peek."""
        return socket.socket.recv(self.tls, size, flags)

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        """Return the number of bytes sent. OpenSSL requires the retry to include at least the next unsent record."""
        view = memoryview(data)
        sent = 0
        while sent < len(view):
            try:
                sent += self.tls.send(view[sent : sent + RECORD_BYTES])
            except ssl.SSLWantWriteError:
                break
            except OSError:
                clear_error_queue()
                raise
        return sent

    def close(self) -> None:
        """Send close_notify if that is possible without blocking, then close the socket."""
        with suppress(OSError, ValueError):
            self.tls.unwrap()
        clear_error_queue()
        self.tls.close()


class TlsReceiver[Owner](Receiver[Owner]):
    """The receive side of a TLS connection. Event loop thread only."""

    __slots__ = ("_tls",)

    def __init__(self, sock: ssl.SSLSocket, max_frame_bytes: int, pool: RequestMemoryPool[Owner], owner: Owner) -> None:
        super().__init__(sock, max_frame_bytes, pool, owner)
        self._tls = sock

    @property
    def has_buffered_input(self) -> bool:  # type: ignore[override]
        """Whether OpenSSL holds decrypted bytes, for which the socket will not become readable."""
        return self._tls.pending() > 0

    def receive(self) -> ReceiveResult:
        frames = self.frames
        if frames.wanted_bytes > self._capacity and not self._may_grow():
            return ReceiveResult.END if self.has_peer_closed(response_pending=False) else ReceiveResult.NO_MEMORY
        space = frames.space()
        filled, end = self._fill(space)
        if filled == 0:
            return end or ReceiveResult.NOTHING
        self.received_bytes += filled
        frames.received(filled)
        drained = end is not None or (filled < len(space) and not self.has_buffered_input)
        return ReceiveResult.SOME if drained else ReceiveResult.FULL

    def _fill(self, space: memoryview) -> tuple[int, ReceiveResult | None]:
        """Read records into *space*. Return the byte count, and the condition that stopped reading, if any."""
        filled = 0
        for _ in range(RECORDS_AT_ONCE):
            try:
                count = self._tls.recv_into(space[filled:])
            except ssl.SSLWantReadError:
                return filled, ReceiveResult.NOTHING
            except ssl.SSLWantWriteError:
                return filled, ReceiveResult.MUST_SEND
            except OSError:
                clear_error_queue()
                return filled, ReceiveResult.END
            if count == 0:
                return filled, ReceiveResult.END
            filled += count
            # Some clients send a record per message. Checking for more is cheaper than another event or a failed read.
            if filled == len(space) or (count < RECORD_BYTES and self.unread_bytes == 0):
                break
        return filled, None

    @property
    def unread_bytes(self) -> int:
        return super().unread_bytes + self._tls.pending()

    def _could_have_arrived(self, size_bytes: int) -> bool:
        return super().unread_bytes + _MAX_BUFFERED_BYTES >= size_bytes

    def _is_frame_complete(self, needed_bytes: int) -> bool:
        """Always return False, because the decrypted size of pending data is unknown.

        The request therefore waits for memory as a large one does.
        """
        return False


class TlsSender(Sender):
    """The send side of a TLS connection. Event loop thread only."""

    __slots__ = ()

    bytes_per_yield = 1024 * 1024
    """Encryption is slower than `sendfile`; this many bytes take about as long as one plaintext turn."""

    def _send_span(self, span: FileSpan) -> SendResult:
        if self._stop == 0:
            self._position = self._resident_end = span.position
            self._stop = span.position + span.length
        while self._position < self._stop:
            # OpenSSL forbids a retry shorter than the failed write, so yield only here and never shrink the window.
            if self.sent_bytes >= self._yield_at_bytes:
                return SendResult.FULL
            if self._position >= self._resident_end:
                self._resident_end = resident_until(
                    span.fd, self._position, min(self._stop, self._position + WINDOW_BYTES)
                )
                if self._position >= self._resident_end:
                    return SendResult.COLD
            buffer = _SCRATCH[: self._resident_end - self._position]
            try:
                count = os.preadv(span.fd, [buffer], self._position)
            except OSError as error:
                raise ReadFailed(error, span.fd) from error
            if count == 0:
                raise SpanTruncated(f"file ends at or before byte {self._position}, expected {self._stop} bytes")
            sent = self._sock.send(buffer[:count])
            self._position += sent
            self.sent_bytes += sent
            if sent < count:
                return SendResult.FULL
        self._stop = 0
        return SendResult.DONE


class TlsConnection(Connection):
    """A client connection whose TLS handshake has completed."""

    __slots__ = ()

    def _create_streams(self, sock: TlsSocket, max_frame_bytes: int) -> tuple[TlsReceiver[Connection], TlsSender]:
        return TlsReceiver(sock.tls, max_frame_bytes, self._host.memory_pool, self), TlsSender(sock)

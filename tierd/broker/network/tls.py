"""Client connections over TLS: a listener's certificates, the handshake, and the encrypted socket."""

import asyncio
import logging
import os
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tierd.base.errors import StartRefused, TierdError
from tierd.base.log_output import FailureLogThrottle
from tierd.base.session import ANONYMOUS, Principal
from tierd.base.tls_errors import clear_error_queue
from tierd.broker.network.connection import Connection
from tierd.broker.network.receiver import Receiver, ReceiveResult, RequestMemoryPool
from tierd.broker.network.rejections import RejectionLog
from tierd.broker.network.sender import WINDOW_BYTES, ReadFailed, Sender, SendResult, SpanTruncated, resident_until
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, bounded_path, read_input_file
from tierd.config.listeners import Tls, parse_rules
from tierd.storage.view import FileSpan

# --- Client connections over TLS: a socket, receive side and send side that account for OpenSSL's buffering.
# `sendfile` cannot be used: file data is read, encrypted and sent one TLS record (16 KiB) at a time.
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


# --- The TLS configuration of a listener: loads its certificate, key and CA, and reloads them when they change.
_VERIFY: Final = {"none": ssl.CERT_NONE, "requested": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}


class CertificateError(TierdError):
    """The certificate, key or CA file is unreadable or invalid."""


class TlsListenerConfig:
    """The TLS configuration of one listener.

    New connections use the current `context`. Open connections keep the one that they started with.
    """

    def __init__(self, settings: Tls, *, names: bool = True) -> None:
        """If *names* is set, client certificates determine the principal. Refuse to start if a file is unusable."""
        self._use_certificate_names = names
        self._settings = settings
        self.context: ssl.SSLContext
        self.expires_ms: int
        """Wall-clock time at which the server certificate expires."""
        self._rules = parse_rules(settings.mapping_rules)
        try:
            self.renew()
        except CertificateError as error:
            raise StartRefused(f"cannot enable TLS: {error}") from error

    @property
    def files(self) -> list[Path]:
        """The files to watch for changes."""
        named = (self._settings.certificate, self._settings.key, self._settings.ca)
        return [path for path in named if path is not None]

    def renew(self) -> None:
        """Reload the files. If that raises CertificateError, the old context stays in use. Thread-safe."""
        try:
            self.context, self.expires_ms = make_context(self._settings), _expires_ms(self._settings)
        except (OSError, ValueError) as error:  # a file was removed or replaced while being read
            raise CertificateError(f"{self._settings.certificate}: {error}") from error

    def principal(self, sock: ssl.SSLSocket) -> Principal:
        """Return the principal of the client's certificate. May raise PrincipalMappingError."""
        der = sock.getpeercert(binary_form=True) if self._use_certificate_names else None
        if der is None:
            return ANONYMOUS
        from tierd.broker.network.principal_mapping import principal_of  # slow to import and rarely needed

        return principal_of(der, self._rules)


def make_context(settings: Tls) -> ssl.SSLContext:
    """Create a server context for TLS 1.2 or later, without renegotiation. May raise CertificateError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    try:
        _load_chain(context, settings)
        context.verify_mode = _VERIFY[settings.client_auth]
        if settings.ca is not None:
            with bounded_path(settings.ca, MAX_CREDENTIAL_BYTES) as ca:
                context.load_verify_locations(cafile=ca)
    except ssl.SSLError as error:
        raise CertificateError(_diagnose(settings)) from error
    except OSError as error:
        files = " or ".join(str(path) for path in (settings.certificate, settings.key, settings.ca) if path is not None)
        raise CertificateError(f"{error.filename or files}: {error.strerror}") from error
    return context


def _load_chain(context: ssl.SSLContext, settings: Tls) -> None:
    assert settings.certificate is not None
    password = _password(settings) or ""
    with (
        bounded_path(settings.certificate, MAX_CREDENTIAL_BYTES) as certificate,
        nullcontext() if settings.key is None else bounded_path(settings.key, MAX_CREDENTIAL_BYTES) as key,
    ):
        # Always pass a callback; without one, OpenSSL prompts for the password on the terminal.
        context.load_cert_chain(certificate, key, lambda: password)


def _read(path: Path) -> bytes:
    return read_input_file(path, MAX_CREDENTIAL_BYTES)


def _expires_ms(settings: Tls) -> int:
    from cryptography import x509  # slow to import; needed only for TLS listeners

    assert settings.certificate is not None
    leaf = x509.load_pem_x509_certificates(_read(settings.certificate))[0]
    return int(leaf.not_valid_after_utc.timestamp() * 1000)


def _password(settings: Tls) -> str | None:
    return None if settings.key_password is None else settings.key_password.get_secret_value()


def _diagnose(settings: Tls) -> str:
    """Find out which file is wrong and why, since OpenSSL's errors do not say. May raise OSError."""
    from cryptography import x509  # slow to import
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    assert settings.certificate is not None
    key = settings.key or settings.certificate
    password = _password(settings)
    try:
        chain = x509.load_pem_x509_certificates(_read(settings.certificate))
    except ValueError:
        return f"{settings.certificate}: contains no valid PEM certificate"
    try:
        private_key = load_pem_private_key(_read(key), None if password is None else password.encode())
    except TypeError:
        return f"{key}: ssl.key.password must be set if the key is encrypted, and unset if it is not"
    except ValueError:
        return f"{key}: contains no valid PEM private key, or ssl.key.password is wrong"
    if private_key.public_key() != chain[0].public_key():
        return f"{key}: the key does not match the first certificate in {settings.certificate}"
    return f"{settings.ca}: contains no valid PEM CA certificate, or {settings.certificate} is too weak"


# --- Non-blocking TLS handshakes, advanced by one step per event loop iteration.
# A step that computes a signature can take a millisecond, so a burst of connections must not be handled all at once.
HANDSHAKE_TIMEOUT_MS: Final = 10_000


@dataclass(slots=True, eq=False)
class Handshake:
    sock: ssl.SSLSocket
    config: TlsListenerConfig
    peer: str
    started_ms: int
    done: Callable[[ssl.SSLSocket, Principal], None]


class HandshakeRunner:
    """Runs handshakes, and owns each socket until it is passed to `done`. Event loop thread only."""

    def __init__(
        self, failed: Callable[[str, OSError | ValueError, int | None], None], rejections: RejectionLog
    ) -> None:
        """*failed* gets each failure's peer and error, and the repeat count if this occurrence is to be logged."""
        self._failed = failed
        self._rejections = rejections
        self._failures = FailureLogThrottle()  # failing clients retry many times a second
        self._loop: asyncio.AbstractEventLoop
        self._open: dict[Handshake, None] = {}
        self._ready: deque[Handshake] = deque()

    def __len__(self) -> int:
        return len(self._open)

    def begin(
        self,
        sock: socket.socket,
        config: TlsListenerConfig,
        peer: str,
        now_ms: int,
        done: Callable[[ssl.SSLSocket, Principal], None],
    ) -> None:
        """Start a handshake on the non-blocking *sock*. *now_ms* is monotonic."""
        self._loop = asyncio.get_running_loop()
        try:
            wrapped = config.context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        except (OSError, ValueError) as error:
            sock.close()
            self._report_failure(peer, error)
            return
        handshake = Handshake(wrapped, config, peer, now_ms, done)
        self._open[handshake] = None
        self._loop.add_reader(wrapped.fileno(), self._on_ready, handshake)

    def sweep(self, now_ms: int) -> None:
        """Close the connections whose handshake has timed out."""
        for handshake in [item for item in self._open if now_ms - item.started_ms > HANDSHAKE_TIMEOUT_MS]:
            self._abort(handshake)
            self._report_failure(handshake.peer, TimeoutError(f"timed out after {HANDSHAKE_TIMEOUT_MS // 1000} s"))

    def close(self) -> None:
        for handshake in list(self._open):
            self._abort(handshake)

    def _on_ready(self, handshake: Handshake) -> None:
        self._unwatch(handshake)
        self._ready.append(handshake)
        if len(self._ready) == 1:
            self._loop.call_soon(self._run_next)

    def _run_next(self) -> None:
        handshake = self._ready.popleft()
        if self._ready:
            self._loop.call_soon(self._run_next)
        if handshake in self._open:
            self._step(handshake)

    def _step(self, handshake: Handshake) -> None:
        try:
            handshake.sock.do_handshake()
            principal = handshake.config.principal(handshake.sock)
        except ssl.SSLWantReadError:
            self._loop.add_reader(handshake.sock.fileno(), self._on_ready, handshake)
        except ssl.SSLWantWriteError:
            self._loop.add_writer(handshake.sock.fileno(), self._on_ready, handshake)
        except (OSError, ValueError) as error:
            clear_error_queue()
            self._abort(handshake)
            self._report_failure(handshake.peer, error)
        else:
            del self._open[handshake]
            handshake.done(handshake.sock, principal)

    def _unwatch(self, handshake: Handshake) -> None:
        self._loop.remove_reader(handshake.sock.fileno())
        self._loop.remove_writer(handshake.sock.fileno())

    def _abort(self, handshake: Handshake) -> None:
        self._unwatch(handshake)
        del self._open[handshake]
        handshake.sock.close()

    def _report_failure(self, peer: str, error: OSError | ValueError) -> None:
        times = self._failures.failed((peer.rpartition(":")[0], describe_failure(error)))
        self._failed(peer, error, times)
        if times is not None:
            event = "TLS handshake failed, connection closed"
            self._rejections.log(logging.WARNING, event, peer=peer, why=describe_failure(error), times=times)


def is_certificate_error(error: OSError | ValueError) -> bool:
    """Return whether the handshake failed because the client's certificate was missing or invalid."""
    invalid = isinstance(error, ssl.SSLCertVerificationError)
    return invalid or (isinstance(error, ssl.SSLError) and error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE")


def describe_failure(error: OSError | ValueError) -> str:
    """Describe a handshake failure in terms that help to fix the client's configuration."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client's certificate was rejected: {error.verify_message}"
    if isinstance(error, ssl.SSLEOFError):
        return "the client closed the connection"
    if isinstance(error, ssl.SSLError):
        return _REASONS.get(error.reason or "", error.reason or str(error))
    return str(error)


_REASONS: Final = {
    "HTTP_REQUEST": "the client sent HTTP to a TLS port",
    "HTTPS_PROXY_REQUEST": "the client sent HTTP to a TLS port",
    "WRONG_VERSION_NUMBER": "the client does not use TLS; is it set to PLAINTEXT or SASL_PLAINTEXT?",
    "UNSUPPORTED_PROTOCOL": "the client does not support TLS 1.2 or later",
    "NO_SHARED_CIPHER": "the client and the broker have no cipher suite in common",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the client sent no certificate (ssl.client.auth=required)",
    "TLSV1_ALERT_UNKNOWN_CA": "the client does not trust the broker's certificate",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the client rejected the broker's certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the client rejected the broker's certificate (check its CA and host name)",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the client reports that the broker's certificate has expired",
}

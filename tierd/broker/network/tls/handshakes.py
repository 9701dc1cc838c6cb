"""Non-blocking TLS handshakes, advanced by one step per event loop iteration.

A step that computes a signature can take a millisecond, so a burst of connections must not be handled all at once.
"""

import asyncio
import logging
import socket
import ssl
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tierd.base.log_output import FailureLogThrottle
from tierd.base.session import Principal
from tierd.base.tls_errors import clear_error_queue
from tierd.broker.network.rejections import RejectionLog
from tierd.broker.network.tls.certificates import TlsListenerConfig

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

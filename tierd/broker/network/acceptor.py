"""The listening socket: accepts connections and passes them to the server."""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tierd.base.errors import StartRefused, TierdError
from tierd.broker.network.sasl.authenticator import SaslListenerConfig
from tierd.broker.network.tls import TlsListenerConfig
from tierd.config.location_types import HostPort

log = logging.getLogger(__name__)

_KEEPALIVE = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 15, socket.TCP_KEEPCNT: 4}
"""Seconds and probe count until a dead peer is detected."""
_BACKLOG = 1024
_ACCEPTS_PER_YIELD = 64
_OUT_OF_DESCRIPTORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_LASTING_ERRNOS = (errno.EACCES, errno.EAFNOSUPPORT)
"""Any other failure to listen may pass: an address or its name can appear late at boot, and a port can become free."""


@dataclass(frozen=True, slots=True)
class ListenerSecurity:
    """The name of a listener and its TLS and SASL configuration."""

    name: str
    tls: TlsListenerConfig | None = None
    sasl: SaslListenerConfig | None = None


PLAIN = ListenerSecurity("PLAINTEXT")

AdvertisedAddress = Callable[[str], tuple[str, int]]
"""Returns the advertised host and port for a listener name."""

AcceptCallback = Callable[[socket.socket, str, int, ListenerSecurity], None]
"""Takes an accepted socket, the peer's address and port, and the listener."""


class Acceptor:
    """One listening socket. Event loop thread only."""

    def __init__(self, security: ListenerSecurity, on_accept: AcceptCallback) -> None:
        self.name = security.name
        self._security = security
        self._on_accept = on_accept
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None

    def open(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and return the bound address. Raise TierdError, which is StartRefused for a lasting cause."""
        with _explain_failure(host, port), ExitStack() as on_failure:
            listener = on_failure.enter_context(_bind(host, port))
            _set_client_options(listener)
            listener.setblocking(False)
            listener.listen(_BACKLOG)
            on_failure.pop_all()
        self._listener = listener
        self._loop.add_reader(listener.fileno(), self._accept)
        bound = listener.getsockname()
        return str(bound[0]), int(bound[1])

    def close(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _accept(self) -> None:
        assert self._listener is not None
        for _ in range(_ACCEPTS_PER_YIELD):
            try:
                sock, address = self._listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno not in _OUT_OF_DESCRIPTORS:
                    raise
                self._pause(error)
                return
            self._on_accept(sock, address[0], address[1], self._security)

    def _pause(self, error: OSError) -> None:
        """Stop accepting connections for a second after `accept` failed.

        When file descriptors run out, the socket stays readable, so polling it would spin.
        """
        log.error("cannot accept connections", extra={"why": str(error), "listener": self._security.name})
        assert self._listener is not None
        self._loop.remove_reader(self._listener.fileno())
        self._loop.call_later(1.0, self._resume)

    def _resume(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept)


def resolve_local_address(host: str, port: int) -> str:
    """Return the IP address on which a listener would open, without binding *port*. Raise like `Acceptor.open`."""
    with _explain_failure(host, port), _bind(host, 0) as probe:
        return str(probe.getsockname()[0])


def _bind(host: str, port: int) -> socket.socket:
    family, kind, proto, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with ExitStack() as on_failure:
        bound = on_failure.enter_context(socket.socket(family, kind, proto))
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
        on_failure.pop_all()
    return bound


@contextmanager
def _explain_failure(host: str, port: int) -> Iterator[None]:
    try:
        yield
    except (OSError, UnicodeError) as error:
        problem = f"cannot listen on {HostPort(host, port)}: {error}"
        if isinstance(error, UnicodeError) or error.errno in _LASTING_ERRNOS:
            raise StartRefused(f"{problem}; choose another address") from error
        remedy = "use an address of this machine"
        if error.errno == errno.EADDRINUSE:
            remedy = "stop the process that listens there, which may be another tierd, or choose another port"
        raise TierdError(f"{problem}; if this persists, {remedy}") from error


def _set_client_options(listener: socket.socket) -> None:
    """Enable TCP_NODELAY and keepalive on the listening socket, from which accepted sockets inherit them."""
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE.items():
        listener.setsockopt(socket.IPPROTO_TCP, option, value)

"""The listening socket: accepts connections and passes them to the server."""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.errors import StartRefused
from tierd.broker.network.sasl.listener_config import SaslListenerConfig
from tierd.broker.network.tls.certificates import TlsListenerConfig

log = logging.getLogger(__name__)

_KEEPALIVE = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 15, socket.TCP_KEEPCNT: 4}
"""Seconds and probe count until a dead peer is detected."""
_BACKLOG = 1024
_ACCEPTS_PER_YIELD = 64
_OUT_OF_DESCRIPTORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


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
        """Start listening and return the bound address. Raise StartRefused if it is in use or not local."""
        try:
            family, kind, proto, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            listener = socket.socket(family, kind, proto)
        except OSError as error:
            raise StartRefused(f"cannot listen on {host}:{port}: {error}; check the address of the listener") from error
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            _set_client_options(listener)
            listener.setblocking(False)
            listener.bind(address)
            listener.listen(_BACKLOG)
        except OSError as error:
            listener.close()
            raise StartRefused(f"cannot listen on {host}:{port}: {error}; choose another with --listen") from error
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


def _set_client_options(listener: socket.socket) -> None:
    """Enable TCP_NODELAY and keepalive on the listening socket, from which accepted sockets inherit them."""
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE.items():
        listener.setsockopt(socket.IPPROTO_TCP, option, value)

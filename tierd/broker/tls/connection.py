"""A client connection over TLS."""

from tierd.broker.connection import Connection
from tierd.broker.tls.channel import TlsIncoming, TlsOutgoing, TlsSocket


class TlsConnection(Connection):
    """A client connection whose TLS handshake has completed."""

    __slots__ = ()

    def _sides(self, sock: TlsSocket, max_frame_bytes: int) -> "tuple[TlsIncoming[Connection], TlsOutgoing]":
        return TlsIncoming(sock.tls, max_frame_bytes, self._host.memory_pool, self), TlsOutgoing(sock)

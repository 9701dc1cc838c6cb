"""Manages all client connections: connection limits, request memory, and timeouts for idle or slow clients."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Executor
from dataclasses import replace
from typing import Any, Final, NamedTuple

from tierd.base import fd_limits
from tierd.base.clock import Clock
from tierd.base.session import Principal, Session
from tierd.broker.common.audit_log import Auditor
from tierd.broker.common.counters import Counters
from tierd.broker.network.acceptor import PLAIN, Acceptor, ListenerSecurity
from tierd.broker.network.connection import Connection, FrameHandler, Sock
from tierd.broker.network.receiver import RequestMemoryPool
from tierd.broker.network.rejections import ConnectionsPerIp, RejectionLog
from tierd.broker.network.sasl.authenticator import SaslAuthenticator, SaslListenerConfig
from tierd.broker.network.sender import ReadFailed
from tierd.broker.network.tls import HandshakeRunner, TlsConnection, TlsSocket, describe_failure, is_certificate_error
from tierd.config.listeners import Listener
from tierd.protocol.codes import ApiKey, BadFrame

log = logging.getLogger(__name__)

# --- Logs requests that take unexpectedly long, with the place in the broker where they are waiting.
# The wait may be legitimate (a slow disk, a batch with very many records) and is never cut short, but a hanging client
# should always have an explanation in the log. Fetch, JoinGroup and SyncGroup wait by design and are ignored.
SLOW_REQUEST_S: Final = 10.0
"""Logged after this time, and again whenever the longest wait at the same place has doubled."""
_BLOCKING_APIS: Final = frozenset({int(ApiKey.FETCH), int(ApiKey.JOIN_GROUP), int(ApiKey.SYNC_GROUP)})
_MAX_CHAIN_LENGTH: Final = 8


class PendingRequest(NamedTuple):
    """A request in progress."""

    api_key: int | None
    """None if the client has not authenticated yet."""
    elapsed_s: float
    coroutine: object


class SlowRequestLog:
    """Logs slow requests, and logs them again each time their wait has doubled. Event loop thread only."""

    def __init__(self) -> None:
        self._next_s: dict[tuple[str, str], float] = {}

    def report(self, requests: Iterable[PendingRequest]) -> None:
        """Take all requests in progress, and log one line for each API and place with slow requests."""
        found: dict[tuple[str, str], list[float]] = {}
        for request in requests:
            if request.elapsed_s >= SLOW_REQUEST_S and request.api_key not in _BLOCKING_APIS:
                name = "?" if request.api_key is None else ApiKey(request.api_key).name
                found.setdefault((name, describe_await_chain(request.coroutine)), []).append(request.elapsed_s)
        self._next_s = {kind: self._next_s.get(kind, 0.0) for kind in found}
        for kind, seconds in found.items():
            longest_s = max(seconds)
            if longest_s >= self._next_s[kind]:
                self._next_s[kind] = 2 * longest_s
                fields = {"api": kind[0], "requests": len(seconds), "longest_s": round(longest_s), "at": kind[1]}
                log.warning("requests are slow to complete", extra=fields)


def describe_await_chain(coroutine: object) -> str:
    """Return the names of the coroutines that *coroutine* is awaiting, outermost first and starting with itself."""
    names: list[str] = []
    step: Any = coroutine
    while step is not None and len(names) < _MAX_CHAIN_LENGTH:
        if (code := getattr(step, "cr_code", None)) is not None:
            names.append(code.co_qualname)
        step = getattr(step, "cr_await", None)
    return ", ".join(names)


# --- The listening sockets and the connections.
SWEEP_S = 5.0
CONNECTIONS_PER_YIELD = 500
AUTHENTICATION_TIMEOUT_MS = 30_000
"""On SASL listeners, a connection that has not authenticated within this time is closed."""
STALLED_MS = 10_000
"""While others wait for request memory, a request that arrives below the minimum rate for this long is aborted."""
MIN_RECEIVE_BYTES_S = 16 * 1024
_TRIM_EVERY_S = 1.0


class Server:
    """The network server, which owns the listening sockets and the client connections. Event loop thread only."""

    def __init__(
        self,
        serve: FrameHandler,
        limits: Listener,
        clock: Clock,
        readers: Executor,
        read_failed: Callable[[ReadFailed], None] = lambda _: None,
        counters: Counters | None = None,
    ) -> None:
        """*readers* read cold pages; the caller shuts them down. *read_failed* is called for unreadable local files."""
        self._serve = serve
        self._limits = limits
        self._clock = clock
        self.readers = readers
        self.counters = counters or Counters()
        self.read_failed = read_failed
        self._connections: dict[Connection, None] = {}
        self.memory_pool: RequestMemoryPool[Connection] = RequestMemoryPool(
            limits.max_in_flight_bytes, limits.max_frame_bytes
        )
        self._max_connections = min(limits.max_connections, fd_limits.max_client_sockets() or limits.max_connections)
        self._admission_scheduled = False
        self._trimmed_s = -_TRIM_EVERY_S
        self._closed_listeners: set[str] = set()
        self._acceptors: list[Acceptor] = []
        self._connections_per_ip = ConnectionsPerIp(limits.max_connections_per_ip)
        self._rejections = RejectionLog(clock)
        self._handshakes = HandshakeRunner(self._handshake_failed, self._rejections)
        self.audit: Auditor | None = None
        """Receives rejected client certificates, if auditing is enabled."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._slow_requests = SlowRequestLog()
        self._all_closed: asyncio.Event | None = None
        self.accepted = 0
        self.refused = 0
        self.loop: asyncio.AbstractEventLoop

    @property
    def connections(self) -> int:
        return len(self._connections)

    @property
    def buffered_bytes(self) -> int:
        return self.memory_pool.used_bytes

    def listen(self, host: str, port: int, security: ListenerSecurity = PLAIN) -> tuple[str, int]:
        """Open another listening socket and return its bound address. Raise like `Acceptor.open`."""
        self.loop = asyncio.get_running_loop()
        acceptor = Acceptor(security, self._on_accept)
        bound = acceptor.open(host, port)
        self._acceptors.append(acceptor)
        if self._sweeper is None:
            self._sweeper = self.loop.call_later(SWEEP_S, self._sweep)
            if self._max_connections < self._limits.max_connections:
                log.warning("the open file limit lowers the connection limit", extra={"most": self._max_connections})
        return bound

    def close_listener(self, name: str) -> None:
        """Close a listening socket and its connections, including those that are still in their TLS handshake."""
        self._closed_listeners.add(name)
        for acceptor in [acceptor for acceptor in self._acceptors if acceptor.name == name]:
            self._acceptors.remove(acceptor)
            acceptor.close()
        for connection in list(self._connections):
            if connection.session.listener == name:
                self._close(connection, "its listener was closed")

    async def stop(self, grace_s: float) -> None:
        """Stop accepting connections and requests, wait up to *grace_s* for responses, then close all connections.

        A second call with a shorter grace period ends the wait of the first.
        """
        while self._acceptors:
            self._acceptors.pop().close()
        self._handshakes.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._all_closed = self._all_closed or asyncio.Event()
        for connection in list(self._connections):
            connection.finish()
        if self._connections and grace_s > 0:
            try:
                async with asyncio.timeout(grace_s):
                    await self._all_closed.wait()
            except TimeoutError:
                log.info("closing connections that are still busy", extra={"connections": len(self._connections)})
        for connection in list(self._connections):
            connection.close()

    def disconnect_users(self, users: Collection[str]) -> None:
        """Close the connections of users who were deleted."""
        for connection in list(self._connections) if users else ():
            if connection.by_password and connection.session.principal.name in users:
                self._close(connection, "its user was removed")

    # The ConnectionHost protocol.

    def memory_exhausted(self) -> None:
        """Reclaim the buffers that idle connections keep for their next request."""
        now_s = self.loop.time()
        if now_s - self._trimmed_s >= _TRIM_EVERY_S:
            self._trimmed_s = now_s
            for connection in list(self._connections):
                if self.memory_pool.has_allocation(connection):
                    connection.trim()

    def memory_released(self) -> None:
        """Schedule the admission of waiting connections, at most once per event loop iteration."""
        if self.memory_pool.waiting and not self._admission_scheduled:
            self._admission_scheduled = True
            self.loop.call_soon(self._admit_waiters)

    def bad_request(self, connection: Connection, error: BadFrame) -> None:
        self.counters.bad_requests += 1
        self._rejections.log(logging.WARNING, "bad request, connection closed", peer=connection.peer, why=str(error))

    def closed(self, connection: Connection) -> None:
        self._connections.pop(connection, None)
        self._connections_per_ip.remove(connection.session.host)
        self.memory_pool.release(connection)
        self.memory_released()
        if self._all_closed is not None and not self._connections:
            self._all_closed.set()

    def _admit_waiters(self) -> None:
        self._admission_scheduled = False
        for connection in self.memory_pool.admit_waiters():
            connection.resume_reading()

    def _on_accept(self, sock: socket.socket, host: str, port: int, security: ListenerSecurity) -> None:
        self.accepted += 1
        peer = f"{host}:{port}"
        if (limit := self._limit_reached(host)) is not None:
            self.refused += 1
            self._rejections.log(logging.WARNING, "connection limit reached", peer=peer, limit=limit)
            sock.close()
            return
        sock.setblocking(False)
        session = Session(listener=security.name, host=host, tls=security.tls is not None)
        if security.tls is None:
            self._connect(Connection, sock, peer, session, security.sasl)
            return

        def done(secured: ssl.SSLSocket, principal: Principal) -> None:
            tls_session = session if security.sasl is not None else replace(session, principal=principal)
            self._connect(TlsConnection, TlsSocket(secured), peer, tls_session, security.sasl)
            if security.name in self._closed_listeners:
                self.close_listener(security.name)

        self._handshakes.begin(sock, security.tls, peer, self._clock.monotonic_ms(), done)

    def _limit_reached(self, host: str) -> int | None:
        """Return the limit that rejects a connection from *host*, or count the connection and return None."""
        if len(self._connections) + len(self._handshakes) >= self._max_connections:
            return self._max_connections
        return None if self._connections_per_ip.try_add(host) else self._limits.max_connections_per_ip

    def _connect(
        self, kind: type[Connection], sock: Sock, peer: str, session: Session, sasl: SaslListenerConfig | None
    ) -> None:
        max_bytes = self._limits.max_frame_bytes
        if sasl is None:
            connection = kind(sock, peer, session, self, self._serve, max_bytes)
        else:
            authenticator = SaslAuthenticator(self._serve, sasl, max_bytes)
            connection = kind(sock, peer, session, self, authenticator, min(sasl.settings.max_receive_bytes, max_bytes))
            connection.authenticated = False
        self._connections[connection] = None
        connection.start()

    def _handshake_failed(self, peer: str, error: OSError | ValueError, times: int | None) -> None:
        self.counters.handshakes_failed += 1
        self._connections_per_ip.remove(peer.rpartition(":")[0])
        if self.audit is not None and times is not None and is_certificate_error(error):
            session = Session(host=peer.rpartition(":")[0], tls=True)
            self.audit.authentication_failed(session, None, describe_failure(error), times)

    def _sweep(self) -> None:
        """Close dead, idle and slow connections, and report slow requests."""
        now_ms = self._clock.monotonic_ms()
        self._rejections.log_suppressed()
        self._handshakes.sweep(now_ms)
        self._sweep_batch(iter(list(self._connections)), now_ms, _SweepResult([], {}))

    def _sweep_batch(self, remaining: Iterator[Connection], now_ms: int, result: _SweepResult) -> None:
        """Check the next batch of connections for timeouts. Ten thousand at once would stall the event loop."""
        for number, connection in enumerate(remaining, 1):
            if connection.open:
                self._check_connection(connection, now_ms)
            result.pending.extend(_pending_requests(connection, now_ms))
            if connection.open and (held_bytes := connection.outgoing.held_bytes):
                result.unsent[connection] = held_bytes
            if number == CONNECTIONS_PER_YIELD:
                self._sweeper = self.loop.call_later(0, self._sweep_batch, remaining, now_ms, result)
                return
        self._slow_requests.report(result.pending)
        self._limit_unsent(result.unsent)
        self._sweeper = self.loop.call_later(SWEEP_S, self._sweep)

    def _limit_unsent(self, unsent: dict[Connection, int]) -> None:
        """Limit unsent responses to the size of the request memory pool, closing the largest holders first."""
        over_bytes = sum(unsent.values()) - self.memory_pool.bound_bytes
        for connection in sorted(unsent, key=lambda other: -unsent[other]) if over_bytes > 0 else ():
            if over_bytes > 0 and connection.open:
                self._close(connection, "unread responses use too much memory")
                over_bytes -= unsent[connection]

    def _check_connection(self, connection: Connection, now_ms: int) -> None:
        state = connection.sweep_state
        if state.active_ms is None or connection.transferred_bytes != state.transferred_bytes or connection.waiting:
            state.active_ms, state.transferred_bytes = now_ms, connection.transferred_bytes
        if state.first_seen_ms is None:
            state.first_seen_ms = now_ms
        idle_for_ms = now_ms - state.active_ms
        if connection.has_peer_closed():
            self._close(connection, "the peer has disconnected")
        elif not connection.authenticated and now_ms - state.first_seen_ms > AUTHENTICATION_TIMEOUT_MS:
            self._close(connection, f"not authenticated in {AUTHENTICATION_TIMEOUT_MS // 1000} s")
        elif idle_for_ms > self._limits.idle_ms:
            self._close(connection, "the client did not read its response" if connection.busy else "idle")
        elif connection.busy or connection.incoming.frames.pending_bytes == 0:
            state.window_start_ms = None
            if idle_for_ms > SWEEP_S * 1000:
                connection.trim()
        elif self._is_too_slow(connection, now_ms):
            self._close(connection, "a request arrived too slowly")

    def _is_too_slow(self, connection: Connection, now_ms: int) -> bool:
        """Return whether a partly received request is arriving more slowly than MIN_RECEIVE_BYTES_S.

        The rate is measured over STALLED_MS if the connection holds memory while others wait for some, and otherwise
        over the idle timeout.
        """
        state = connection.sweep_state
        if state.window_start_ms is not None:
            elapsed_ms = now_ms - state.window_start_ms
            contended = self.memory_pool.waiting and self.memory_pool.has_allocation(connection)
            if elapsed_ms < (STALLED_MS if contended else self._limits.idle_ms):
                return False
            window_bytes = connection.incoming.received_bytes - state.window_start_bytes
            held_back = self.memory_pool.is_waiting(connection) and connection.incoming.unread_bytes > 0
            if window_bytes * 1000 < MIN_RECEIVE_BYTES_S * elapsed_ms and not held_back:
                return True
        state.window_start_ms, state.window_start_bytes = now_ms, connection.incoming.received_bytes
        return False

    def _close(self, connection: Connection, reason: str) -> None:
        self._rejections.log(logging.INFO, "connection closed", peer=connection.peer, why=reason)
        connection.close()


class _SweepResult(NamedTuple):
    """The findings of one periodic check of all connections."""

    pending: list[PendingRequest]
    unsent: dict[Connection, int]
    """The bytes of responses that each client has not read yet."""


def _pending_requests(connection: Connection, now_ms: int) -> Iterator[PendingRequest]:
    """Yield the connection's request in progress, if any."""
    state, task = connection.sweep_state, connection.request_task
    if state.request_task is not task:
        state.request_task, state.request_seen_ms = task, now_ms
    if task is not None:
        yield PendingRequest(connection.request_api_key, (now_ms - state.request_seen_ms) / 1000, task.get_coro())

"""A connection to one broker, which opens a socket and logs in whenever it has to.

It replaces the socket before the SASL session ends. Re-authentication would save a TLS handshake, but MSK refuses it if
the principal has changed, as it does with each new session of an IAM role.
"""

import asyncio
import math
import re
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from tierd import __version__
from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.kafka_client.connection_settings import ConnectionSettings, Login, LoginRefused
from tierd.kafka_client.messages import (
    DECODE_ERRORS,
    Api,
    Request,
    Response,
    build_request,
    choose_version,
    decode_response,
    encode_frame,
    read_throttle_ms,
    strip_header,
)
from tierd.kafka_client.source_cluster import (
    AuthenticationFailed,
    LoginUnavailable,
    RequestFailed,
    UnsupportedRequest,
    error_name,
)
from tierd.kafka_client.tokens import TokenUnavailable
from tierd.protocol.codes import ApiKey, BadFrame, ErrorCode
from tierd.protocol.primitives import I32, LENGTH_BYTES


# --- Limits the rate of new connections to each broker.
class ConnectionPacer:
    """Counts the connections of the last second. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: deque[tuple[float, Hashable]] = deque()
        """The time until which each connection counts, and its broker."""

    def try_acquire(self, broker: Hashable, max_per_s: int, now_s: float) -> float:
        """Count a connection and return 0, or return the seconds to wait before the next call."""
        with self._lock:
            while self._recent and self._recent[0][0] <= now_s:
                self._recent.popleft()
            expiries_s = [until_s for until_s, other in self._recent if other == broker and until_s > now_s]
            if len(expiries_s) >= max_per_s:
                return expiries_s[0] - now_s
            self._recent.append((now_s + 1, broker))
            return 0


# --- The connection, which keeps the requests in order.
_CONNECT_TIMEOUT_S: Final = 10.0
_MAX_THROTTLE_MS: Final = 600_000
_SESSION_MARGIN_S: Final = 120.0
"""The broker checks the session when it reads a request, which may wait behind others."""
_CONNECTIONS_PER_S: Final = 50
_IAM_CONNECTIONS_PER_S: Final = 3
"""MSK's smallest brokers accept four."""
_IAM_RETRY_DELAYS_S: Final = (1.0, 1.0)
"""MSK reports too many new connections, including those of other clients, as a failed login."""
_FAILURES: Final = (OSError, ValueError, OverflowError, TierdError)
"""The socket module raises the middle two for an invalid address, which a broker may advertise."""
_TLS_REFUSAL: Final = re.compile(
    r"CERTIFICATE_VERIFY_FAILED|_ALERT_(\w*CERTIFICATE\w*|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR|HANDSHAKE_FAILURE"
    r"|PROTOCOL_VERSION|INSUFFICIENT_SECURITY)"
)
"""OpenSSL's reasons for a handshake that either side has refused. With TLS 1.3, the alert follows the handshake."""

_pacer: Final = ConnectionPacer()
"""Shared by all clients of the process."""


class BrokerConnection:
    """Sends requests in the order of the calls. Methods run on one event loop, and raise RequestFailed.

    A request that fails or is cancelled closes the socket, which fails the others in flight.
    """

    def __init__(self, host: str, port: int, settings: ConnectionSettings, max_in_flight: int = 1) -> None:
        self.cluster_id: str | None = None
        """The caller records here what the current socket has reported. A new socket clears it."""
        self._host, self._port, self._settings = host, port, settings
        self._slots, self._connecting = asyncio.Semaphore(max_in_flight), asyncio.Lock()
        self._socket: BrokerSocket | None = None
        self._connect_failure: RequestFailed | None = None
        self._failed_addresses: set[str] = set()
        """The addresses whose last attempt failed or was cancelled."""
        self._throttled_until_s = 0.0
        self._replace_at_s = math.inf
        self._is_closed = False

    @property
    def _is_iam(self) -> bool:
        return self._settings.login is not None and self._settings.login.is_iam

    @property
    def is_connected(self) -> bool:
        return self._socket is not None and self._socket.failure is None

    @property
    def round_trip_s(self) -> float:
        """The shortest time that a request on the current socket has taken. It is infinite before the first one."""
        return math.inf if self._socket is None else self._socket.round_trip_s

    async def open(self, required: Iterable[Api] = ()) -> None:
        """Connect and log in if necessary. Raises UnsupportedRequest if the broker lacks a *required* API."""
        current = await self._await_socket()
        try:
            for api in required:
                choose_version(api, current.versions)
        except UnsupportedRequest as error:
            raise self._explain(error) from None

    async def call(self, api: Api, **fields: object) -> Any:
        """Send a request with the arguments of `build_request`, and return kio's response."""
        return await self.send(build_request(api, **fields), decode_response)

    async def send[T](
        self, request: Request, decode: Callable[[Response], T], wait_s: float = 0, *, report_loss: bool = False
    ) -> T:
        """The broker may hold the request for *wait_s*.

        With *report_loss*, it fails instead of reconnecting if the socket was lost since the last request.
        """
        async with self._slots:
            current = await self._await_socket(report_loss=report_loss)
            try:
                response = await current.exchange(request, wait_s)
                return self._decode(current, request, response, decode)
            except BaseException as error:
                if current is self._socket and current.failure is not None:
                    self._socket = None  # This request reports the loss.
                if isinstance(error, _FAILURES):
                    raise self._explain(error) from None
                raise

    def change_settings(self, settings: ConnectionSettings) -> None:
        """Replace the socket before the next request, because its user may be about to lose its permissions."""
        self._settings = settings
        self._replace_at_s = 0.0

    def format_error(self, reason: str) -> str:
        return printable(f"broker {self._host}:{self._port}: {reason}", 800)

    def close(self) -> None:
        self._is_closed = True
        self._disconnect()

    def _decode[T](
        self, current: BrokerSocket, request: Request, response: Response, decode: Callable[[Response], T]
    ) -> T:
        try:
            throttle_ms = read_throttle_ms(response)
            result = decode(response)
        except DECODE_ERRORS as error:
            current.close()
            raise RequestFailed(f"invalid response to {request.name}: {error}") from None
        self._settings.has_worked = True
        if throttle_ms > 0:
            throttle_s = min(throttle_ms, _MAX_THROTTLE_MS) / 1000
            self._throttled_until_s = max(self._throttled_until_s, time.monotonic() + throttle_s)
            current.extend_deadline(throttle_s)
        return result

    def _explain(self, error: Exception) -> RequestFailed:
        message = self.format_error(self._settings.explain(error))
        if isinstance(error, AuthenticationFailed) or _is_tls_refusal(error):
            return AuthenticationFailed(message)
        if isinstance(error, TokenUnavailable):
            return LoginUnavailable(message)
        return UnsupportedRequest(message) if isinstance(error, UnsupportedRequest) else RequestFailed(message)

    async def _await_socket(self, *, report_loss: bool = False) -> BrokerSocket:
        """Wait for the throttle time and a valid session. Requests that wait together share one attempt to connect."""
        earlier_failure = self._connect_failure
        async with self._connecting:
            if (delay_s := self._throttled_until_s - time.monotonic()) > 0:
                await asyncio.sleep(delay_s)
            if (current := self._socket) is not None:
                loss = current.failure
                if loss is None and time.monotonic() < self._replace_at_s:
                    return current
                await current.drain()  # A request on the next socket could overtake these.
                self._disconnect()
                if loss is not None and report_loss:
                    raise self._explain(loss)
            if self._connect_failure not in (None, earlier_failure):
                raise self._connect_failure
            try:
                return await self._connect_with_retries()
            except _FAILURES as error:
                self._connect_failure = self._explain(error)
                raise self._connect_failure from None

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    async def _connect_with_retries(self) -> BrokerSocket:
        for delay_s in _IAM_RETRY_DELAYS_S if self._is_iam else ():
            try:
                return await self._connect()
            except LoginRefused:
                await asyncio.sleep(delay_s)
        return await self._connect()

    async def _connect(self) -> BrokerSocket:
        self._require_open()
        current = self._socket = await self._open_socket()
        self.cluster_id = None
        self._replace_at_s = math.inf
        try:
            self._require_open()
            current.versions = await fetch_versions(current)
            if self._settings.login is not None:
                start_s = time.monotonic()
                lifetime_s = await log_in(current, self._settings.login)
                self._replace_at_s = start_s + max(lifetime_s / 2, lifetime_s - _SESSION_MARGIN_S)
        except BaseException:
            self._disconnect()
            raise
        return current

    def _require_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("the client has closed the connection")

    async def _open_socket(self) -> BrokerSocket:
        """Try each address of the host, but first those that have not failed, as a caller may cancel each attempt."""
        addresses, context = await run_in_daemon_thread(self._prepare)
        if self._failed_addresses.issuperset(addresses):
            self._failed_addresses.clear()
        addresses.sort(key=self._failed_addresses.__contains__)
        max_per_s = _IAM_CONNECTIONS_PER_S if self._is_iam else _CONNECTIONS_PER_S
        while delay_s := _pacer.try_acquire((self._host, self._port), max_per_s, time.monotonic()):
            await asyncio.sleep(delay_s)
        for address in addresses[:-1]:
            try:
                return await self._open_address(address, context)
            except ssl.SSLError:
                raise
            except OSError:
                continue
        return await self._open_address(addresses[-1], context)

    def _prepare(self) -> tuple[list[str], ssl.SSLContext | None]:
        """Run the steps that block. Return the host's addresses and the current TLS context."""
        self._settings.prepare()
        addresses = [str(row[4][0]) for row in socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)]
        return addresses, None if self._settings.tls is None else self._settings.tls.current()

    async def _open_address(self, address: str, context: ssl.SSLContext | None) -> BrokerSocket:
        self._failed_addresses.add(address)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                _, opened = await asyncio.get_running_loop().create_connection(
                    lambda: BrokerSocket(self._settings.client_id),
                    address,
                    self._port,
                    ssl=context,
                    server_hostname=self._host.rstrip(".") if context else None,
                )
        except TimeoutError:
            raise TimeoutError("timed out while connecting") from None
        except ConnectionRefusedError:
            raise ConnectionRefusedError("connection refused") from None
        self._failed_addresses.discard(address)
        return opened


def _is_tls_refusal(error: Exception) -> bool:
    return isinstance(error, ssl.SSLError) and _TLS_REFUSAL.search(str(error)) is not None


async def run_in_daemon_thread[T](function: Callable[[], T]) -> T:
    """Unlike `asyncio.to_thread`, a call that hangs delays neither the exit nor the loop's other threads."""
    result: Future[T] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(function())
            except Exception as error:  # noqa: BLE001 - raised in the caller
                result.set_exception(error)

    threading.Thread(target=run, name="kafka-connect", daemon=True).start()
    return await asyncio.wrap_future(result)


# --- The first requests on a socket: ApiVersions, and the SASL login.
_API_VERSIONS: Final = (ApiKey.API_VERSIONS, range(3, 4)), (ApiKey.API_VERSIONS, range(1))
"""Version 3 tells the broker the client's name, and every broker has version 0."""
_SASL_HANDSHAKE: Final = ApiKey.SASL_HANDSHAKE, range(1, 2)
_SASL_AUTHENTICATE: Final = ApiKey.SASL_AUTHENTICATE, range(3)


async def fetch_versions(socket: BrokerSocket) -> dict[int, range]:
    """Return the versions that the broker offers, by API key."""
    failure: Exception = BadFrame(NOT_KAFKA)
    for api in _API_VERSIONS:
        request = build_request(api, client_software_name="tierd", client_software_version=__version__)
        response = await socket.exchange(request)
        with suppress(*DECODE_ERRORS):  # Kafka refuses in the format of version 0, and other servers in none.
            result = decode_response(response)
            if not result.error_code:
                return {row.api_key: range(row.min_version, row.max_version + 1) for row in result.api_keys}
            failure = RequestFailed(f"ApiVersions failed with {error_name(result.error_code)}")
    raise failure


async def log_in(socket: BrokerSocket, login: Login) -> float:
    """Return the lifetime of the session in seconds, which may be infinite. Raises AuthenticationFailed."""
    lifetime_s = 0.0

    async def exchange(message: bytes) -> bytes:
        nonlocal lifetime_s
        result = await _call(socket, _SASL_AUTHENTICATE, auth_bytes=message)
        if result.error_code:
            raise LoginRefused(result.error_message or error_name(result.error_code))
        if hasattr(result, "session_lifetime"):
            lifetime_s = result.session_lifetime.total_seconds()
        return bytes(result.auth_bytes)

    try:
        await _select_mechanism(socket, login.mechanism)
        await login.authenticate(exchange)
    except LoginRefused as refusal:
        name = "IAM" if login.is_iam else login.mechanism
        raise LoginRefused(f"the broker refused the {name} login: {refusal}") from None
    except DECODE_ERRORS as error:
        raise BadFrame(f"invalid response to the login: {error}") from None
    return lifetime_s if lifetime_s > 0 else math.inf


async def _select_mechanism(socket: BrokerSocket, mechanism: str) -> None:
    result = await _call(socket, _SASL_HANDSHAKE, mechanism=mechanism)
    if result.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM:
        offered = ", ".join(result.mechanisms) or "none"
        raise AuthenticationFailed(f"the broker does not accept sasl.mechanism={mechanism}; it offers {offered}")
    if result.error_code:
        raise RequestFailed(f"SaslHandshake failed with {error_name(result.error_code)}; check security.protocol")


async def _call(socket: BrokerSocket, api: Api, **fields: object) -> Any:
    return decode_response(await socket.exchange(build_request(api, **fields)))


# --- One socket to a broker: framing, the order of responses, and their limits in size and time.
# A response is received into a single buffer. The socket's buffer sizes are left to the kernel's autotuning.
_MAX_RESPONSE_BYTES: Final[Mapping[int, int]] = {
    ApiKey.FETCH: 128 << 20,  # above the largest batch that Kafka accepts by default
    ApiKey.API_VERSIONS: 1 << 20,
    ApiKey.SASL_HANDSHAKE: 1 << 20,
    ApiKey.SASL_AUTHENTICATE: 1 << 20,
}
_MAX_QUERY_BYTES: Final = 16 << 20
"""The metadata of about 300,000 partitions."""
_TIMEOUT_S: Final = 30.0
_MIN_BYTES_PER_S: Final = 16 * 1024
"""A response may take longer than the timeout while it arrives at least this fast."""
_CORRELATION_IDS: Final = 1 << 31
_HINT: Final = "check the port and security.protocol"
NOT_KAFKA: Final = f"the response is not in the Kafka protocol; {_HINT}"


class _InFlight(NamedTuple):
    request: Request
    version: int
    correlation_id: int
    timeout_s: float
    result: asyncio.Future[Response | Exception]


class BrokerSocket(asyncio.BufferedProtocol):
    """Event loop thread only. Any failure closes it for good, and fails all requests in flight."""

    def __init__(self, client_id: str) -> None:
        self.versions: Mapping[int, range] = {ApiKey.API_VERSIONS: range(1 << 15)}
        """What the broker offers, by API key. Any version of ApiVersions may be tried."""
        self.failure: Exception | None = None
        """Why it is closed."""
        self.round_trip_s = math.inf
        """The shortest time that a request has taken."""
        self._client_id = client_id
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._in_flight: deque[_InFlight] = deque()
        self._correlation_id = 0
        self._prefix = self._buffer = memoryview(bytearray(LENGTH_BYTES))
        self._filled = 0
        self._first_byte_s = 0.0
        self._deadline_s = 0.0
        """For the oldest request in flight."""
        self._timer: asyncio.TimerHandle | None = None

    async def exchange(self, request: Request, wait_s: float = 0) -> Response:
        """Write *request* before the first suspension, and return its response. The broker may hold it for *wait_s*.

        Raises OSError, BadFrame or UnsupportedRequest. Only the last leaves the socket open.
        """
        if self.failure is not None:
            raise self.failure
        version = choose_version((request.api_key, request.versions), self.versions)
        self._correlation_id = (self._correlation_id + 1) % _CORRELATION_IDS
        self._transport.write(memoryview(encode_frame(request, version, self._correlation_id, self._client_id)))
        sent = _InFlight(request, version, self._correlation_id, _TIMEOUT_S + wait_s, self._loop.create_future())
        self._in_flight.append(sent)
        if len(self._in_flight) == 1:
            self._restart_timer()
        start_s = time.monotonic()
        try:
            result = await sent.result
        except asyncio.CancelledError:
            self.close()  # the next request would wait for this response
            raise
        if isinstance(result, Exception):
            raise result
        self.round_trip_s = min(self.round_trip_s, time.monotonic() - start_s)
        return result

    async def drain(self) -> None:
        """Wait until the requests in flight have a response or have failed."""
        if self._in_flight:
            await asyncio.wait([sent.result for sent in self._in_flight])

    def extend_deadline(self, delay_s: float) -> None:
        """Allow for the time in which the broker throttles the next request in flight."""
        self._deadline_s += delay_s

    def close(self, failure: Exception | None = None) -> None:
        self.failure = self.failure or failure or ConnectionAbortedError("the client has closed the connection")
        self._transport.abort()
        while self._in_flight:
            self._complete_oldest(self.failure)

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._buffer, self._filled = self._prefix, 0
        self.close(exc or ConnectionResetError("the broker closed the connection"))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        self._deadline_s = min(self._deadline_s + nbytes / _MIN_BYTES_PER_S, time.monotonic() + _TIMEOUT_S)
        if self._filled < len(self._buffer):
            return
        full = self._buffer
        self._buffer, self._filled = self._prefix, 0
        if not self._in_flight:
            self.close(BadFrame(NOT_KAFKA))
        elif full is self._prefix:
            self._begin_frame(I32.unpack(full)[0])
        else:
            self._finish_frame(full)

    def _begin_frame(self, size_bytes: int) -> None:
        api_key = self._in_flight[0].request.api_key
        max_bytes = _MAX_RESPONSE_BYTES.get(api_key, _MAX_QUERY_BYTES)
        if 0 < size_bytes <= max_bytes:
            self._buffer = memoryview(bytearray(size_bytes))
            self._first_byte_s = time.monotonic()
        else:
            hint = f"; {_HINT}" if api_key == ApiKey.API_VERSIONS else ""
            self.close(BadFrame(f"a response of {size_bytes} bytes, limit {max_bytes}{hint}"))

    def _finish_frame(self, frame: memoryview) -> None:
        sent = self._in_flight[0]
        try:
            body = strip_header(frame, sent.request.api_key, sent.version, sent.correlation_id)
        except DECODE_ERRORS:
            self.close(BadFrame(NOT_KAFKA))
            return
        transfer_ms = 1000 * (time.monotonic() - self._first_byte_s)
        self._complete_oldest(Response(sent.request.api_key, sent.version, body, transfer_ms))

    def _complete_oldest(self, result: Response | Exception) -> None:
        future = self._in_flight.popleft().result
        if not future.cancelled():
            future.set_result(result)
        self._restart_timer()

    def _restart_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._in_flight:
            timeout_s = self._in_flight[0].timeout_s
            self._deadline_s = time.monotonic() + timeout_s
            self._timer = self._loop.call_later(timeout_s, self._check_deadline)

    def _check_deadline(self) -> None:
        if (left_s := self._deadline_s - time.monotonic()) > 0:
            self._timer = self._loop.call_later(left_s, self._check_deadline)
        else:
            sent = self._in_flight[0]
            self.close(TimeoutError(f"no complete response to {sent.request.name} within {sent.timeout_s:g} s"))

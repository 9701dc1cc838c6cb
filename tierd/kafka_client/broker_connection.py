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
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any, Final

from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.kafka_client.broker_socket import BrokerSocket
from tierd.kafka_client.connection_pacer import ConnectionPacer
from tierd.kafka_client.connection_settings import ConnectionSettings
from tierd.kafka_client.handshake import fetch_versions, log_in
from tierd.kafka_client.messages import (
    DECODE_ERRORS,
    Api,
    Request,
    Response,
    build_request,
    choose_version,
    decode_response,
    read_throttle_ms,
)
from tierd.kafka_client.sasl import LoginRefused
from tierd.kafka_client.source_cluster import AuthenticationFailed, LoginUnavailable, RequestFailed, UnsupportedRequest
from tierd.kafka_client.token_cache import TokenUnavailable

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

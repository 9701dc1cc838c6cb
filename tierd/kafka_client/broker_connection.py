"""A connection to one broker: kafka-python's version negotiation, SASL and re-authentication over an asyncio transport.

kafka-python's own transport needs a thread, reads 4 KiB per call and copies a response five times. Here a response is
received into one buffer, and the caller decodes it. Only this module uses kafka-python's undocumented interfaces: those
between `KafkaConnection` and its transport, event loop and parser. pyproject.toml pins the version for that reason.
"""

import asyncio
import logging
import math
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, NamedTuple, TypeVar

import kafka.errors
from kafka.net.connection import KafkaConnection
from kafka.protocol.parser import KafkaProtocol

from tierd.base.errors import TierdError
from tierd.kafka_client.connection_settings import ConnectionSettings
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, UnsupportedRequest
from tierd.remote.status.failures import printable
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import BadFrame, FrameTooLarge
from tierd.wire.header import LENGTH_BYTES
from tierd.wire.primitives import I32, skip_tags

T = TypeVar("T")

_MAX_FETCH_BYTES: Final = 128 << 20
"""Above the largest request, and so the largest batch, that Kafka accepts by default."""
_MAX_QUERY_BYTES: Final = 16 << 20
"""The metadata of about 300,000 partitions."""
_MAX_HANDSHAKE_BYTES: Final = 1 << 20
_CONNECT_TIMEOUT_S: Final = 10.0
_TIMEOUT_S: Final = 30.0
_MIN_BYTES_PER_S: Final = 16 * 1024
"""A response may take longer than the timeout while it arrives at least this fast."""
_MAX_THROTTLE_MS: Final = 600_000
_CONTINUATION_BITS: Final = bytes(byte >> 7 for byte in range(256))
_ENDLESS_VARINT: Final = b"\1" * 256
"""kafka-python decodes a varint of any length, in quadratic time."""
_NO_TIMEOUT_MS: Final = 86_400_000
_HANDSHAKE_APIS: Final = (ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
_REJECTIONS: Final = (
    ssl.SSLCertVerificationError,
    kafka.errors.SaslAuthenticationFailedError,
    kafka.errors.UnsupportedSaslMechanismError,
)

logging.getLogger("kafka").setLevel(logging.CRITICAL)  # it logs SASL requests, and errors that the caller reports


class Response(NamedTuple):
    version: int
    body: memoryview


class BrokerConnection:
    """Connects whenever it has to. A request that fails closes the socket, which fails the others in flight."""

    def __init__(self, host: str, port: int, settings: ConnectionSettings, max_in_flight: int = 1) -> None:
        self._host, self._port, self._settings = host, port, settings
        self._slots, self._connecting = asyncio.Semaphore(max_in_flight), asyncio.Lock()
        self._stream: _Stream | None = None
        self._connect_error: Exception | None = None
        self._throttled_until_s = 0.0
        self._is_closed = False

    async def send(self, request: Any, decode: Callable[[Response], T], wait_s: float = 0) -> T:
        """Send a kafka-python request. Raises RequestFailed.

        The response must begin with the throttle time, except that of Produce, which must end with it. The broker may
        hold the request for *wait_s*.
        """
        async with self._slots:
            stream = None
            try:
                stream = await self._await_stream()
                response: Response = await stream.exchange(request, _TIMEOUT_S + wait_s)
            except BaseException as error:
                if stream is not None:
                    stream.abort()
                if not isinstance(error, Exception):
                    raise
                raise self._explain(error) from None
            try:
                position = -I32.size if request.API_KEY == ApiKey.PRODUCE else 0
                throttle_s = min(I32.unpack_from(response.body, position)[0], _MAX_THROTTLE_MS) / 1000
                self._throttled_until_s = max(self._throttled_until_s, time.monotonic() + throttle_s)
                stream.deadline_s = self._throttled_until_s + _TIMEOUT_S  # for the next request in flight
                return decode(response)
            except (BadFrame, struct.error, IndexError, TypeError, ValueError) as error:
                stream.abort()
                raise RequestFailed(self.format_error(f"invalid response to {request.name}: {error}")) from None

    async def _await_stream(self) -> "_Stream":
        """Wait for the throttle time and a connection. Requests that wait together share one attempt to connect."""
        earlier_error = self._connect_error
        async with self._connecting:
            if (delay_s := self._throttled_until_s - time.monotonic()) > 0:
                await asyncio.sleep(delay_s)
            if self._stream is not None and self._stream.kafka.connected:
                return self._stream
            if self._connect_error not in (None, earlier_error):
                raise self._connect_error
            try:
                return await self._connect()
            except BaseException as error:
                self._disconnect()
                self._connect_error = error if isinstance(error, Exception) else None
                raise

    def _explain(self, error: Exception) -> RequestFailed:
        if isinstance(error, OSError | UnicodeError | TierdError | kafka.errors.KafkaError):
            reason = self._settings.explain(error)
        else:  # kafka-python raises many kinds, such as KeyError for a SCRAM message without a nonce
            reason = f"invalid response ({type(error).__name__}: {self._settings.redact(str(error))})"
        if isinstance(error, kafka.errors.IncompatibleBrokerVersion):
            return UnsupportedRequest(self.format_error(reason))
        return (AuthenticationFailed if isinstance(error, _REJECTIONS) else RequestFailed)(self.format_error(reason))

    def format_error(self, reason: str) -> str:
        return printable(f"broker {self._host}:{self._port}: {reason}", 800)

    def close(self) -> None:
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.abort(ConnectionAbortedError("the client has closed the connection"))
            self._stream = None

    async def _connect(self) -> "_Stream":
        self._require_open()
        await run_in_daemon_thread(self._settings.prepare)
        *others, last = await run_in_daemon_thread(
            lambda: socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
        )
        for address in others:
            try:
                stream = await self._open_stream(str(address[4][0]))
                break
            except ssl.SSLError:
                raise
            except OSError:
                continue
        else:
            stream = await self._open_stream(str(last[4][0]))
        self._stream = stream
        self._require_open()
        await _drive(stream.kafka.initialize())
        await _wait(stream.kafka.init_future)
        stream.kafka.unpause("throttle")  # If ApiVersions was throttled, the broker delays the next request itself.
        return stream

    def _require_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("the client has closed the connection")

    async def _open_stream(self, address: str) -> "_Stream":
        context = self._settings.options.get("ssl_context")
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                _, stream = await asyncio.get_running_loop().create_connection(
                    lambda: _Stream(self._host, self._settings),
                    address,
                    self._port,
                    ssl=context,
                    server_hostname=self._host.rstrip(".") if context else None,
                )
        except TimeoutError:
            raise TimeoutError("timed out while connecting") from None
        except ConnectionRefusedError:
            raise ConnectionRefusedError("connection refused") from None
        return stream


class _Stream(asyncio.BufferedProtocol):
    """One socket. To kafka-python's connection it is both the transport and the event loop."""

    def __init__(self, host: str, settings: ConnectionSettings) -> None:
        self.host = host
        self.kafka: Any = KafkaConnection(self, max_in_flight_requests_per_connection=math.inf, **settings.options)
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None
        self._prefix = self._buffer = memoryview(bytearray(LENGTH_BYTES))
        self._filled = 0
        self._max_bytes = _MAX_HANDSHAKE_BYTES
        self.deadline_s = 0.0
        self._tasks: set[asyncio.Task[None]] = set()

    async def exchange(self, request: Any, timeout_s: float) -> Any:
        self._max_bytes = _MAX_FETCH_BYTES if request.API_KEY == ApiKey.FETCH else _MAX_QUERY_BYTES
        self.deadline_s = time.monotonic() + timeout_s
        pending = self.kafka.send_request(request, _NO_TIMEOUT_MS)
        timer: asyncio.TimerHandle

        def check_progress() -> None:
            nonlocal timer
            if (left_s := self.deadline_s - time.monotonic()) > 0:
                timer = self._loop.call_later(left_s, check_progress)
            else:
                self.abort(TimeoutError(f"no complete response to {request.name} within {timeout_s:g} s"))

        timer = self._loop.call_later(timeout_s, check_progress)
        try:
            return await _wait(pending)
        finally:
            timer.cancel()

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.kafka.connection_made(self)
        self.kafka.parser = _FrameParser(client_id=self.kafka.config["client_id"])

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        self.deadline_s = min(self.deadline_s + nbytes / _MIN_BYTES_PER_S, time.monotonic() + _TIMEOUT_S)
        if self._filled < len(self._buffer):
            return
        full, self._buffer, self._filled = self._buffer, self._prefix, 0
        try:
            if full is not self._prefix:
                self.kafka.data_received(full)
                return
            (size,) = I32.unpack(full)
            if not 0 < size <= self._max_bytes:
                raise FrameTooLarge(size, self._max_bytes)
            self._buffer = memoryview(bytearray(size))
        except FrameTooLarge as error:
            hint = "" if self.kafka.connected else "; check the port and security.protocol"
            self.abort(BadFrame(f"a response of {error.size_bytes} bytes, limit {error.limit_bytes}{hint}"))
        except Exception:  # noqa: BLE001 - kafka-python raises many kinds for bytes that it cannot decode
            self.abort(BadFrame("the response is not in the Kafka protocol; check the port and security.protocol"))

    def connection_lost(self, exc: Exception | None) -> None:
        self.abort(exc or ConnectionResetError("the broker closed the connection"))

    # Called by kafka-python.

    def write(self, data: bytes) -> None:
        self._transport.write(data)

    def abort(self, error: BaseException | None = None) -> None:
        self._transport.abort()
        self.kafka.connection_lost(error)

    close = abort

    def get_protocol(self) -> Any:
        return self.kafka

    def getPeer(self) -> tuple[str, int]:
        return self.host, 0

    def resume_reading(self) -> None: ...

    def call_at(self, when_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return self._loop.call_later(when_s - time.monotonic(), callback)

    def call_later(
        self, delay_s: float, reauthenticate: Callable[[], Coroutine[Any, Any, None]]
    ) -> asyncio.TimerHandle:
        def start() -> None:
            task = self._loop.create_task(_drive(reauthenticate()))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        return self._loop.call_later(delay_s, start)

    def cancel(self, timer: asyncio.TimerHandle) -> None:
        timer.cancel()


class _FrameParser(KafkaProtocol):  # type: ignore[misc]
    def receive_bytes(self, frame: memoryview) -> Any:
        """Take one frame without its length. Only the responses to kafka-python's own requests are decoded."""
        api_key = self.in_flight_requests[0].request_api_key
        if api_key != ApiKey.FETCH and _ENDLESS_VARINT in bytes(frame).translate(_CONTINUATION_BITS):
            raise BadFrame("a varint is too long")
        if api_key in _HANDSHAKE_APIS:
            return super().receive_bytes(I32.pack(len(frame)) + frame)
        header = self.in_flight_requests.popleft()
        version, position = header.request_api_version, I32.size
        if header.get_response_class().flexible_version_q(version):
            position = skip_tags(frame, position)
        return [(I32.unpack_from(frame)[0], Response(version, frame[position:]))]


async def _wait(pending: Any) -> Any:
    """Return the result of a kafka-python future, or raise its exception."""
    await _wait_until_done(pending)
    if pending.exception is not None:
        raise pending.exception
    return pending.value


async def _wait_until_done(pending: Any) -> None:
    done = asyncio.Event()
    pending.add_both(lambda _: done.set())
    await done.wait()


async def _drive(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a kafka-python coroutine, which yields that library's futures."""
    try:
        while True:
            await _wait_until_done(coroutine.send(None))
    except StopIteration:
        pass
    finally:
        coroutine.close()


async def run_in_daemon_thread(function: Callable[[], T]) -> T:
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

"""One socket to a broker: framing, the order of responses, and their limits in size and time.

A response is received into a single buffer. The socket's buffer sizes are left to the kernel's autotuning.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple, cast

from tierd.kafka_client.messages import DECODE_ERRORS, Request, Response, choose_version, encode_frame, strip_header
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import BadFrame
from tierd.wire.header import LENGTH_BYTES
from tierd.wire.primitives import I32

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

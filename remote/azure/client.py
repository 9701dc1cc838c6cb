"""Sends single requests to the REST API of the blob service. Thread-safe.

The SDK's own operations are not used: they hold a whole upload or download in memory, split and decompress downloads,
retry, and put URLs into exceptions. No exception of the HTTP library is chained, because it may quote a SAS token.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from email.utils import formatdate
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

import requests
import urllib3
from requests.adapters import HTTPAdapter

from tierd.base.clock import Clock, format_utc
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.config.urls import ALTERED_BLOB_NAME
from tierd.remote.azure.credentials import Account
from tierd.remote.azure.error_mapping import UnexplainedRefusal, describe_safely, map_error, redact
from tierd.remote.azure.responses import API_VERSION
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused, RequestTimedOut
from tierd.remote.http.connections import WatchdogMixin
from tierd.remote.http.endpoint_notice import EndpointNotice
from tierd.remote.http.local_endpoint import is_on_this_host
from tierd.remote.http.request_body import S3Body, body_size
from tierd.remote.http.response_body import stream_body
from tierd.remote.http.server_clock import ServerClock
from tierd.remote.http.watchdog import Watchdog, extend_deadline
from tierd.remote.transfer.adaptive_limit import MAX_CONCURRENCY
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.metering import UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits

_MAX_DOCUMENT_BYTES = 16 * 1024 * 1024
"""A page of a listing has about 1 MiB."""
_TIMEOUTS = (requests.Timeout, urllib3.exceptions.ReadTimeoutError, TimeoutError)


def _redact_record(record: logging.LogRecord) -> bool:
    record.msg, record.args = redact(record.getMessage()), None
    return True


for _name in ("urllib3.connection", "urllib3.connectionpool"):  # they log URLs
    logging.getLogger(_name).addFilter(_redact_record)


class _HttpConnection(WatchdogMixin, urllib3.connection.HTTPConnection):
    pass


class _HttpsConnection(WatchdogMixin, urllib3.connection.HTTPSConnection):
    pass


class _WatchedAdapter(HTTPAdapter):
    def get_connection_with_tls_context(self, *args: Any, **kwargs: Any) -> Any:
        pool: Any = super().get_connection_with_tls_context(*args, **kwargs)
        pool.ConnectionCls = _HttpsConnection if pool.scheme == "https" else _HttpConnection
        return pool


class BlobClient:
    """Each request is rate-limited, metered and watched, and raises only tierd's errors."""

    def __init__(
        self,
        account: Account,
        timeout_ms: int,
        clock: Clock,
        meter: UsageMeter,
        limits: RateLimits,
        limiter: ConcurrencyLimiter,
    ) -> None:
        self.server_clock = ServerClock(clock, is_on_this_host=is_on_this_host(account.url))
        self._account, self._clock = account, clock
        self._meter, self._limits, self._limiter = meter, limits, limiter
        self._watchdog = Watchdog(clock, timeout_ms)
        limits.told.append(extend_deadline)
        self._notice = EndpointNotice(account.url)
        self._adapter = _WatchedAdapter(pool_maxsize=2 * MAX_CONCURRENCY)
        with requests.Session() as session:  # reads the proxy variables and REQUESTS_CA_BUNDLE
            options = session.merge_environment_settings(account.url, {}, True, True, None)
        self._send: Callable[[requests.PreparedRequest], requests.Response] = partial(
            self._adapter.send, timeout=timeout_ms / 1000, **options
        )

    @contextmanager
    def request(
        self,
        operation: str,
        key: str,
        method: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str],
        body: S3Body | bytearray | None = None,
    ) -> Iterator[requests.Response]:
        """Send a request for *path* below the account, and yield its successful response with the body unread.

        *operation* and *key* label it for the meter and in errors.
        """
        if ALTERED_BLOB_NAME.search(path):
            raise RequestRefused(key, "InvalidBlobName", "it has a backslash, or a name that ends with a period")
        self._limits.request()
        if isinstance(body, bytearray):
            self._limits.upload(len(body))
        with _mapping_errors(key):
            prepared, sent_bytes = self._prepare(method, path, query, headers, body), body_size(body)
        self._meter.sent(operation, key, sent_bytes)
        self._notice.start()
        sent_ms = self._clock.monotonic_ms()
        try:
            with self._watchdog.request(sent_bytes), _mapping_errors(key):
                response = self._send(prepared)
        finally:
            self._meter.finished(operation, duration_ms := self._clock.monotonic_ms() - sent_ms)
        with response:
            self._notice.cancel()
            self.server_clock.saw(response.headers.get("Date"))
            if response.status_code >= 300:
                raise self._explain(key, response, is_for_blob="restype" not in query)
            if "x-ms-request-id" not in response.headers:
                raise RemoteUnavailable(f"{key}: the response is not Azure's; check the account URL and any proxy")
            if sent_bytes:
                self._limiter.record_bytes(sent_bytes)
            elif operation == "GetBlob":
                self._limiter.record_latency(duration_ms)
            yield response

    def read_document(self, key: str, response: requests.Response) -> bytes:
        """Read a body that is not a blob. Only a connection whose body has been read can be reused."""
        with self._watchdog.reading(0):
            document = _read(key, response, _MAX_DOCUMENT_BYTES)
        if len(document) == _MAX_DOCUMENT_BYTES:
            raise RemoteUnavailable(f"{key}: the response is too large; check the account URL and any proxy")
        return document

    def stream_blob(self, key: str, response: requests.Response, length: int) -> Iterator[bytes]:
        self._meter.received("GetBlob", key, length)
        return stream_body(key, partial(_read, key, response), length, self._limits, self._watchdog, self._limiter)

    def close(self) -> None:
        self._watchdog.close()
        self._notice.cancel()
        self._adapter.close()

    def _explain(self, key: str, response: requests.Response, *, is_for_blob: bool) -> TierdError:
        code, expiry_ms = response.headers.get("x-ms-error-code", ""), self._account.expiry_ms
        error = map_error(key, response.status_code, code, self.read_document(key, response))
        if isinstance(error, AccessRefused) and expiry_ms and expiry_ms <= (self.server_clock.now_ms() or 0):
            expired = f"the SAS token expired at {format_utc(expiry_ms)}"
            return AccessRefused(f"{key}: {expired}: put a new one in {self._account.source}, and restart tierd")
        if isinstance(error, NotFound) and not is_for_blob:
            return UnexplainedRefusal(f"{key}: {self._account.url} is not an account URL: remove the container from it")
        return error

    def _prepare(
        self, method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], body: Any
    ) -> requests.PreparedRequest:
        url = f"{self._account.url}/{quote(path)}?{urlencode(query, quote_via=quote)}".removesuffix("?")
        fields = {**headers, "x-ms-version": API_VERSION, "x-ms-date": formatdate(usegmt=True)}
        if body is not None:
            fields["Content-Length"] = str(body_size(body))
        prepared = requests.Request(method, *self._account.authorize(method, url, fields)).prepare()
        prepared.body = body
        return prepared


def _read(key: str, response: requests.Response, size_bytes: int) -> bytes:
    """Return the bytes as they are stored, whatever the blob's Content-Encoding."""
    with _mapping_errors(key):
        piece: bytes = response.raw.read(size_bytes, decode_content=False)
    return piece


@contextmanager
def _mapping_errors(key: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, urllib3.exceptions.HTTPError) as error:
        error_class = RequestTimedOut if isinstance(error, _TIMEOUTS) else RemoteUnavailable
        wrapped = error.args[0] if error.args else None
        cause = wrapped.reason if isinstance(wrapped, urllib3.exceptions.MaxRetryError) else error
        raise error_class(f"{key}: the request to the bucket failed: {describe_safely(cause)}") from None

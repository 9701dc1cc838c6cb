"""Sends single requests to the REST API of the blob service. Thread-safe.

The SDK's own operations are not used: they hold a whole upload or download in memory, split and decompress downloads,
retry, and put URLs into exceptions. No exception of the HTTP library is chained, because it may quote a SAS token.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import formatdate
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

import requests
import urllib3
from requests.adapters import HTTPAdapter

from tierd.base.clock import Clock, format_utc
from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.config.bucket import CONNECTION_STRING, SAS_TOKEN, AccountUrl, read_account_url, read_variable
from tierd.config.urls import ALTERED_BLOB_NAME
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused, RequestTimedOut
from tierd.remote.stores.azure.responses import API_VERSION, UnexplainedRefusal, describe_safely, map_error, redact
from tierd.remote.stores.http.retry import CredentialsUnavailable, EndpointNotice, ServerClock, is_on_this_host
from tierd.remote.stores.http.watchdog import S3Body, Watchdog, WatchdogMixin, body_size, extend_deadline, stream_body
from tierd.remote.transfer.concurrency import MAX_CONCURRENCY, ConcurrencyLimiter
from tierd.remote.wrappers.metering import UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits

log = logging.getLogger(__name__)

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
        limits.wait_listeners.append(extend_deadline)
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


# --- Finds the storage account and the credentials for it. Azure's SDK parses connection strings and signs requests.
_SCOPE = "https://storage.azure.com/.default"
_RENEWAL_INTERVAL_S = 30
_EXPIRY_MARGIN_S = 30

logging.getLogger("azure.identity").setLevel(logging.ERROR)  # it logs each failure that it also raises


@dataclass(frozen=True, slots=True)
class Account:
    url: str
    source: str
    """Where the credentials are from: the name of a variable, or a description."""
    sas_query: str = field(default="", repr=False)
    policy: Any = field(default=None, repr=False)
    """The SDK's pipeline policy that adds the Authorization header, unless there is a SAS token."""

    @property
    def expiry_ms(self) -> int | None:
        """The time at which the SAS token expires. None if there is no token, or a stored access policy has it."""
        try:
            expiry = datetime.fromisoformat(dict(parse_qsl(self.sas_query)).get("se", ""))
        except ValueError:
            return None
        return int(expiry.replace(tzinfo=expiry.tzinfo or UTC).timestamp() * 1000)

    def authorize(self, method: str, url: str, headers: dict[str, str]) -> tuple[str, Mapping[str, str]]:
        """Return the URL and the headers with credentials. Raise CredentialsUnavailable."""
        if self.policy is None:
            return f"{url}{'&' if '?' in url else '?'}{self.sas_query}", headers
        from azure.core.pipeline import PipelineContext, PipelineRequest
        from azure.core.pipeline.transport import HttpRequest

        request = HttpRequest(method, url, headers)
        self.policy.on_request(PipelineRequest(request, PipelineContext(None)))
        return url, request.headers


def find_account(configured_url: str | None, environ: Mapping[str, str], timeout_ms: int) -> Account:
    """Select the credentials without sending a request. Raise UsageError, or ImportError without the SDK."""
    if text := read_variable(environ, CONNECTION_STRING):
        account = _parse_connection_string(text)
        if configured_url not in (None, account.url):
            raise UsageError(
                f"remote.azure.account.url is {configured_url}, but {CONNECTION_STRING} is for {account.url}: unset one"
            )
        return account
    try:
        url = configured_url or read_account_url(environ)
    except ValueError as error:
        raise UsageError(f"invalid AZURE_STORAGE_SERVICE_ENDPOINT or AZURE_STORAGE_ACCOUNT: {error}") from None
    if url is None:
        raise UsageError(f"az:// needs a storage account: set remote.azure.account.url or {CONNECTION_STRING}")
    if token := read_variable(environ, SAS_TOKEN):
        return Account(url, SAS_TOKEN, _parse_sas_token(token, SAS_TOKEN))
    if not url.startswith("https:"):
        raise UsageError(f"cannot send an access token to {url} without TLS: use https, or set {SAS_TOKEN}")
    from azure.core.pipeline.policies import BearerTokenCredentialPolicy

    chain: Any = _Chain(timeout_ms)  # the policy only calls `get_token_info`
    return Account(url, "Azure's default credential chain", "", BearerTokenCredentialPolicy(chain, _SCOPE))


def _parse_connection_string(text: str) -> Account:
    from azure.core.exceptions import AzureError
    from azure.storage.blob import BlobServiceClient

    try:
        with BlobServiceClient.from_connection_string(text) as client:
            url, _, query = client.url.partition("?")
            token = "" if client.credential else _parse_sas_token(query, CONNECTION_STRING)
            account = Account(_read_endpoint(url), CONNECTION_STRING, token, client.credential)
        account.authorize("GET", account.url, {})  # fails if the key is not base64
    except AzureError, ValueError:  # their messages can quote the string
        raise UsageError(f"{CONNECTION_STRING} is malformed: copy it again, and quote it in a shell") from None
    return account


def _read_endpoint(url: str) -> str:
    try:
        return AccountUrl().read(url)
    except ValueError as error:
        raise UsageError(f"invalid BlobEndpoint in {CONNECTION_STRING}: {error}") from None


def _parse_sas_token(text: str, variable: str) -> str:
    """Return a query string in which `api-version` overrides the token's own version.

    *text* is a token or a URL with one. A plus sign is literal.
    """
    fields = dict(parse_qsl(text.rpartition("?")[2].replace("+", "%2B"))) | {"api-version": API_VERSION}
    if "sig" not in fields or not all(map(str.isalnum, fields.keys() - {"api-version"})):
        raise UsageError(f"{variable} has no usable key or SAS token: copy it again, and quote it in a shell")
    return "&".join(f"{name}={quote(value, safe='')}" for name, value in fields.items())


class _Chain:
    """Azure's default credential chain with a deadline. Concurrent callers share one request for a token.

    The SDK's policy calls it from the token's `refresh_on`, hours before a managed identity's token expires. The token
    is then renewed in the background, so that an outage of its issuer neither delays nor fails a request.
    """

    def __init__(self, timeout_ms: int) -> None:
        from azure.identity import DefaultAzureCredential

        self._create = DefaultAzureCredential
        self._credential: Any = None
        self._timeout_s = timeout_ms / 1000
        self._lock = threading.Lock()
        self._pending: Future[Any] | None = None
        self._token: Any = None
        self._requested_s = 0.0

    def get_token_info(self, *scopes: str, options: Any = None) -> Any:
        with self._lock:
            token, now_s = self._token, time.time()
            is_usable = token is not None and now_s < token.expires_on - _EXPIRY_MARGIN_S
            is_due = not is_usable or abs(now_s - self._requested_s) >= _RENEWAL_INTERVAL_S
            if (future := self._pending) is None or (future.done() and is_due):
                future = self._pending = Future()
                self._requested_s = now_s
                threading.Thread(target=self._request, args=(future,), name="azure-token", daemon=True).start()
        if is_usable:
            return token
        if wait([future], self._timeout_s).done and future.exception() is None:
            return future.result()
        cause = describe_safely(future.exception()) if future.done() else f"no response within {self._timeout_s:g} s"
        raise CredentialsUnavailable(
            f"cannot get an access token for Azure: set {SAS_TOKEN} or {CONNECTION_STRING}, or correct this: {cause}"
        )

    def _request(self, future: Future[Any]) -> None:
        try:
            if self._credential is None:
                self._credential = self._create(connection_timeout=self._timeout_s, read_timeout=self._timeout_s)
            self._token = self._credential.get_token_info(_SCOPE)
            future.set_result(self._token)
        except Exception as error:  # noqa: BLE001 (the callers raise it)
            if self._token is not None:
                log.warning("cannot renew the access token for Azure: %s", describe_safely(error))
            future.set_exception(error)

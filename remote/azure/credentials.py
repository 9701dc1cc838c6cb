"""Finds the storage account and the credentials for it. Azure's SDK parses connection strings and signs requests."""

import logging
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qsl, quote

from tierd.base.errors import UsageError
from tierd.config.azure import CONNECTION_STRING, SAS_TOKEN, AccountUrl, read_account_url, read_variable
from tierd.remote.azure.error_mapping import describe_safely
from tierd.remote.azure.responses import API_VERSION
from tierd.remote.http.retry import CredentialsUnavailable

_SCOPE = "https://storage.azure.com/.default"
_RENEWAL_INTERVAL_S = 30
_EXPIRY_MARGIN_S = 30

log = logging.getLogger(__name__)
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

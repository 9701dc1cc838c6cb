"""Maps botocore's exceptions to tierd's error classes. Each message has the server's error code and message.

Callers take NotFound and RequestRefused as facts about an object or a feature, and may skip records because of them.
An error that can come from a proxy, or that concerns the whole bucket, therefore becomes RemoteUnavailable.
"""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import botocore.exceptions as boto
import urllib3.exceptions
from botocore.awsrequest import AWSHTTPConnection, AWSHTTPConnectionPool, AWSHTTPSConnection, AWSHTTPSConnectionPool

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.text import printable
from tierd.remote.errors import (
    AccessRefused,
    BucketFull,
    BucketMissing,
    NotFound,
    ObjectArchived,
    PreconditionFailed,
    RequestRefused,
    RequestTimedOut,
    Throttled,
    TransferCorrupted,
)
from tierd.remote.features.versioning import advise_on_frozen
from tierd.remote.object_keys import LIMIT_EXPLANATION, is_limit_error
from tierd.remote.stores.http.watchdog import WatchdogMixin

BODY_READ_ERRORS = (boto.BotoCoreError, boto.ClientError, urllib3.exceptions.HTTPError, OSError)
"""The exceptions that reading a response body can raise."""

NOT_CONFIGURED = frozenset(
    {"NoSuchLifecycleConfiguration", "NoSuchObjectLockConfiguration", "ObjectLockConfigurationNotFoundError"}
)
"""Codes of the 404 responses that mean that the bucket has no such configuration."""
NOT_FOUND = frozenset({"NoSuchKey", "NoSuchUpload", "NoSuchVersion"})

_NO_ACCESS = frozenset(
    {
        "AccessDenied",
        "ExpiredToken",
        "InvalidAccessKeyId",
        "InvalidToken",
        "RequestTimeTooSkewed",
        "SignatureDoesNotMatch",
        "TokenRefreshRequired",
    }
)
_BARE_400 = "400"
"""The response to a failed HEAD has no body with an error code. S3 sends a bare 400 for expired credentials."""
_THROTTLED = frozenset({"SlowDown", "ServiceUnavailable", "Throttling", "ThrottlingException", "TooManyRequests"})
_CORRUPTED = frozenset(
    {"BadDigest", "IncompleteBody", "InvalidDigest", "XAmzContentChecksumMismatch", "XAmzContentSHA256Mismatch"}
)
_TRANSIENT = frozenset(
    {"RequestTimeout", "ConditionalRequestConflict", "ConcurrentModification", "OperationAborted", "InternalError"}
)
_TRANSIENT_STATUSES = frozenset({408, 421, 425, 499})
"""Transient client errors of HTTP itself, which proxies send."""
_CONFLICT = 409
_LASTING_CONFLICTS = frozenset(
    {"ExistingObjectIsDirectory", "ExistingObjectIsFile", "RestoreAlreadyInProgress", "XMinioObjectExistsAsDirectory"}
)
"""Any other conflict may be with a concurrent request, and is retried."""
_BUCKET_WIDE = frozenset(
    {
        "AuthorizationHeaderMalformed",
        "IllegalLocationConstraintException",
        "IncorrectEndpoint",
        "InvalidAccessPoint",
        "InvalidAccessPointAliasError",
        "InvalidBucketName",
        "InvalidBucketState",
        "InvalidRegion",
        "InvalidRegionName",
    }
)
_CONNECTION_STATUSES = frozenset({*range(300, 400), 402, 407})
"""Redirects that botocore could not follow, an unpaid account, and a proxy's demand for credentials."""
_UNSUPPORTED_STATUSES = (405, 501)
_INVALID_RANGE = 416
_OBJECT_CODES = frozenset({"InvalidRange", "InvalidObjectName", "XMinioInvalidObjectName", "XMinioObjectTampered"})
_FULL = frozenset({"XMinioStorageFull", "InsufficientCapacity", "InsufficientStorage"})
_B2_FULL = "storage cap exceeded"
"""Backblaze B2 reports it in the message of an AccessDenied."""
_TIMEOUTS = (boto.ConnectTimeoutError, boto.ReadTimeoutError, urllib3.exceptions.ReadTimeoutError, TimeoutError)
_NO_CREDENTIALS = (
    boto.PartialCredentialsError,
    boto.CredentialRetrievalError,
    boto.NoAuthTokenError,
    boto.TokenRetrievalError,
    boto.UnauthorizedSSOTokenError,
)


class UnexplainedRefusal(RemoteUnavailable):
    """A request was rejected, but nothing shows that its object is the cause. An optional header may be."""

    def __init__(self, key: str, code: str, message: str) -> None:
        super().__init__(f"{key}: {code}: {message}; check the bucket name, the endpoint, the region and any proxy")
        self.message = message


def map_error(key: str, error: Exception) -> TierdError:
    """Return the tierd error for *error*, which may be any exception that botocore raised."""
    if isinstance(error, boto.ClientError):
        return _map_error_response(key, error)
    if isinstance(error, boto.HTTPClientError) and isinstance(inner := error.kwargs.get("error"), TierdError):
        return inner  # raised by the request body
    text = printable(str(error))
    expired = isinstance(error, RuntimeError) and "credentials" in text.lower()  # botocore has no class for it
    if isinstance(error, boto.NoCredentialsError):
        return AccessRefused(
            f"{key}: {text}; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use a profile or role"
        )
    if expired or isinstance(error, _NO_CREDENTIALS):
        return AccessRefused(f"{key}: {text}")
    if isinstance(error, boto.ParamValidationError):
        return RequestRefused(key, "ParamValidation", text)
    cause = text if isinstance(error, BODY_READ_ERRORS) else f"{type(error).__name__}: {text}"
    error_class = RequestTimedOut if isinstance(error, _TIMEOUTS) else RemoteUnavailable
    return error_class(f"{key}: the request to the bucket failed: {cause}")


def is_transient(code: str) -> bool:
    """Return whether an error for one key in a DeleteObjects response should be retried."""
    return code in _THROTTLED or code in _TRANSIENT


def _map_error_response(key: str, error: boto.ClientError) -> TierdError:
    details = error.response.get("Error", {})
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    code = printable(details.get("Code") or str(status))
    message = printable(details.get("Message") or f"HTTP {status}")
    if code in NOT_FOUND or (code == "404" and error.operation_name == "HeadObject"):
        return NotFound(key, f"{code}: {message}")  # a HEAD response has no body; `S3Store.head` confirms it
    if is_limit_error(key, code):
        if error.operation_name in ("GetObject", "DeleteObject"):  # no such object can exist on this server
            return NotFound(key, f"{code}: {LIMIT_EXPLANATION}")
        return RequestRefused(key, code, LIMIT_EXPLANATION)
    if _is_full(code, message, status):
        return BucketFull(f"{key}: {code}: {message}; raise the bucket's quota or free space in it")
    return _by_code(key, code, message) or _by_status(key, code, message, status, error.operation_name)


def _is_full(code: str, message: str, status: int) -> bool:
    if status == 429:  # a request rate quota
        return False
    return status == 507 or code in _FULL or "quota" in code.lower() or _B2_FULL in message.lower()


def _by_code(key: str, code: str, message: str) -> TierdError | None:
    text = f"{key}: {code}: {message}"
    if code == "NoSuchBucket":
        return BucketMissing(f"{text}; the bucket does not exist: create it, or correct the URL")
    if code == "InvalidObjectState":
        return ObjectArchived(key, code, f"{message}; {advise_on_frozen(key)}")
    if code == "PreconditionFailed":
        return PreconditionFailed(key, f"{code}: {message}")
    if code in NOT_CONFIGURED:
        return RequestRefused(key, code, message)
    if code in _NO_ACCESS:
        refused = AccessRefused(f"{text}; check credentials, permissions and the clock")
        refused.denied = code == "AccessDenied"
        refused.is_clock_skewed = code == "RequestTimeTooSkewed"
        return refused
    if code.startswith("KMS."):
        return AccessRefused(f"{text}; check the bucket's KMS key and its permissions")
    if code in _THROTTLED:
        return Throttled(text)
    if code in _CORRUPTED:
        return TransferCorrupted(text)
    return RemoteUnavailable(text) if code in _TRANSIENT else None


def _by_status(key: str, code: str, message: str, status: int, operation: str) -> TierdError:
    text = f"{key}: {code}: {message}"
    if status == 404:
        return RemoteUnavailable(f"{text}; this 404 does not report a missing object: check the endpoint and any proxy")
    if status == 412:
        return PreconditionFailed(key, f"{code}: {message}")
    if status in (401, 403) or code == _BARE_400:
        return AccessRefused(f"{text}; check credentials and permissions")
    if status in (429, 503):
        return Throttled(text)
    if (status >= 500 and status != 501) or status in _TRANSIENT_STATUSES:
        return RemoteUnavailable(text)
    error_class = RequestRefused if _is_about_request(code, message, status, operation) else UnexplainedRefusal
    return error_class(key, code, message)


def _is_about_request(code: str, message: str, status: int, operation: str) -> bool:
    """Return whether a rejection is the store's verdict on this object, or on a feature that the request uses."""
    if status in _CONNECTION_STATUSES or code in _BUCKET_WIDE or operation == "ListObjectsV2":
        return False
    if operation in ("GetObject", "HeadObject"):  # a mismatch of SSE-C has only a generic code
        return status == _INVALID_RANGE or code in _OBJECT_CODES or "encryption" in message.lower()
    if code == str(status):  # no S3 error document
        return status in _UNSUPPORTED_STATUSES and operation != "DeleteObject"  # every server implements that
    return status != _CONFLICT or code in _LASTING_CONFLICTS


# --- botocore connection classes that let the watchdog abort stalled requests, and that reject truncated headers.
_LOADED_BUNDLES: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The CA bundle that has been loaded into each TLS context."""
_LOADING = threading.Lock()


class _HttpConnection(WatchdogMixin, AWSHTTPConnection):  # type: ignore[misc]
    """A watched HTTP connection."""


class _HttpsConnection(WatchdogMixin, AWSHTTPSConnection):  # type: ignore[misc]
    """A watched HTTPS connection. It loads the CA bundle into the pool's shared TLS context only once."""

    def connect(self) -> None:
        has_tls_proxy = self.proxy is not None and self.proxy.scheme == "https"  # it has a context per connection
        if self.ssl_context is not None and self.ca_certs and not has_tls_proxy:
            with _LOADING, suppress(OSError):  # urllib3 tries again and reports the error
                if _LOADED_BUNDLES.get(self.ssl_context) != self.ca_certs:
                    self.ssl_context.load_verify_locations(self.ca_certs)
                    _LOADED_BUNDLES[self.ssl_context] = self.ca_certs
                self.ca_certs = None
        super().connect()


class _HttpPool(AWSHTTPConnectionPool):
    ConnectionCls = _HttpConnection


class _HttpsPool(AWSHTTPSConnectionPool):
    ConnectionCls = _HttpsConnection


def install_connection_classes(client: Any, extra_ca_bundle: Path | None = None) -> None:
    """Make *client* use these classes, also through a proxy. Call this before its first request.

    The client then trusts *extra_ca_bundle* in addition to its own CAs.
    """

    def create_https_pool(*args: Any, **kwargs: Any) -> _HttpsPool:
        if extra_ca_bundle is not None:
            with suppress(OSError):  # the certificate check reports it if these CAs are needed
                kwargs["ssl_context"].load_verify_locations(extra_ca_bundle)
        return _HttpsPool(*args, **kwargs)

    client._endpoint.http_session._pool_classes_by_scheme.update(http=_HttpPool, https=create_https_pool)

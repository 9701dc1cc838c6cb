"""Maps Azure's error responses to tierd's error classes, and keeps secrets out of messages.

Callers take NotFound and RequestRefused as facts about a blob, and may skip records because of them. Only listed codes
have that meaning. Every other error, which may come from a proxy or pass by itself, becomes RemoteUnavailable.
"""

import re

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.text import printable
from tierd.remote.errors import (
    AccessRefused,
    BucketMissing,
    NotFound,
    ObjectArchived,
    PreconditionFailed,
    RequestRefused,
    RequestTimedOut,
    Throttled,
    TransferCorrupted,
)
from tierd.remote.features.glacier import advise_on_frozen

_SECRET = re.compile(r"(?i)(sig(?:=|%3D))[\w%+/=-]+|(?<!\S)\S+(?=@)")
"""The signature of a SAS token, or the credentials in the URL of a proxy."""
_MESSAGE = re.compile(r"<(?:Message|HeaderName|QueryParameterName)>\s*([^<\r\n]*)")
"""Other lines and elements have the request id, and can repeat the request."""
_CONNECTION = re.compile(r"<?\w+\(host='([^']*)', port=(\d+)\)(?: at \w+>)?")
"""How urllib3 prints a connection."""
_DENIED = (
    "AuthorizationPermissionMismatch",
    "AuthorizationResourceTypeMismatch",
    "AuthorizationServiceMismatch",
    "InsufficientAccountPermissions",
    "UnauthorizedBlobOverwrite",
)
_ABOUT_BLOB = frozenset(
    {
        "BlobAccessTierNotSupportedForAccountType",
        "BlobImmutableDueToLegalHold",
        "BlobImmutableDueToPolicy",
        "BlobNotArchived",
        "BlobOperationNotSupported",
        "BlobTierInadequateForContentLength",
        "BlobUsesCustomerSpecifiedEncryption",
        "BlockCountExceedsLimit",
        "BlockListTooLong",
        "InvalidBlobOrBlock",
        "InvalidBlobTier",
        "InvalidBlobType",
        "InvalidRange",
        "LeaseIdMissing",
        "MetadataTooLarge",
        "RequestBodyTooLarge",
        "SnapshotsPresent",
    }
)
"""The codes that refuse a request for as long as the blob stays as it is. Any other code may pass, and is retried."""
_CONFLICTS = ("BlobHasBeenModified", "BlobModifiedWhileReading")
"""The request has overlapped a write to the same blob."""

_REMEDIES = {"LeaseIdMissing": "; break the blob's lease", "SnapshotsPresent": "; delete the blob's snapshots"}


class UnexplainedRefusal(RemoteUnavailable):
    """A request was rejected, but nothing shows that its blob is the cause."""


def redact(text: str) -> str:
    return _SECRET.sub(r"\1(secret)", text)


def describe_safely(cause: object) -> str:
    """Return one line for an exception or a server's message, which may quote a URL with a SAS token."""
    return printable(" ".join(_CONNECTION.sub(r"\1:\2", redact(str(cause))).split()))


def map_error(key: str, status: int, code: str, body: bytes) -> TierdError:
    """Return the tierd error for an Azure error response.

    *code* is the `x-ms-error-code` header, which a response from a proxy lacks.
    """
    found = " ".join(_MESSAGE.findall(body.decode(errors="replace"))).rstrip(". ")
    code, message = describe_safely(code or status), describe_safely(found or f"HTTP {status}")
    if code in ("BlobNotFound", "InvalidBlockList"):  # the blocks of an aborted upload no longer exist
        return NotFound(key, f"{code}: {message}")
    if code in ("BlobAlreadyExists", "ConditionNotMet"):
        return PreconditionFailed(key, f"{code}: {message}")
    if code in ("BlobArchived", "BlobBeingRehydrated"):
        return ObjectArchived(key, code, f"{message}; {advise_on_frozen(key)}")
    if code in _ABOUT_BLOB:
        return RequestRefused(key, code, message + _REMEDIES.get(code, ""))
    return _map_outage(f"{key}: {code}: {message}", status, code)


def _map_outage(text: str, status: int, code: str) -> RemoteUnavailable:
    if code == "ContainerNotFound":
        return BucketMissing(f"{text}; the container does not exist: create it, or correct the URL")
    if code in _DENIED:
        error = AccessRefused(f"{text}; check the role assignment, or the permissions of the SAS token")
        error.denied = True
        return error
    if status in (401, 403):
        return AccessRefused(f"{text}; check the credentials and their expiry, the account's firewall and the clock")
    if code == "Md5Mismatch":
        return TransferCorrupted(text)
    if status in (429, 503):
        return Throttled(text)
    if code == "OperationTimedOut":
        return RequestTimedOut(text)
    if status >= 500 or code in _CONFLICTS:
        return RemoteUnavailable(text)
    return UnexplainedRefusal(f"{text}; check the account URL and any proxy")

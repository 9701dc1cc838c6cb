"""Parses the responses of the blob service, and maps its errors to tierd's classes without their secrets. No I/O."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from email.utils import parsedate_to_datetime
from urllib.parse import unquote
from xml.etree.ElementTree import Element, ParseError, fromstring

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
from tierd.remote.features.versioning import advise_on_frozen
from tierd.remote.store import ObjectInfo

# --- Parses successful responses of the blob service, and converts user metadata. No I/O.
API_VERSION = "2026-02-06"
"""The first service version in which a listing can start at a name."""
_METADATA = "x-ms-meta-"


def to_metadata_headers(key: str, metadata: Mapping[str, str]) -> dict[str, str]:
    """A name must be a C# identifier, so a hyphen is stored as an underscore. Raise RequestRefused."""
    for name, value in metadata.items():
        if not (re.fullmatch("[A-Za-z-][A-Za-z0-9-]*", name) and re.fullmatch("([!-~]([ -~]*[!-~])?)?", value)):
            raise RequestRefused(key, "InvalidMetadata", f"{name!r} or its value cannot be stored on Azure")
    return {_METADATA + name.lower().replace("-", "_"): value for name, value in metadata.items()}


def parse_headers(key: str, headers: Mapping[str, str]) -> ObjectInfo:
    """Describe a blob. Azure has no CRC-32C, so the result has none."""
    metadata = {
        name.lower().removeprefix(_METADATA).replace("_", "-"): value
        for name, value in headers.items()
        if name.lower().startswith(_METADATA)
    }
    with parsing(key):
        locked_until = headers.get("x-ms-immutability-policy-until-date")
        return replace(
            parse_written(key, headers, int(headers["Content-Length"]), metadata),
            storage_class=headers.get("x-ms-access-tier"),
            locked_until_ms=None if locked_until is None else to_ms(locked_until),
            has_legal_hold=headers.get("x-ms-legal-hold") == "true",
        )


def parse_written(key: str, headers: Mapping[str, str], size: int, metadata: Mapping[str, str]) -> ObjectInfo:
    """Describe a blob from the response to its write, which has neither its size nor its metadata."""
    with parsing(key):
        etag, modified_ms = _quote_etag(headers["ETag"]), to_ms(headers["Last-Modified"])
    names = {name.lower(): value for name, value in metadata.items()}
    return ObjectInfo(key=key, size=size, etag=etag, modified_ms=modified_ms, metadata=names)


def parse_document(key: str, raw: bytes, root_tag: str) -> Element:
    with parsing(key):
        root = fromstring(raw)  # noqa: S314 (expat limits the expansion of entities)
        if root.tag != root_tag:
            raise KeyError(root_tag)
    return root


def name_of(entry: Element) -> str:
    """Return the name of a `Blob` or `BlobPrefix` element. One that XML cannot carry is percent-encoded."""
    with parsing("a listing"):
        (name,) = entry.findall("Name")
    return unquote(name.text or "") if name.get("Encoded") == "true" else name.text or ""


def parse_entry(entry: Element) -> ObjectInfo:
    key, fields = name_of(entry), {field.tag: field.text or "" for field in entry.iterfind("Properties/*")}
    with parsing(key):
        size, modified_ms = int(fields["Content-Length"]), to_ms(fields["Last-Modified"])
        etag, tier = _quote_etag(fields["Etag"]), fields.get("AccessTier") or None
        return ObjectInfo(key=key, size=size, etag=etag, modified_ms=modified_ms, storage_class=tier)


def to_ms(date: str) -> int:
    return int(parsedate_to_datetime(date).timestamp() * 1000)


@contextmanager
def parsing(key: str) -> Iterator[None]:
    """Report a missing or invalid field as an outage, because it says nothing about the blob."""
    try:
        yield
    except (KeyError, ParseError, ValueError) as error:
        raise RemoteUnavailable(f"{key}: invalid response ({error!r}); check the account URL and any proxy") from None


def _quote_etag(etag: str) -> str:
    """Headers have the quotes, and listings do not."""
    return etag if not etag or etag.startswith('"') else f'"{etag}"'


# --- Maps Azure's error responses to tierd's error classes, and keeps secrets out of messages.
# Callers take NotFound and RequestRefused as facts about a blob, and may skip records because of them. Only listed
# codes have that meaning. Every other error, which may come from a proxy or pass by itself, becomes RemoteUnavailable.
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

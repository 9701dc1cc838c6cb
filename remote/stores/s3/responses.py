"""Validation and parsing of successful S3 responses.

botocore accepts any 200 response. A gateway's maintenance page would otherwise parse as an empty listing.
"""

import base64
import hashlib
import re
from collections.abc import Buffer, Iterator, Mapping, Sequence
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any
from xml.etree.ElementTree import Element

from tierd.base.errors import RemoteUnavailable
from tierd.base.text import counted, printable
from tierd.remote import crc
from tierd.remote.features.not_checked import NotChecked, VersionsUnreadable, unknown_in_setting
from tierd.remote.features.versioning import GlacierState, GlacierStatus, ObjectVersion
from tierd.remote.object_keys import is_limit_error
from tierd.remote.store import ObjectInfo, UploadData
from tierd.remote.stores.http.watchdog import verified_md5
from tierd.remote.stores.s3.error_mapping import NOT_FOUND, is_transient
from tierd.remote.stores.s3.xml_documents import (
    ConfigFormat,
    FlawKind,
    Repeatable,
    Schema,
    document_of,
    is_boolean,
    is_number,
    is_text,
    is_time,
    one_of,
    read_document,
    split_element,
)

DeleteTarget = tuple[str, str | None]
"""A key and a version id. None deletes the current object, which a versioned bucket keeps as an old version."""

_REQUIRED = {
    "get_object": ("ContentLength",),
    "head_object": ("ContentLength", "LastModified"),
    "create_multipart_upload": ("UploadId",),
    "upload_part": ("ETag",),
}
_LISTINGS: Mapping[str, tuple[str, Mapping[str, tuple[str, ...]]]] = {
    "list_objects_v2": ("NextContinuationToken", {"Contents": ("Key", "Size", "LastModified")}),
    "list_multipart_uploads": ("NextKeyMarker", {"Uploads": ("Key", "UploadId", "Initiated")}),
    "list_object_versions": ("NextKeyMarker", {}),  # see `check_version_listing`
}
"""By operation: the field that continues a truncated listing, and the required fields of each kind of entry."""


def check_response(key: str, operation: str, response: Mapping[str, Any]) -> None:
    """Raise RemoteUnavailable if the response lacks a field that tierd relies on."""
    missing = next(_missing_fields(operation, response), None)
    if missing is None:
        return
    if "Body" in response:
        response["Body"].close()
    raise RemoteUnavailable(f"{key}: the response to {operation} has no {missing}; check the endpoint and any proxy")


def reject_html_page(http_response: Any, model: Any, **_: object) -> None:
    """botocore `after-call` handler, for writes whose successful response has no required field."""
    if http_response.status_code < 300 and not model.has_streaming_output:
        reject_html(model.name, http_response.content or b"")


def reject_html(operation: str, content: bytes) -> None:
    """Raise RemoteUnavailable if *content*, the body of a successful response, is an HTML page."""
    if content[:100].lstrip().lower().startswith((b"<html", b"<!doctype html")):
        raise RemoteUnavailable(f"the response to {operation} is an HTML page; check the endpoint and any proxy")


def _missing_fields(operation: str, response: Mapping[str, Any]) -> Iterator[str]:
    yield from (name for name in _REQUIRED.get(operation, ()) if name not in response)
    if operation == "get_object" and response.keys().isdisjoint(("ETag", "LastModified")):
        yield "ETag"
    if operation not in _LISTINGS:
        return
    continuation, entries = _LISTINGS[operation]
    if response.keys().isdisjoint(("IsTruncated", "Name", "Bucket", *entries)):
        yield "IsTruncated"
    if response.get("IsTruncated") and not response.get(continuation):
        yield continuation
    for kind, names in entries.items():
        yield from (name for entry in response.get(kind, ()) for name in names if name not in entry)


def etag_of(response: Mapping[str, Any]) -> str:
    """Return the ETag of a response or listing entry, or "" if it is missing or empty."""
    etag: str = response.get("ETag") or ""
    return etag if etag.strip('"') else ""


def http_headers(answer: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the headers of a response or of `ClientError.response`, with lowercase names."""
    headers: Mapping[str, str] = answer.get("ResponseMetadata", {}).get("HTTPHeaders", {})
    return headers


def to_ms(when: datetime) -> int:
    return int(when.timestamp() * 1000)


def parse_object_info(key: str, response: Mapping[str, Any]) -> ObjectInfo:
    if "LastModified" not in response:
        raise RemoteUnavailable(f"{key}: the response has no Last-Modified header; check the endpoint and any proxy")
    headers = http_headers(response)
    checksum = response.get("ChecksumCRC32C") or headers.get("x-amz-checksum-crc32c")
    locked_until = headers.get("x-amz-object-lock-retain-until-date")
    return ObjectInfo(
        key=key,
        size=response["ContentLength"],
        etag=etag_of(response),
        modified_ms=to_ms(response["LastModified"]),
        crc32c=crc.from_header(checksum),
        metadata={name.lower(): value for name, value in response.get("Metadata", {}).items()},
        storage_class=headers.get("x-amz-storage-class"),
        locked_until_ms=None if locked_until is None else to_ms(datetime.fromisoformat(locked_until)),
        has_legal_hold=headers.get("x-amz-object-lock-legal-hold") == "ON",
    )


def parse_delete_errors(targets: Sequence[DeleteTarget], response: Mapping[str, Any]) -> dict[DeleteTarget, str]:
    """Return the error text of each target that DeleteObjects refused. Raise RemoteUnavailable for transient errors."""
    refused = {}
    for error in response.get("Errors", ()):
        key, code = error.get("Key"), error.get("Code", "?")
        text = printable(f"{code}: {error.get('Message', '')}")
        if key is None or is_transient(code):
            raise RemoteUnavailable(f"{key or targets[0][0]}: {text}")
        if code not in NOT_FOUND and not is_limit_error(key, code):
            refused[key, error.get("VersionId")] = text
    # Some servers add or omit the version id, so match by key alone when the keys are unique.
    has_unique_keys = len({key for key, _ in targets}) == len(targets)
    by_key = {key: text for (key, _), text in refused.items()} if has_unique_keys else {}
    errors = {target: refused.get(target, by_key.get(target[0])) for target in targets}
    return {target: text for target, text in errors.items() if text is not None}


def parse_versions(page: Mapping[str, Any]) -> Iterator[ObjectVersion]:
    """Yield the versions and delete markers of a page, by key and then newest first.

    Times may be whole seconds, so the position in the response decides a tie. botocore loses it, and then a version
    precedes a noncurrent delete marker of the same time.
    """
    entries = [(entry, False) for entry in page.get("Versions", ())]
    entries += [(entry, True) for entry in page.get("DeleteMarkers", ())]
    entries.sort(key=lambda item: item[0].get("Position", 0))
    versions = (
        ObjectVersion(
            key=entry["Key"],
            version_id=entry["VersionId"],
            size=0 if is_marker else entry["Size"],
            modified_ms=to_ms(entry["LastModified"]),
            marker=is_marker,
            current=entry["IsLatest"],
            etag=etag_of(entry),
            storage_class=entry.get("StorageClass") or "STANDARD",
        )
        for entry, is_marker in entries
    )
    yield from sorted(versions, key=lambda version: (version.key, not version.current, -version.modified_ms))


def parse_restore(response: Mapping[str, Any]) -> GlacierStatus:
    """Return the status of an object in an archive storage class, from the response to its HEAD."""
    storage_class = response.get("StorageClass", "STANDARD")
    fields = dict(re.findall(r'([\w-]+)="([^"]*)"', response.get("Restore", "")))
    if fields.get("ongoing-request") == "true":
        return GlacierStatus(GlacierState.UNDER_WAY, storage_class)
    if fields.get("ongoing-request") != "false":
        is_deep = response.get("ArchiveStatus") == "DEEP_ARCHIVE_ACCESS"
        return GlacierStatus(GlacierState.FROZEN, storage_class, deep_tier=is_deep)
    if "ArchiveStatus" in response:  # Intelligent-Tiering moves the object itself
        return GlacierStatus(GlacierState.READABLE, storage_class)
    try:
        expires_ms = to_ms(parsedate_to_datetime(fields.get("expiry-date", "")))
    except ValueError:
        expires_ms = None
    return GlacierStatus(GlacierState.READABLE, storage_class, is_copy=True, expires_ms=expires_ms)


def describe_object_lock(response: Mapping[str, Any]) -> str:
    """Describe the bucket's default Object Lock retention, or return "" if it has none."""
    rule = response.get("ObjectLockConfiguration", {}).get("Rule", {}).get("DefaultRetention")
    if not rule:
        return ""
    periods = (counted(rule[name], unit) for name, unit in (("Days", "day"), ("Years", "year")) if name in rule)
    return f"each version is kept for {next(periods, 'an unknown time')} ({rule.get('Mode', '?').lower()})"


# --- The checksum headers that let an S3 server detect a request body that was corrupted in transit.
def content_md5(body: Buffer) -> str:
    """The value of the Content-MD5 header."""
    return base64.b64encode(hashlib.md5(memoryview(body), usedforsecurity=False).digest()).decode("ascii")


def checksum_params(key: str, body: UploadData, crc32c: int, *, send_crc: bool, send_md5: bool) -> dict[str, str]:
    """Parameters of PutObject or UploadPart; at least one checksum is always sent.

    The MD5 is computed here, so it cannot reveal corruption since the caller computed *crc32c*. The CRC is therefore
    checked locally in that case. Raise TransferCorrupted.
    """
    params = {"ChecksumCRC32C": crc.to_header(crc32c)} if send_crc else {}
    if send_md5 or not send_crc:
        params["ContentMD5"] = verified_md5(key, body, crc32c)
    return params


def replace_checksum_with_md5(request: Any, **_: object) -> None:
    """botocore `before-sign` handler for requests whose XML body requires a checksum.

    botocore sends CRC-32 since 1.36. Many servers require Content-MD5 instead, and some refuse both together.
    """
    for name in list(request.headers):
        if name.lower().startswith(("x-amz-checksum-", "x-amz-sdk-checksum-", "content-md5")):
            del request.headers[name]
    request.headers["Content-MD5"] = content_md5(request.body)


# --- Decides whether a response to ListObjectVersions can be read completely. No I/O.
# A listing with one entry that tierd cannot read is unreadable as a whole, because that entry may be a delete marker or
# the last copy of erased records. Unknown scalars, and unknown fields of a complete entry, are harmless.
_REQUIRED_IN_MARKER: Schema = {"Key": bool, "VersionId": is_text, "IsLatest": is_boolean, "LastModified": is_time}
_REQUIRED_BY_ENTRY: Mapping[str, Schema] = {
    "Version": {**_REQUIRED_IN_MARKER, "Size": is_number},
    "DeleteMarker": _REQUIRED_IN_MARKER,
    "CommonPrefixes": {"Prefix": is_text},
}
_OPTIONAL_IN_ENTRY: Schema = {
    "ETag": is_text,
    "StorageClass": is_text,
    "Owner": {},
    "RestoreStatus": {"RestoreExpiryDate": is_time},
}
_LISTING: Schema = {
    **{tag: Repeatable({**required, **_OPTIONAL_IN_ENTRY}) for tag, required in _REQUIRED_BY_ENTRY.items()},
    **dict.fromkeys(("Name", "NextKeyMarker", "NextVersionIdMarker", "EncodingType"), is_text),
    "IsTruncated": is_boolean,
    "MaxKeys": is_number,
}
_OBJECT_LISTING = "ListBucketResult"
"""Google Cloud Storage sends this root, and so does a server that ignores `?versions`."""


def check_version_response(response_dict: Mapping[str, Any], **_: object) -> None:
    """botocore `before-parse` handler for `check_version_listing`."""
    if (document := read_document("ListObjectVersions", response_dict)) is not None:
        check_version_listing(document)


def check_version_listing(document: Element) -> None:
    """Raise VersionsUnreadable. *document* has no namespaces. One that is no listing is left to `check_response`."""
    is_listing = document.tag == "ListVersionsResult" or any(child.tag in _LISTING for child in document)
    if document.tag == _OBJECT_LISTING or (is_listing and not _is_readable(document)):
        raise VersionsUnreadable("")


def _is_readable(listing: Element) -> bool:
    _, flaws = split_element(listing, _LISTING)
    has_malformed_field = any(flaw.kind is not FlawKind.UNKNOWN for flaw in flaws)
    is_last_page = listing.findtext("IsTruncated") == "false"
    has_next_page = listing.findtext("IsTruncated") == "true" and bool(listing.findtext("NextKeyMarker"))
    return not has_malformed_field and (is_last_page or has_next_page) and all(map(_is_scalar_or_complete, listing))


def _is_scalar_or_complete(element: Element) -> bool:
    if (required := _REQUIRED_BY_ENTRY.get(element.tag)) is None:
        return len(element) == 0 and not element.attrib
    return required.keys() <= {child.tag for child in element}


# --- Parses a bucket's versioning state, and finds what tierd does not understand in it and in its Object Lock.
VERSIONING_FORMAT = ConfigFormat(
    "GetBucketVersioning",
    "VersioningConfiguration",
    {
        "Status": one_of("", "Enabled", "Suspended"),
        "MfaDelete": is_text,
        "MFADelete": is_text,
        "ExcludeFolders": is_boolean,
        "ExcludedPrefixes": Repeatable({"Prefix": Repeatable(is_text)}),
    },
)
LOCK_FORMAT = ConfigFormat(
    "GetObjectLockConfiguration",
    "ObjectLockConfiguration",
    {
        "ObjectLockEnabled": is_text,
        "Rule": {"DefaultRetention": {"Mode": str.isalpha, "Days": is_number, "Years": is_number}},
    },
)


def parse_versioning(response: Mapping[str, Any]) -> str | None:
    """Return the value of `BucketConfig.versioning`. Only a response that is fully understood shows that it is off."""
    status: str = response.get("Status", "")
    return None if not status and VERSIONING_FORMAT.describe_flaws(response) else status


def parse_unversioned_patterns(response: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(prefix.text or "" for prefix in document_of(response).findall("ExcludedPrefixes/Prefix"))


def find_unknown_settings(versioning: Mapping[str, Any], lock: Mapping[str, Any]) -> Iterator[NotChecked]:
    if flaws := VERSIONING_FORMAT.describe_flaws(versioning):
        yield unknown_in_setting("the versioning configuration", flaws)
    if flaws := LOCK_FORMAT.describe_flaws(lock):
        yield unknown_in_setting("the Object Lock configuration", flaws)

"""Validation and parsing of successful S3 responses.

botocore accepts any 200 response. A gateway's maintenance page would otherwise parse as an empty listing.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any

from tierd.base.errors import RemoteUnavailable
from tierd.base.text import counted, printable
from tierd.remote import crc
from tierd.remote.features.glacier import GlacierState, GlacierStatus
from tierd.remote.features.versioning import ObjectVersion
from tierd.remote.key_length_limit import is_limit_error
from tierd.remote.s3.error_mapping import NOT_FOUND, is_transient
from tierd.remote.store import ObjectInfo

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
    checksum = response.get("ChecksumCRC32C") or http_headers(response).get("x-amz-checksum-crc32c")
    return ObjectInfo(
        key=key,
        size=response["ContentLength"],
        etag=etag_of(response),
        modified_ms=to_ms(response["LastModified"]),
        crc32c=crc.from_header(checksum),
        metadata={name.lower(): value for name, value in response.get("Metadata", {}).items()},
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

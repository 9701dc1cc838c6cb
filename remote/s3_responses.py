"""Validation of successful S3 responses, and ETag handling.

botocore accepts any 200 response. A gateway's maintenance page would otherwise parse as an empty listing.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tierd.remote.errors import RemoteUnavailable

_REQUIRED = {
    "get_object": ("ContentLength",),
    "head_object": ("ContentLength", "LastModified"),
    "create_multipart_upload": ("UploadId",),
    "upload_part": ("ETag",),
}
_LISTINGS: Mapping[str, tuple[str, Mapping[str, tuple[str, ...]]]] = {
    "list_objects_v2": ("NextContinuationToken", {"Contents": ("Key", "Size", "LastModified")}),
    "list_multipart_uploads": ("NextKeyMarker", {"Uploads": ("Key", "UploadId", "Initiated")}),
    "list_object_versions": (
        "NextKeyMarker",
        {
            "Versions": ("Key", "VersionId", "Size", "LastModified", "IsLatest"),
            "DeleteMarkers": ("Key", "VersionId", "LastModified", "IsLatest"),
        },
    ),
}
"""By operation: the field that continues a truncated listing, and the required fields of each kind of entry."""


def check_response(key: str, operation: str, response: Mapping[str, Any]) -> None:
    """Raises RemoteUnavailable if the response lacks a field that tierd relies on."""
    missing = next(_missing_fields(operation, response), None)
    if missing is None:
        return
    if "Body" in response:
        response["Body"].close()
    raise RemoteUnavailable(f"{key}: the response to {operation} has no {missing}; check the endpoint and any proxy")


def reject_html_page(http_response: Any, model: Any, **_: object) -> None:
    """botocore `after-call` handler, for writes whose successful response has no required field."""
    if http_response.status_code >= 300 or model.has_streaming_output:
        return
    if (http_response.content or b"")[:100].lstrip().lower().startswith((b"<html", b"<!doctype html")):
        raise RemoteUnavailable(f"the response to {model.name} is an HTML page; check the endpoint and any proxy")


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
    """The ETag of a response or listing entry; "" if it is missing or empty."""
    etag: str = response.get("ETag") or ""
    return etag if etag.strip('"') else ""


def is_same_etag(one: str, other: str) -> bool:
    """Compare without quotes, which some servers omit in some responses."""
    return one.strip('"') == other.strip('"')

"""Parses successful responses of the blob service, and converts user metadata. No I/O."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from urllib.parse import unquote
from xml.etree.ElementTree import Element, ParseError, fromstring

from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import RequestRefused
from tierd.remote.store import ObjectInfo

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
        return parse_written(key, headers, int(headers["Content-Length"]), metadata)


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

"""The CRC-32C and user metadata of objects in a `file:` bucket, stored in `.tierd-meta/objects/<key>.json`.

The meta file is written before the new content is renamed into place. It is valid only if it matches the current
content in size and in either modification time or CRC. Otherwise it is treated as absent, as in a plain copy of an S3
bucket. Objects above SMALL_BYTES are segments, which are never overwritten, so their size is sufficient.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from tierd.base.bounded_input import parse_json, read_file
from tierd.base.errors import CorruptFile
from tierd.remote import crc

SMALL_BYTES = 1024 * 1024
MAX_META_BYTES = 1024 * 1024
_READ_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectMeta:
    crc32c: int
    size: int
    mtime_ns: int
    metadata: Mapping[str, str]

    @property
    def etag(self) -> str:
        return content_etag(self.crc32c, self.size)


def content_etag(crc32c: int, size: int) -> str:
    """Return the ETag of content with a known CRC. It stays valid when the bucket moves to another file system."""
    return f'"{crc32c:08x}-{size}"'


def stat_etag(facts: os.stat_result) -> str:
    """Return the ETag of content whose CRC is unknown."""
    return f'"m{facts.st_mtime_ns}-{facts.st_size}"'


def parse_content_etag(etag: str) -> tuple[int, int] | None:
    """Return the CRC and size in a `content_etag`, or None for any other ETag."""
    checksum, dash, size = etag.strip('"').partition("-")
    try:
        return (int(checksum, 16), int(size)) if dash and len(checksum) == 8 else None
    except ValueError:
        return None


def encode_meta(meta: ObjectMeta) -> bytes:
    return json.dumps(asdict(meta), separators=(",", ":")).encode()


def load_meta(path: Path) -> ObjectMeta | None:
    """Read an object's CRC and user metadata from its meta file. Return None if that is missing or invalid."""
    try:
        raw = parse_json(read_file(path, MAX_META_BYTES), str(path))
        return ObjectMeta(
            crc32c=int(raw["crc32c"]),
            size=int(raw["size"]),
            mtime_ns=int(raw["mtime_ns"]),
            metadata={str(name): str(value) for name, value in raw["metadata"].items()},
        )
    except FileNotFoundError, NotADirectoryError, CorruptFile:
        return None
    except ValueError, OverflowError, KeyError, TypeError, AttributeError:
        return None


def is_meta_current(meta: ObjectMeta, facts: os.stat_result, path: Path) -> bool:
    """Return whether *meta* describes the content of *path*, whose stat result is *facts*. May read a small file."""
    if meta.size != facts.st_size:
        return False
    return meta.mtime_ns == facts.st_mtime_ns or meta.size > SMALL_BYTES or file_crc(path) == meta.crc32c


def file_crc(path: Path) -> int:
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while piece := file.read(_READ_BYTES):
            checksum = crc.crc32c(piece, checksum)
    return checksum

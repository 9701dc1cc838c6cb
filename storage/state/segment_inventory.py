"""The list of closed segments that a partition directory should contain (FORMAT.md, "Segment inventory").

Compaction and retention leave the same holes as a lost file, so only this list shows the difference. A segment is added
after it is closed, and removed before its files are renamed. Renames within a directory persist in order, so no fsync
is needed: a power failure can lose entries, but cannot bring back those of deleted segments.
"""

import logging
import os
import struct
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from crc32c import crc32c

from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.base.files import path_exists
from tierd.storage.format.file_names import TMP
from tierd.storage.segment.segment import Segment

log = logging.getLogger(__name__)

INVENTORY_FILE = "tierd-segments"
_CHECKED = struct.Struct(">qqqq")
_ENTRY = struct.Struct(f">{_CHECKED.size}sI")


class ListedSegment(NamedTuple):
    """A closed segment with offsets [base, next_base). The fields are stored in this order."""

    base: int
    next_base: int
    size_bytes: int
    append_ms: int


def encode_inventory(segments: Iterable[ListedSegment]) -> bytes:
    packed = (_CHECKED.pack(*segment) for segment in segments)
    return b"".join(_ENTRY.pack(fields, crc32c(fields)) for fields in packed)


def parse_inventory(raw: bytes) -> list[ListedSegment]:
    """Return the valid entries. Each one is evidence on its own, so damage only removes evidence."""
    entries = _ENTRY.iter_unpack(raw[: len(raw) - len(raw) % _ENTRY.size])
    return [ListedSegment._make(_CHECKED.unpack(fields)) for fields, crc in entries if crc32c(fields) == crc]


def list_segments(ranges: Iterable[tuple[Segment, int]]) -> list[ListedSegment]:
    """Return the entries for closed segments, given with their end offsets."""
    return [ListedSegment(segment.base, end, segment.size_bytes, segment.append_ms) for segment, end in ranges]


def read_inventory(directory: Path) -> list[ListedSegment]:
    """Return no entries if the file is missing. Raises OSError."""
    try:
        return parse_inventory((directory / INVENTORY_FILE).read_bytes())
    except FileNotFoundError:
        return []


def add_to_inventory(disk: Disk, directory: Path, segment: Segment, next_base: int) -> None:
    """Add a segment that was just closed. If that fails, the next `write_inventory` adds it."""
    try:
        with closing(disk.open(directory / INVENTORY_FILE, create=True)) as file:
            size_bytes = os.fstat(file.fd).st_size
            entry = encode_inventory(list_segments([(segment, next_base)]))
            file.pwrite(entry, size_bytes - size_bytes % _ENTRY.size)
    except (DiskFull, OSError) as error:
        log.warning("cannot extend the segment inventory", extra={"directory": str(directory), "why": str(error)})


def write_inventory(disk: Disk, directory: Path, ranges: Iterable[tuple[Segment, int]]) -> None:
    """Replace the list. If that fails, remove it, so that a full disk prevents no deletion. Raises OSError."""
    path = directory / INVENTORY_FILE
    if raw := encode_inventory(list_segments(ranges)):
        temporary = path.with_name(path.name + TMP)
        try:
            disk.write_new(temporary, raw)
            disk.replace(temporary, path)
        except (DiskFull, OSError) as error:
            log.warning("cannot write the segment inventory", extra={"directory": str(directory), "why": str(error)})
        else:
            return
    if path_exists(path):
        with suppress(FileNotFoundError):
            disk.unlink(path)

"""Inventories of the segment files that a partition should have, so that a missing one is noticed."""

import json
import logging
import os
import struct
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import astuple, dataclass, fields
from functools import partial
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from crc32c import crc32c

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.storage.format.file_names import TMP, Suffix
from tierd.storage.fs.posix_disk import make_directory
from tierd.storage.segment.segment import Segment

log = logging.getLogger(__name__)

# --- The list of closed segments that a partition directory should contain (FORMAT.md, "Segment inventory").
# Compaction and retention leave the same holes as a lost file, so only this list shows the difference. A segment is
# added after it is closed, and removed before its files are renamed. Renames within a directory persist in order, so no
# fsync is needed: a power failure can lose entries, but cannot bring back those of deleted segments.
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


# --- An inventory, in the state directory, of which segments have a `.txnindex` and of its checksum.
# A segment without aborts has no such file, so the partition directory cannot reveal that one is missing, truncated or
# altered. Startup detects this with the inventory, and the index is rebuilt on first use (`segment_recovery.py`).
@dataclass(frozen=True, slots=True)
class TxnIndexChecksum:
    """The size and CRC of a segment's `.txnindex`.

    It is valid only while the `.log` has `log_bytes`, since compaction changes the index. The fields are stored in this
    order.
    """

    log_bytes: int
    index_bytes: int
    crc: int
    """The CRC-32 of the index file."""


_FIELDS = len(fields(TxnIndexChecksum))


class TxnIndexInventory:
    """Records which segments of one log have a `.txnindex`, so that a lost or altered one is detected.

    Event loop thread only, except for the function that `update` returns.
    """

    def __init__(self, path: Path, disk: Disk) -> None:
        self._path = path
        self._disk = disk
        self._lock = threading.Lock()
        self._listed = _load(path)
        """The stored entries. None means that the checksum is unknown."""
        self._wanted: Mapping[int, Segment] = {}
        self.bases = frozenset(self._listed)
        """The base offsets of the segments that are in the inventory or are about to be saved."""

    def misses(self, segment: Segment) -> bool:
        """Return whether the segment's index is missing or altered. An empty one is detected when it is read."""
        if not segment.has_txn_index:
            return segment.base in self.bases
        known, raw = self._listed.get(segment.base), segment.path(Suffix.TXN_INDEX).read_bytes()
        if known is None or known.log_bytes != segment.size_bytes or not raw:
            return False
        return (known.index_bytes, known.crc) != (len(raw), crc32(raw))

    def list_crcs(self, segments: Iterable[Segment]) -> tuple[tuple[int, int], ...]:
        """Return the base offset and the stored checksum of each of *segments* that has a valid one."""
        listed = self._listed
        known = ((segment, listed.get(segment.base)) for segment in (segments if listed else ()))
        return tuple((one.base, entry.crc) for one, entry in known if entry and entry.log_bytes == one.size_bytes)

    def update(self, segments: Iterable[Segment], *, recompute: bool = False) -> Callable[[], None] | None:
        """Set the inventory to those *segments* that have an index. Return a function that saves it in any thread, or
        None if nothing changed. With *recompute*, no stored checksum is reused."""
        wanted = {segment.base: segment for segment in segments if segment.has_txn_index}
        if wanted.keys() == self.bases and not (recompute and wanted):
            return None
        self.bases, self._wanted = frozenset(wanted), wanted
        return partial(self._save, recompute)

    def note_rewrite(self, base: int) -> None:
        """Durably accept any index of a segment, before recovery rewrites it. Raises DiskFull, OSError."""
        self._replace({**self._listed, base: None})

    def remove(self, base: int) -> None:
        """Durably stop expecting the index of a lost segment. Raises DiskFull, OSError."""
        self._replace({listed: entry for listed, entry in self._listed.items() if listed != base})

    def _replace(self, listed: dict[int, TxnIndexChecksum | None]) -> None:
        with self._lock:
            self._write(listed)
            self.bases = frozenset(listed)

    def _write(self, listed: dict[int, TxnIndexChecksum | None]) -> None:
        if listed != self._listed:
            make_directory(self._disk, self._path.parent)
            write_atomically(self._disk, self._path, _encode(listed))
            self._listed = listed

    def _checksum(self, segment: Segment, known: TxnIndexChecksum | None) -> TxnIndexChecksum | None:
        """Return *known* if the log's size is unchanged, the stored entry if a file is missing, or a new checksum."""
        if known is not None and known.log_bytes == segment.size_bytes:
            return known
        try:
            raw = segment.path(Suffix.TXN_INDEX).read_bytes()
            return TxnIndexChecksum(segment.path(Suffix.LOG).stat().st_size, len(raw), crc32(raw))
        except FileNotFoundError:
            return self._listed.get(segment.base)

    def forget(self) -> None:
        """Delete the inventory file of a deleted log."""
        try:
            if path_exists(self._path):
                self._disk.unlink(self._path)
        except OSError as error:
            log.warning(
                "cannot delete the transaction index inventory", extra={"file": str(self._path), "why": str(error)}
            )

    def _save(self, recompute: bool) -> None:
        """Write the inventory file if it has changed. A write error is logged, and the next change retries. Without an
        inventory, a lost index merely goes undetected, as in Kafka."""
        with self._lock:
            try:
                known = {} if recompute else self._listed
                self._write({base: self._checksum(segment, known.get(base)) for base, segment in self._wanted.items()})
            except (DiskFull, OSError) as error:
                log.warning(
                    "cannot save the transaction index inventory", extra={"file": str(self._path), "why": str(error)}
                )


def _encode(listed: Mapping[int, TxnIndexChecksum | None]) -> bytes:
    """Encode one row per segment: its base offset, followed by the checksum fields if they are known."""
    return json.dumps(
        [[base, *(astuple(entry) if entry is not None else ())] for base, entry in sorted(listed.items())]
    ).encode()


def _load(path: Path) -> dict[int, TxnIndexChecksum | None]:
    """Read the inventory file, or return {} if it is missing or corrupt. The older format, a list of base offsets, is
    also accepted."""
    try:
        rows = [row if isinstance(row, list) else [row] for row in json.loads(path.read_bytes())]
        return {int(base): TxnIndexChecksum(*map(int, rest)) if len(rest) == _FIELDS else None for base, *rest in rows}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError) as error:
        log.warning("ignoring a corrupt transaction index inventory", extra={"file": str(path), "why": str(error)})
        return {}

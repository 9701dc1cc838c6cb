"""Tracks the offset ranges that a local log has lost, in a JSON file.

The segments cannot distinguish a lost offset from one that was never assigned, so a gap is recorded when it is found.
It is compared with the bucket once, before the truncated segment can be uploaded.

The file is in the state directory, and has a copy in the partition directory. Either directory can be lost or rolled
back alone, so each write raises a revision, and the file with the higher one is valid.
"""

import json
import logging
import threading
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import TopicPartition, Uuid
from tierd.storage.format.file_names import partition_directory
from tierd.storage.fs.posix_disk import make_directory
from tierd.storage.view import AcceptedGap

log = logging.getLogger(__name__)

GAP_COPY_PREFIX = "tierd-gaps-"
"""Begins the name of the copy in a partition directory."""

Gap = tuple[int, int]
"""Offsets [start, stop)."""


@dataclass(frozen=True, slots=True)
class RecordedGaps:
    """The contents of a gap file. The field names are stored."""

    found: tuple[Gap, ...] = ()
    """Gaps that have not been compared with the bucket yet."""
    lost: tuple[Gap, ...] = ()
    """Gaps that the bucket does not cover either."""
    reserved_end: int = 0
    """Offsets below this were assigned before the log lost its end. Appends must not start below it."""
    accepted: tuple[AcceptedGap, ...] = ()
    undecided: tuple[Gap, ...] = ()
    """Each range is from the first offset of a transaction to the gap in which its outcome was lost."""

    def within(self, log_start: int, log_end: int) -> RecordedGaps:
        """Return a copy without the gaps that are entirely outside the log."""
        reserved_end = self.reserved_end if self.reserved_end > log_end else 0
        accepted = tuple(gap for gap in self.accepted if gap.stop > log_start and gap.start < log_end)
        return RecordedGaps(
            _within(self.found, log_start, log_end),
            _within(self.lost, log_start, log_end),
            reserved_end,
            accepted,
            _within(self.undecided, log_start, log_end),
        )

    def with_undecided(self, span: Gap) -> RecordedGaps:
        return self if span in self.undecided else replace(self, undecided=(*self.undecided, span))

    def is_lost(self, gap: Gap) -> bool:
        return any(start <= gap[0] and gap[1] <= stop for start, stop in self.lost)

    def holds(self, gap: Gap) -> bool:
        """Return whether any recorded range contains *gap*."""
        return any(start <= gap[0] and gap[1] <= stop for start, stop in (*self.found, *self.lost))


class _StoredGaps(NamedTuple):
    revision: int
    """0 in a file of release 0.3.0 or earlier, and -1 if the file is missing or corrupt."""
    gaps: RecordedGaps


_NOT_STORED = _StoredGaps(-1, RecordedGaps())


@dataclass(frozen=True, slots=True)
class GapFile:
    """The gap file of one partition. A re-created topic has a new id and therefore a new file."""

    root: Path
    disk: Disk = field(repr=False)
    name: TopicPartition
    topic_id: Uuid
    directory: Path | None = None
    """The partition directory, which has the copy."""

    @property
    def _path(self) -> Path:
        return self.root / partition_directory(self.name) / f"gaps-{self.topic_id}.json"

    @property
    def _paths(self) -> list[Path]:
        if self.directory is None:
            return [self._path]
        return [self._path, _locate_copy(self.directory, self.topic_id)]

    def load(self) -> RecordedGaps:
        """Read the newer of the file and its copy. A missing or corrupt file has no gaps."""
        return _select_newest(map(_read_gaps, self._paths)).gaps

    def synchronize(self) -> RecordedGaps:
        """Like `load`, but also replace an outdated file or copy. A full disk postpones that. Raises OSError."""
        stored = {path: _read_gaps(path) for path in self._paths}
        newest = _select_newest(stored.values())
        self._write_copies((path for path in stored if stored[path] != newest), newest)
        return newest.gaps

    def add(self, gap: Gap) -> None:
        """Durably record a newly found gap. Raises DiskFull, OSError."""
        recorded = self.load()
        if not recorded.holds(gap):
            self.save(replace(recorded, found=_merge_overlapping((*recorded.found, gap))))

    def reserve(self, end: int) -> None:
        """Record that offsets below *end* were assigned; durable when it returns. Raises DiskFull, OSError."""
        recorded = self.load()
        if end > recorded.reserved_end:
            self.save(replace(recorded, reserved_end=end))

    def add_undecided(self, span: Gap) -> None:
        """Durably add to `RecordedGaps.undecided`. Raises DiskFull, OSError."""
        self.save(self.load().with_undecided(span))

    def take_over(self, other: GapFile) -> None:
        """Merge the gaps of *other* into this file and delete *other*. Raises DiskFull, OSError."""
        if any(path_exists(path) for path in other._paths):
            mine, theirs = self.load(), other.load()
            found, lost = _merge_overlapping((*mine.found, *theirs.found)), merge_gaps((*mine.lost, *theirs.lost))
            reserved_end = max(mine.reserved_end, theirs.reserved_end)
            accepted = (*mine.accepted, *theirs.accepted)
            self.save(RecordedGaps(found, lost, reserved_end, accepted, (*mine.undecided, *theirs.undecided)))
            other.forget()

    def forget(self) -> None:
        """Delete the file and its copy if they exist. Raises OSError."""
        for path in self._paths:
            if path_exists(path):
                self.disk.unlink(path)

    def save(self, gaps: RecordedGaps) -> None:
        """Durably replace the file, and its copy unless the data directory is full. Raises DiskFull, OSError."""
        newest = _select_newest(map(_read_gaps, self._paths))
        stored = _StoredGaps(newest.revision + 1, gaps)
        original, *copies = self._paths
        self._write(original, stored)
        self._write_copies(copies, stored)

    def _write_copies(self, paths: Iterable[Path], stored: _StoredGaps) -> None:
        for path in paths:
            try:
                self._write(path, stored)
            except (DiskFull, FileNotFoundError) as error:  # a deletion of the topic renames its directory
                log.warning("cannot copy the gap file", extra={"file": str(path), "why": str(error)})

    def _write(self, path: Path, stored: _StoredGaps) -> None:
        if path == self._path:
            make_directory(self.disk, path.parent)
        _write_gaps(self.disk, path, stored)


def write_gap_copy(disk: Disk, directory: Path, topic_id: Uuid, gaps: RecordedGaps) -> None:
    """Durably record the gaps of a partition *directory* that no daemon has opened yet. Raises DiskFull, OSError."""
    _write_gaps(disk, _locate_copy(directory, topic_id), _StoredGaps(0, gaps))


def _locate_copy(directory: Path, topic_id: Uuid) -> Path:
    return directory / f"{GAP_COPY_PREFIX}{topic_id}.json"


def _write_gaps(disk: Disk, path: Path, stored: _StoredGaps) -> None:
    document = {"revision": stored.revision, **asdict(stored.gaps)}
    write_atomically(disk, path, json.dumps(document).encode())


def _read_gaps(path: Path) -> _StoredGaps:
    try:
        document = json.loads(path.read_text())
        gaps = RecordedGaps(
            _pairs(document["found"]),
            _pairs(document["lost"]),
            int(document.get("reserved_end", 0)),
            tuple(AcceptedGap(int(start), int(stop), *rest) for start, stop, *rest in document.get("accepted", ())),
            _pairs(document.get("undecided", [])),
        )
        return _StoredGaps(int(document.get("revision", 0)), gaps)
    except FileNotFoundError:
        return _NOT_STORED
    except (ValueError, KeyError, TypeError) as error:
        log.warning("ignoring a corrupt gap file", extra={"file": str(path), "why": str(error)})
        return _NOT_STORED


def _select_newest(stored: Iterable[_StoredGaps]) -> _StoredGaps:
    """Of equal revisions, the first one wins."""
    return max(stored, key=lambda candidate: candidate.revision)


class GapTracker:
    """The gaps of one log. Event loop thread only, except for `keep`."""

    def __init__(self, file: GapFile, log_start: int, log_end: int) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._saved = self._current = file.synchronize()
        self._replace(self._current.within(log_start, log_end))

    def rehome(self, directory: Path, disk: Disk) -> None:
        """Switch to the copy in *directory*, to which the partition has moved."""
        with self._lock:
            self._file = replace(self._file, directory=directory, disk=disk)

    def within(self, log_start: int, log_end: int) -> tuple[Gap, ...]:
        """Return the gaps that overlap [log_start, log_end)."""
        return _within(merge_gaps((*self._current.found, *self._current.lost)), log_start, log_end)

    def pass_by(self, offset: int, stop: int) -> tuple[int, int]:
        """Narrow [offset, stop) to its first range without a gap. A response must not span a gap: if that contains an
        abort marker, the consumer would treat the producer's later records as aborted too."""
        for begin, end in sorted((*self._current.found, *self._current.lost)):
            if begin <= offset < end:
                offset = end
            elif offset < begin < stop:
                return offset, begin
        return offset, stop

    def found_within(self, start: int, stop: int) -> tuple[Gap, ...]:
        """Return the gaps inside [start, stop) that have not been compared with the bucket yet."""
        return tuple(gap for gap in self._current.found if start <= gap[0] and gap[1] <= stop)

    def __bool__(self) -> bool:
        return bool(self._current.found or self._current.lost)

    def holds(self, gap: Gap) -> bool:
        """Return whether *gap* is durably recorded."""
        return self._saved.holds(gap)

    @property
    def found(self) -> tuple[Gap, ...]:
        """The gaps that have not been compared with the bucket yet, in ascending order."""
        return tuple(sorted(self._current.found))

    def note(self, gap: Gap) -> None:
        """Add a gap in memory. Call `keep` before changing any file that is evidence of it."""
        self._current = replace(self._current, found=_merge_overlapping((*self._current.found, gap)))

    @property
    def reserved_end(self) -> int:
        """The offset below which offsets are known to have been assigned, even if the log has lost their records."""
        return self._current.reserved_end

    def reserve(self, end: int) -> None:
        """Durably record that the offsets below *end* were assigned. Safe in any thread. Raises DiskFull, OSError."""
        if end > self._current.reserved_end:
            self._replace(replace(self._current, reserved_end=end))

    def lose_reserved(self, log_end: int) -> None:
        """Record the offsets from *log_end* to `reserved_end` as lost; durable when it returns."""
        self._lose((log_end, self._current.reserved_end))

    def _lose(self, gap: Gap) -> None:
        self._replace(replace(self._current, lost=merge_gaps((*self._current.lost, gap))))

    def cancel_reserved(self) -> None:
        """Allow the reserved offsets to be assigned again; durable when it returns."""
        self._replace(replace(self._current, reserved_end=0))

    def forget_found_from(self, offset: int) -> None:
        """Durably drop the unresolved gaps from *offset* on, where the log now ends."""
        found = tuple((start, min(stop, offset)) for start, stop in self._current.found if start < offset)
        self._replace(replace(self._current, found=found))

    @property
    def accepted(self) -> tuple[AcceptedGap, ...]:
        return self._current.accepted

    def accept(self, gaps: Iterable[AcceptedGap]) -> None:
        """Durably record that an operator has accepted *gaps*."""
        self._replace(replace(self._current, accepted=(*self._current.accepted, *gaps)))

    @property
    def undecided(self) -> tuple[Gap, ...]:
        return self._current.undecided

    def add_undecided(self, span: Gap) -> None:
        """Durably add to `undecided`."""
        self._replace(self._current.with_undecided(span))

    def keep(self) -> None:
        """Durably save the gaps added by `note`. Safe in any thread. Raises DiskFull, OSError."""
        with self._lock:
            self._save(self._current)

    def judge(self, asked: Collection[Gap], healed: Collection[Gap]) -> None:
        """Durably resolve the gaps in *asked*: remove those in *healed*, and record the others as lost."""
        lost = (gap for gap in self._current.found if gap in asked and gap not in healed)
        left = tuple(gap for gap in self._current.found if gap not in asked)
        self._replace(replace(self._current, found=left, lost=merge_gaps((*self._current.lost, *lost))))

    def _replace(self, gaps: RecordedGaps) -> None:
        with self._lock:
            self._save(gaps)
            self._current = gaps

    def _save(self, gaps: RecordedGaps) -> None:
        if gaps != self._saved:
            self._file.save(gaps)
            self._saved = gaps


def _within(gaps: tuple[Gap, ...], log_start: int, log_end: int) -> tuple[Gap, ...]:
    return tuple((start, stop) for start, stop in gaps if stop > log_start and start < log_end)


def _pairs(rows: list[list[int]]) -> tuple[Gap, ...]:
    return tuple((int(start), int(stop)) for start, stop in rows)


def _merge_overlapping(gaps: tuple[Gap, ...]) -> tuple[Gap, ...]:
    """Merge overlapping gaps, but not adjacent ones: those belong to two segments, and the bucket may have only one."""
    return merge_gaps(gaps, touching=False)


def merge_gaps(gaps: tuple[Gap, ...], *, touching: bool = True) -> tuple[Gap, ...]:
    """Sort *gaps* and join those that overlap, and with *touching* also those that are adjacent."""
    joined: list[Gap] = []
    for start, stop in sorted(gaps):
        if joined and (start < joined[-1][1] or (touching and start == joined[-1][1])):
            joined[-1] = joined[-1][0], max(stop, joined[-1][1])
        else:
            joined.append((start, stop))
    return tuple(joined)

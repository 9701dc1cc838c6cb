"""Finds the first difference between the committed records of the source and of the archive. No I/O."""

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from tierd.archive.records.packed_records import view_offsets
from tierd.archive.verify.findings import Verdict
from tierd.storage.format.record_columns import RecordColumns
from tierd.tools.source_check.inputs import UNDECODABLE_HEADERS
from tierd.tools.source_check.results import SourceFinding, State

_FIELDS = ("timestamp", "key", "value", "headers")
"""The columns after the offsets."""
_SURROGATE = re.compile("[\udc80-\udcff]")
_MAX_KEYS = 1_000_000
_MAX_BATCH_RECORDS = 100_000


@dataclass(slots=True)
class ArchiveOnlyRecords:
    """Tracks the records of a partition that only the archive has. Add them in offset order."""

    compacted_below: int
    """Below this offset, the source is known to remove records."""
    first_unexplained: int | None = None
    """The first offset from there on. The source has aborted its record, or has compacted the topic in the past."""
    last_values: dict[int, int] = field(default_factory=dict)
    """By the hash of the key, the offsets of those that have a value and no later record. At most `_MAX_KEYS`."""

    def add(self, offset: int, key: bytes | None, value: bytes | None) -> None:
        if offset >= self.compacted_below and self.first_unexplained is None:
            self.first_unexplained = offset
        self.supersede([key])
        if key is not None and value is not None and len(self.last_values) < _MAX_KEYS:
            self.last_values[hash(key)] = offset

    def supersede(self, keys: Iterable[bytes | None]) -> None:
        for key in keys if self.last_values else ():
            self.last_values.pop(hash(key), None)


@dataclass(slots=True)
class RecordComparison:
    """Compares one range of offsets. Each predicate is called only after its side has been read past the offset."""

    archive_only: ArchiveOnlyRecords
    has_expired: Callable[[int], bool]
    """Whether the source's retention has passed the offset during the read."""
    archive_may_lack: Callable[[int], bool]
    """Whether the offset is already reported as unreadable."""
    equal_records: int = 0
    partly_compared: SourceFinding | None = None
    shifted: SourceFinding | None = None
    """The first record whose timestamp the source's compaction may have changed."""
    _shift_ms: int = 0
    """By how much the timestamps of the last common record differ."""
    _removed_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_MAX_BATCH_RECORDS))
    """The timestamps of the records since then that only the archive has."""

    def run(self, source: Iterator[RecordColumns], archive: Iterator[RecordColumns]) -> SourceFinding | None:
        """Consume both sides, which are in offset order, up to the first difference."""
        theirs = ours = RecordColumns()
        while True:
            theirs = theirs or next(filter(None, source), theirs)
            ours = ours or next(filter(None, archive), ours)
            if not theirs and not ours:
                return None
            last_offset = min(view_offsets(side)[-1] for side in (theirs, ours) if side)
            their_part, theirs = _split(theirs, last_offset)
            our_part, ours = _split(ours, last_offset)
            if (difference := self._compare(their_part, our_part)) is not None:
                return difference

    def _compare(self, source: RecordColumns, archive: RecordColumns) -> SourceFinding | None:
        if source.columns == archive.columns:
            self.equal_records += len(source)
            self.archive_only.supersede(source.keys)
            self._note_common_record(shift_ms=0)
            return None
        theirs = dict(zip(source.offsets, zip(*source.columns[1:], strict=True), strict=True))
        ours = dict(zip(archive.offsets, zip(*archive.columns[1:], strict=True), strict=True))
        for offset in sorted(theirs.keys() | ours.keys()):
            if offset not in ours:
                if not self.archive_may_lack(offset):
                    return _describe(State.MISSING, offset, "the source has a committed record that the archive lacks")
            elif offset not in theirs:
                self._removed_ms.append(ours[offset][0])
                if not self.has_expired(offset):
                    _, key, value, _ = ours[offset]
                    self.archive_only.add(offset, key, value)
            else:
                fields = self._list_differences(offset, theirs[offset], ours[offset])
                shift_ms = theirs[offset][0] - ours[offset][0] if fields == ["timestamp"] else 0
                if fields and not self._accept_shift(offset, ours[offset][0], shift_ms):
                    return _describe(State.DIFFERENT, offset, f"the records differ in: {', '.join(fields)}")
                self._note_common_record(shift_ms)
                self.equal_records += 1
                self.archive_only.supersede([theirs[offset][1]])
        return None

    def _note_common_record(self, shift_ms: int) -> None:
        self._shift_ms = shift_ms
        self._removed_ms.clear()

    def _accept_shift(self, offset: int, archived_ms: int, shift_ms: int) -> bool:
        """Each time that Redpanda removes the first records of a batch, it adds their time span to the others."""
        span_ms = max((abs(archived_ms - removed_ms) for removed_ms in self._removed_ms), default=0)
        is_explained = shift_ms == self._shift_ms or abs(shift_ms) <= len(self._removed_ms) * span_ms
        if not shift_ms or not is_explained or offset >= self.archive_only.compacted_below:
            return False
        detail = "only the timestamps differ, as after a compaction by Redpanda, first at this offset"
        self.shifted = self.shifted or SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, offset, offset + 1)
        return True

    def _list_differences(self, offset: int, source: tuple[Any, ...], archive: tuple[Any, ...]) -> list[str]:
        """Compare the headers as far as confluent-kafka returns them."""
        *fields, headers = archive
        if source[-1] == UNDECODABLE_HEADERS and any(_SURROGATE.search(name) for name, _ in headers):
            visible = UNDECODABLE_HEADERS
        else:
            visible = tuple((name.partition("\0")[0], value) for name, value in headers)
        if visible != headers and self.partly_compared is None:
            detail = "headers are compared only in part if a name has a NUL or is not UTF-8, first at this offset"
            self.partly_compared = SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, offset, offset + 1)
        return [name for name, theirs, ours in zip(_FIELDS, source, (*fields, visible), strict=True) if theirs != ours]


def _split(records: RecordColumns, last_offset: int) -> tuple[RecordColumns, RecordColumns]:
    """Return the records up to *last_offset*, and the others. Packed ones get Python objects only when compared."""
    count = bisect_right(view_offsets(records), last_offset)
    return (records, RecordColumns()) if count == len(records) else (records[:count], records[count:])


def _describe(state: State, offset: int, detail: str) -> SourceFinding:
    return SourceFinding(state, Verdict.FAILURE, f"{detail} (first difference)", offset, offset + 1)

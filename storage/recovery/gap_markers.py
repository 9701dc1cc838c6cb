"""Writes the ABORT markers for the transactions that are open at a gap in a restored log. Safe in any thread.

An index entry is not enough, because a consumer hides a producer's batches until it sees the marker. Two entries of a
producer must not overlap either: Kafka's Java consumer would end both at the first marker, and return aborted records.
"""

import logging
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.offset_ranges import Span
from tierd.storage.format.batch import ControlType, encode_control_batch, iter_batches
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.format.indexes import TXN_ENTRY_BYTES, AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.recovery.directory_inspection import SegmentExtent, SegmentFiles, measure_segment
from tierd.storage.recovery.leftover_files import reopen_segment
from tierd.storage.recovery.segment_recovery import load_producers_at
from tierd.storage.segment.segment import Segment, read_index_tail
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.quarantine import LogContext

log = logging.getLogger(__name__)

Transaction = tuple[int, int]
"""Its first offset and its producer id."""
EpochLookup = Callable[[int], int | None]
"""Returns the leader epoch of an offset."""


class MarkerPlan(NamedTuple):
    entries: list[AbortedEntry]
    unplaced: list[Transaction]
    """Those that need a marker, but for which the gap has no offset left."""


def place_markers(
    transactions: Collection[Transaction],
    gap: Span,
    aborted_later: Iterable[Transaction] = (),
    continuing: Container[int] = (),
) -> MarkerPlan:
    """Assign offsets in *gap* to the markers of the *transactions* that are open before it. Pure.

    One that is *aborted_later* needs none. The *continuing* producers have later batches, so they are served last.
    """
    start, stop = gap
    limits = {producer_id: stop for _, producer_id in transactions}  # each marker must be below its limit
    for first, producer_id in aborted_later:
        if producer_id in limits:
            limits[producer_id] = min(limits[producer_id], first)
    plan = MarkerPlan([], [])
    still_open = set(transactions)
    for first, producer_id in sorted(transactions, key=lambda item: (limits[item[1]], item[1] in continuing, item)):
        offset = start + len(plan.entries)
        if offset < limits[producer_id]:
            still_open.remove((first, producer_id))
            last_stable = min(still_open)[0] if still_open else offset + 1
            plan.entries.append(AbortedEntry(producer_id, first, offset, last_stable))
        elif first < limits[producer_id]:
            plan.unplaced.append((first, producer_id))
    return plan


def encode_markers(
    entries: Iterable[AbortedEntry], producers: Iterable[ProducerEntry], timestamp_ms: int, epoch_at: EpochLookup
) -> list[bytes]:
    """Return the marker of each entry. A producer that is not in *producers* gets the epoch 0."""
    by_id = {producer.producer_id: producer for producer in producers}
    markers = []
    for entry in entries:
        producer = by_id.get(entry.producer_id)
        marker = encode_control_batch(
            entry.marker_offset,
            ControlType.ABORT,
            producer_id=entry.producer_id,
            producer_epoch=0 if producer is None else producer.epoch,
            timestamp_ms=timestamp_ms,
            coordinator_epoch=0 if producer is None else producer.coordinator_epoch or 0,
            leader_epoch=epoch_at(entry.marker_offset) or 0,
        )
        markers.append(marker)
    return markers


def find_unmarked_gap(directory: Path, base: int) -> int | None:
    """Return the start of the gap after the segment, if its last index entries may have no markers.

    A restore for tierd wrote such entries up to release 0.3.0. Raises OSError.
    """
    path = directory / segment_file(base, Suffix.TXN_INDEX)
    with suppress(FileNotFoundError, CorruptFile):  # a corrupt index is rebuilt on first use
        if any(map(_is_from_old_restore, parse_txn_index(read_index_tail(path, TXN_ENTRY_BYTES))[-1:])):
            entries = takewhile(_is_from_old_restore, reversed(parse_txn_index(path.read_bytes())))
            return min(entry.marker_offset for entry in entries)
    return None


def _is_from_old_restore(entry: AbortedEntry) -> bool:
    """Return whether this entry may be one that a restore up to release 0.3.0 wrote without a marker.

    After a real marker, the last stable offset is never the start of the transaction that has just ended.
    """
    return entry.last_stable == entry.first_offset


@dataclass(frozen=True, slots=True)
class GapMarkerWriter:
    """Writes markers into the closed segments of *directory*. The methods raise CorruptFile, DiskFull and OSError.

    Handle the gaps from the last to the first, because the markers of each depend on the aborts after it.
    """

    disk: Disk
    directory: Path
    bases: Sequence[int]
    open_at_end: Collection[Transaction]
    """They will be aborted after the end of the log."""
    epoch_at: EpochLookup

    def plan(
        self, base: int, gap: Span, transactions: Collection[Transaction], continuing: Container[int] = ()
    ) -> MarkerPlan:
        """Call `place_markers` for the *gap* after the segment *base*."""
        return place_markers(transactions, gap, self._iter_aborted_after(base), continuing)

    def abort(self, base: int, entries: Sequence[AbortedEntry], producers: Iterable[ProducerEntry]) -> None:
        """Append the planned *entries* and their markers to the segment *base*."""
        self._append(self._measure(base, entries[0].marker_offset), entries, producers)
        self._write_index(base, [*self._read_index(base), *entries])

    def repair(self, base: int, gap: Span, before_index_change: Callable[[int], None] = lambda _: None) -> None:
        """Add the markers at a gap that `find_unmarked_gap` has found. It can be repeated, also after a crash."""
        entries = self._read_index(base)
        earlier = [entry for entry in entries if entry.marker_offset < gap[0]]
        unmarked = entries[len(earlier) :]
        transactions = [(entry.first_offset, entry.producer_id) for entry in unmarked]
        plan = self.plan(base, gap, transactions)
        keeps_index = bool(plan.unplaced) or _list_producers(plan.entries) == _list_producers(unmarked)
        wanted = unmarked if keeps_index else plan.entries
        extent = self._measure(base, gap[0])
        markers_bytes = sum(map(len, encode_markers(unmarked, (), 0, self.epoch_at)))
        has_other_batches = extent.file_bytes > extent.valid_bytes + markers_bytes or _has_records_after(extent)
        has_markers = self._measure(base, gap[1]).next_offset > unmarked[-1].marker_offset
        is_truncated = extent.next_offset < extent.indexed_to <= gap[0]  # its validation records that loss
        if has_other_batches or is_truncated or (has_markers and keeps_index):
            return
        log.warning("repairing the aborts at a gap in a restored log", extra={"log": str(extent.files.path())})
        producers: list[ProducerEntry] = []
        with suppress(CorruptFile):  # no reader compares the epochs of a stored marker
            producers = load_producers_at(self.directory, gap[0]).entries()
        self._append(extent, wanted, producers)
        if not keeps_index:
            before_index_change(base)
            self._write_index(base, [*earlier, *wanted])

    def _iter_aborted_after(self, base: int) -> Iterable[Transaction]:
        for later in (later for later in self.bases if later > base):
            yield from ((entry.first_offset, entry.producer_id) for entry in self._read_index(later))
        yield from self.open_at_end

    def _measure(self, base: int, stop: int) -> SegmentExtent:
        return measure_segment(SegmentFiles(self.directory, base), stop=stop)

    def _append(
        self, extent: SegmentExtent, entries: Sequence[AbortedEntry], producers: Iterable[ProducerEntry]
    ) -> None:
        """The segment keeps its mtime and its largest timestamp, on which retention and the time index depend."""
        path = extent.files.path()
        append_ms = path.stat().st_mtime_ns // 1_000_000
        timestamp_ms = min(append_ms, extent.largest_timestamp_ms or append_ms)
        markers = b"".join(encode_markers(entries, producers, timestamp_ms, self.epoch_at))
        with closing(self.disk.open(path)) as file:
            file.pwrite(markers, extent.valid_bytes)
            file.truncate(extent.valid_bytes + len(markers))
            self.disk.set_mtime(path, append_ms)
            file.fsync()

    def _read_index(self, base: int) -> list[AbortedEntry]:
        path = self.directory / segment_file(base, Suffix.TXN_INDEX)
        return parse_txn_index(path.read_bytes(), str(path)) if path_exists(path) else []

    def _write_index(self, base: int, entries: Sequence[AbortedEntry]) -> None:
        path = self.directory / segment_file(base, Suffix.TXN_INDEX)
        if entries:
            write_atomically(self.disk, path, encode_txn_index(entries))
        else:
            self.disk.unlink(path)
            self.disk.fsync_dir(self.directory)


def _has_records_after(extent: SegmentExtent) -> bool:
    """Return whether the few bytes after *extent* have a batch that is not a marker. A torn one is from a repair."""
    path = extent.files.path()
    with path.open("rb") as file, suppress(CorruptFile):
        file.seek(extent.valid_bytes)
        return any(not header.control for _, header in iter_batches(memoryview(file.read()), str(path)))
    return False


def _list_producers(entries: Iterable[AbortedEntry]) -> list[int]:
    return [entry.producer_id for entry in entries]


# --- Writes the abort markers again that a closed segment has lost (ENGINE.md, "Lost files"). Event loop thread only.
# The transaction index still has their entries, but that is not enough. A consumer needs the marker to see where the
# aborted records end, and a segment without batches is uploaded without its indexes.
def write_lost_markers(
    context: LogContext, segments: SegmentList, segment: Segment, stop: int, epoch_at: Callable[[int], int | None]
) -> None:
    """Durably append the indexed markers that follow the last batch of *segment*, which is validated and ends at
    *stop*. The call can be repeated. Raises CorruptFile, RepairInProgress, DiskFull, OSError."""
    end = measure_segment(SegmentFiles(segment.directory, segment.base)).next_offset
    entries = list(context.indexes.aborted(segment, stop).since(end))
    if not entries:
        return
    producers: list[ProducerEntry] = []
    with suppress(CorruptFile):  # no reader compares the epochs of a stored marker
        producers = load_producers_at(segment.directory, stop).entries()
    largest = segment.largest_timestamp()
    timestamp_ms = segment.append_ms if largest is None else largest[0]
    markers = b"".join(encode_markers(entries, producers, timestamp_ms, epoch_at))
    with closing(context.disk.open(segment.handle.path)) as file:
        file.pwrite(markers, segment.size_bytes)
        context.disk.set_mtime(segment.handle.path, segment.append_ms)
        file.fsync()
    reopen_segment(context, segments, segment, segment.size_bytes + len(markers), has_txn_index=True)

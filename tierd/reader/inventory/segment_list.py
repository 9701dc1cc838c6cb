"""A partition's segments for readers. Those of a long partition are listed window by window, on demand. Blocking."""

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from heapq import merge
from itertools import batched, chain, islice
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple, Self
from weakref import WeakSet

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.reader.catalog.overlap_resolution import epoch_at, find_unique_offsets, missing_ranges
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState, from_row, to_row
from tierd.reader.catalog.segment_loader import ListedSegment, group_segments, load_row, rows_from_head
from tierd.reader.inventory.head_summary import EntryBlock, HeadSummary, SpillFile, load_summary
from tierd.reader.inventory.partition_scanner import PartitionScanner, RunsAfter
from tierd.reader.listing.folders import PAGE_SEGMENTS, list_bases
from tierd.reader.listing.partition_windows import BlockStore, PackedSequence, split_into_windows
from tierd.remote.format.head_pages import HeadEntry, segment_tag
from tierd.remote.format.heads import ALL_OFFSETS, Head
from tierd.remote.format.rewrites import is_rewritten, is_thinned
from tierd.remote.object_keys import Keys
from tierd.remote.wrappers.overlay import remove_overlays

KEPT_SEGMENTS = 128
"""The first windows of a partition stay loaded up to this many segments, so that a short plan is listed only once."""
_FIRST_WINDOW_SEGMENTS = 40
_MAX_BRIDGED_SEGMENTS = 30
"""Listing this many segments that are not needed is cheaper than another request."""


class TimeBounds(NamedTuple):
    """The times and size of one or more segments, with the meaning that they have in a `RemoteSegment`."""

    smallest_timestamp_ms: int
    largest_timestamp_ms: int | None
    append_ms: int
    size_bytes: int


TimeFilter = Callable[[TimeBounds], bool]
ExclusionTest = Callable[[int, int, int], bool]
"""Receives the start, the stop and the sum of the tags of some segments, and returns whether they can be skipped."""


@dataclass(frozen=True, eq=False)
class SegmentWindow:
    """What a complete scan would find in offsets [start, stop). No readable segment spans either bound."""

    start: int
    stop: int
    rows: Sequence[CatalogSegment]
    """The readable segments, ascending. Those of different replicas may overlap with identical records."""
    lost_segments: Sequence[RemoteSegment] = ()
    """The segments that the head lists, but whose objects are missing."""

    @classmethod
    def of(cls, span: Span, rows: Sequence[CatalogSegment], head: HeadSummary | None, keys: Keys) -> Self:
        if head is None:
            return cls(*span, rows)
        entries = (entry for gap in missing_ranges(rows, *span) for entry in head.read_between(*gap))
        lost = rows_from_head(keys, head.with_entries(tuple(entries)), except_for=())
        return cls(*span, rows, [row.remote for row in lost])


@dataclass(frozen=True, slots=True)
class OlderSegments:
    """The segments that precede the listed end of a long partition. Methods raise CorruptFile for a corrupt page."""

    scanner: PartitionScanner
    head: HeadSummary
    runs_after: RunsAfter

    def entries(
        self, start: int, stop: int, wanted: TimeFilter, is_excluded: ExclusionTest | None
    ) -> Iterator[HeadEntry]:
        """Yield the *wanted* entries that have offsets in [start, stop), unless excluded. Other pages stay unread."""
        for block in self.head.blocks:
            if not (start < stop and block.overlaps(start, stop) and wanted(_block_bounds(block))):
                continue
            has_empty, span = block.totals.segments < block.count, (block.spans[0][0], block.spans[-1][1])
            if is_excluded and not has_empty and is_excluded(*span, block.totals.segments_tag):
                continue
            for entry in block.read_entries():
                is_wanted = start < entry.next_base and entry.base < stop and wanted(_entry_bounds(entry))
                if is_wanted and not (is_excluded and is_excluded(entry.base, entry.next_base, segment_tag(entry))):
                    yield entry

    def find_spans(
        self, start: int, stop: int, wanted: TimeFilter, is_excluded: ExclusionTest | None
    ) -> Iterator[Span]:
        """Yield ranges that include the wanted entries and all gaps, which a segment may have filled since the head."""
        entries = self.entries(start, stop, wanted, is_excluded)
        selected = ((max(start, entry.base), min(stop, entry.next_base)) for entry in entries)
        spans = merge(selected, uncovered(self.head.spans, start, stop))
        return _join_spans(spans, sum(block.totals.offsets for block in self.head.blocks) // self.head.entry_count)

    def load(self, start: int, stop: int) -> SegmentWindow:
        """List offsets [start, stop), and more until there is an intact segment of the head at both ends.

        Such a segment wins against all that overlap it, so the objects beyond it cannot affect the window.
        """
        bucket, margin = self.scanner.bucket, 0
        while True:
            head, is_first, is_last = self._cut_head(start, stop, margin)
            first, last = head.entries[0], head.entries[-1]
            folder = bucket.keys.partition_folder(head.topic, head.topic_id, head.partition)
            objects = list_bases(bucket.store, folder, 0 if is_first else first.base, last.next_base, head.entry_count)
            rows = self.scanner.find_readable(group_segments(bucket.keys, objects), head, self.runs_after)
            named = {entry.segment_id for entry in head.entries}
            intact = [row.remote for row in rows if row.remote.segment_id in named]
            begin = 0 if is_first else next((item.base for item in intact if item.base <= start), None)
            end = next((item.next_base for item in reversed(intact) if item.next_base >= stop), None)
            if begin is not None and (end is not None or is_last):
                end = max(stop, last.next_base) if end is None else end
                rows = [row for row in rows if begin <= row.remote.base < end]
                return SegmentWindow.of((begin, end), rows, self.head, bucket.keys)
            margin = 8 * margin or 2

    def list_if_changed(self, window: SegmentWindow) -> list[RemoteSegment]:
        """Return the head's segments in *window* if a rewrite may have replaced some of them since, or else none."""
        rewritten = {row.remote.segment_id for row in window.rows if is_rewritten(row.remote.segment_id)}
        if not (rewritten or window.lost_segments):
            return []
        head = self.head.with_entries(tuple(self.head.read_between(window.start, window.stop)))
        named = [row.remote for row in rows_from_head(self.scanner.bucket.keys, head, except_for=())]
        return named if window.lost_segments or rewritten - {item.segment_id for item in named} else []

    def read_all(self, stop: int) -> Iterator[CatalogSegment]:
        """Yield the readable segments that start below *stop*, from one listing of the partition's folder."""
        head, store, keys = self.head, self.scanner.bucket.store, self.scanner.bucket.keys
        folder = keys.partition_folder(head.topic, head.topic_id, head.partition)
        entries = (entry for block in head.blocks for entry in block.read_entries())
        for window in split_into_windows(keys, folder, entries, store.list(folder), self._add_spans, itemgetter(0)):
            listed = [item for _, item in window if isinstance(item, ListedSegment)]
            named = head.with_entries(tuple(item for _, item in window if isinstance(item, HeadEntry)))
            yield from (
                row for row in self.scanner.find_readable(listed, named, self.runs_after) if row.remote.base < stop
            )

    def _add_spans(
        self, entries: Sequence[HeadEntry], listed: Sequence[ListedSegment]
    ) -> Iterator[tuple[Span, HeadEntry | ListedSegment]]:
        """Only its manifest shows where a segment without an entry ends."""
        bucket, spans = self.scanner.bucket, {entry.segment_id: (entry.base, entry.next_base) for entry in entries}
        yield from ((spans[entry.segment_id], entry) for entry in entries)
        unnamed = [item for item in listed if item.name.segment_id not in spans]
        with bucket.transfers.group() as group:
            rows = filter(None, group.imap(lambda item: load_row(bucket.store, bucket.keys, item, {}), unnamed))
            spans |= {row.remote.segment_id: (row.remote.base, row.remote.next_base) for row in rows}
        yield from ((spans[item.name.segment_id], item) for item in listed if item.name.segment_id in spans)

    def _cut_head(self, start: int, stop: int, margin: int) -> tuple[Head, bool, bool]:
        """Return a head with the entries around [start, stop), and whether they include the first and the last one."""
        before = [*islice(self.head.read_backwards(start + 1), margin + 1)]
        entries, reaching = before[::-1], sum(entry.next_base >= stop for entry in before)
        later = self.head.read_between(before[0].next_base if before else 0, ALL_OFFSETS)
        while reaching <= margin and (entry := next(later, None)) is not None:
            entries.append(entry)
            reaching += entry.next_base >= stop
        return self.head.with_entries(tuple(entries)), len(before) <= margin, reaching <= margin


class Replacement(NamedTuple):
    segments: SegmentList
    """The partition according to a later head."""
    rows: Sequence[CatalogSegment]
    """Those of its segments that have the missed offsets, without a gap."""


class RewriteFollower:
    """Finds the segments that have replaced those of a read, once their objects are deleted. Thread-safe.

    It sends no request before a read has missed something.
    """

    def __init__(self, scanner: PartitionScanner, head_key: str, runs_after: RunsAfter, planned: SegmentWindow) -> None:
        """*planned* is the tail of the read's list. Its last segments may be converted from the write-ahead log."""
        self._scanner = replace(scanner, bucket=replace(scanner.bucket, store=remove_overlays(scanner.bucket.store)))
        self._head_key, self._runs_after, self._planned = head_key, runs_after, planned
        self._lock = threading.Lock()
        self._head: HeadSummary | None = None
        self._latest: SegmentList | None = None
        self.may_lack_values = False
        """Whether a record after the planned end may have superseded one that the read would have returned."""

    def find_replacement(self, used: SegmentList, segment: RemoteSegment, start: int) -> Replacement | None:
        """Look for *segment* from *start* on in a later list than *used*. Raises RemoteUnavailable."""
        with self._lock:
            if self._latest is None or self._latest is used or not _has_other_rows(self._latest, segment, start):
                self._refresh()
            if self._latest is None or self._latest is used:
                return None
            rows = list(self._latest.rows(start, segment.next_base))
            return Replacement(self._latest, rows) if self._accept([segment], rows, (start, ALL_OFFSETS)) else None

    def reload(self, window: SegmentWindow, planned: Sequence[RemoteSegment], span: Span) -> SegmentWindow:
        """Return a later head's window for *span* if it has all *planned* segments' records, and otherwise *window*."""
        with self._lock, suppress(CorruptFile):
            self._refresh()
            if self._head is not None:
                later = OlderSegments(self._scanner, self._head, self._runs_after).load(*span)
                return later if self._accept(planned, later.rows, span) else window
        return window

    def _accept(self, planned: Sequence[RemoteSegment], rows: Sequence[CatalogSegment], span: Span) -> bool:
        """Return whether *rows* have the offsets of *planned* in *span* with the same leader epochs."""
        assert self._head is not None
        for segment in planned:
            row = CatalogSegment(remote=segment, state=CopyState.COPY_FINISHED)
            if intersect(find_unique_offsets(row, rows, 0, follows_elections=False), *span):
                return False
        new_ids = {row.remote.segment_id for row in rows} - {segment.segment_id for segment in planned}
        self.may_lack_values |= any(map(is_thinned, new_ids)) and self._head.end_offset > self._planned.stop
        return True

    def _refresh(self) -> None:
        with suppress(CorruptFile):  # the read reports what it has missed
            head = load_summary(self._scanner.bucket, self._head_key, SpillFile(None), self._head, is_lazy=True)
            if head is None or not head.has_rewritten or head.last_entry is None or head == self._head:
                return
            older = OlderSegments(self._scanner, head, self._runs_after)
            tail = older.load(head.last_entry.base, head.last_entry.next_base)
            later = [row for row in self._planned.rows if row.remote.next_base > tail.stop]
            rows = sorted([*tail.rows, *later], key=lambda row: row.remote.base)
            tail = replace(tail, stop=max(tail.stop, self._planned.stop), rows=rows)
            self._head, self._latest = head, SegmentList(tail, None, older)


def _has_other_rows(segments: SegmentList, segment: RemoteSegment, offset: int) -> bool:
    return any(row.remote.segment_id != segment.segment_id for row in segments.rows(offset, offset + 1))


class SegmentList:
    """The segments of one partition, for readers.

    It does not depend on later scans. Use it from one thread at a time. Methods raise RemoteUnavailable.
    """

    def __init__(
        self,
        tail: SegmentWindow,
        corrupt_head: str | None = None,
        older: OlderSegments | None = None,
        scan_completely: Callable[[], SegmentList | None] = lambda: None,
        *,
        follower: RewriteFollower | None = None,
    ) -> None:
        self.follower = follower
        self.tail = tail
        """The end of the partition, or all of it."""
        self.corrupt_head = corrupt_head
        """The key of the head if it or one of its pages does not parse. Loading a window may set it."""
        self._older, self._scan_completely = older, scan_completely
        self._windows: WeakSet[SegmentWindow] = WeakSet()
        """The windows that are kept, or that a read refers to."""
        self._kept: list[SegmentWindow] = []

    def windows(
        self, start: int, stop: int, wanted: TimeFilter = lambda _: True, is_excluded: ExclusionTest | None = None
    ) -> Iterator[tuple[Span, SegmentWindow]]:
        """Yield ascending parts of [start, stop), each with a window that contains it.

        The offsets between them are in segments that are not *wanted*, or are excluded.
        """
        if self._older is not None and start < (end := min(stop, self.tail.start)):
            try:
                for span in self._older.find_spans(start, end, wanted, is_excluded):
                    yield span, self._find_window(*span) or self._load_window(*span)
                    start = span[1]
                start = end
            except CorruptFile:
                self._stop_using_pages()
        if start < stop:
            yield (start, stop), self.tail

    def window_at(self, offset: int) -> SegmentWindow:
        return self._find_window(offset, offset + 1) or next(self.windows(offset, ALL_OFFSETS))[1]

    def rows(self, start: int, stop: int, wanted: TimeFilter = lambda _: True) -> Iterator[CatalogSegment]:
        """Yield the readable segments that have offsets in [start, stop): the *wanted* ones, and perhaps others."""
        previous = -1
        for (first, end), window in self.windows(start, stop, wanted):
            for row in window.rows:
                if first < row.remote.next_base and previous < row.remote.base < end:
                    previous = row.remote.base
                    yield row

    def read_all(self, start: int) -> Iterator[CatalogSegment]:
        """Like `rows` from *start* on, but with fewer requests, and with bounded memory whatever is missing.

        Raises CorruptFile for a page.
        """
        older = () if self._older is None else self._older.read_all(self.tail.start)
        return (row for row in chain(older, self.tail.rows) if row.remote.next_base > start)

    def bases_before(self, offset: int, count: int) -> list[int]:
        """Return the base offsets of up to *count* segments that start below *offset*, descending."""
        bases = [row.remote.base for row in reversed(self.tail.rows) if row.remote.base < offset][:count]
        if self._older is None:
            return bases
        try:
            entries = self._older.head.read_backwards(min(offset, self.tail.start))
            return [*bases, *(entry.base for entry in islice(entries, count - len(bases)))]
        except CorruptFile:
            self._stop_using_pages()
            return self.bases_before(offset, count)

    def find_epoch_before(self, stop: int) -> tuple[int, int] | None:
        """Return the last offset below *stop* whose leader epoch is known, and that epoch.

        It is thread-safe, and sends no request.
        """
        older, tail = self._older, self.tail
        if index := bisect_left(tail.rows, stop, key=lambda row: row.remote.base):
            segment = tail.rows[index - 1].remote
            stop, epochs = min(stop, segment.next_base), segment.epochs
        else:
            stop, epochs = min(stop, tail.start), () if older is None else older.head.lineage
        epoch = epoch_at(epochs, stop - 1)
        return None if epoch is None else (stop - 1, epoch)

    def time_bounds(self, start: int, stop: int) -> Iterator[TimeBounds | RemoteSegment]:
        """Yield bounds that together cover the segments in [start, stop). No page is read."""
        yield from self._tail_segments(start, stop)
        for block in self._older_blocks(start, stop):
            if block.page is None:
                yield from (_entry_bounds(e) for e in block.read_entries() if start < e.next_base and e.base < stop)
            else:
                yield _block_bounds(block)

    def has_gap(self, start: int, stop: int) -> bool:
        """Return whether [start, stop) is known to have a gap. No page is read."""
        older = (span for block in self._older_blocks(start, stop) for span in block.spans)
        return not covers(
            [*older, *((item.base, item.next_base) for item in self._tail_segments(start, stop))], start, stop
        )

    def estimate_bytes(self, start: int, stop: int, wanted: Callable[[TimeBounds | RemoteSegment], bool]) -> int:
        """Return about the size of the wanted segments in [start, stop). No page is read, and each counts in full."""
        return sum(item.size_bytes for item in self.time_bounds(start, stop) if wanted(item))

    def older_entries(
        self, start: int, stop: int, wanted: TimeFilter, is_excluded: ExclusionTest | None
    ) -> Iterator[HeadEntry]:
        """Yield the head's wanted entries in [start, stop) before the tail. They end early at a corrupt page."""
        if self._older is not None:
            with suppress(CorruptFile):  # `windows` deals with it
                yield from self._older.entries(start, min(stop, self.tail.start), wanted, is_excluded)

    def _tail_segments(self, start: int, stop: int) -> Iterator[RemoteSegment]:
        return (row.remote for row in self.tail.rows if start < row.remote.next_base and row.remote.base < stop)

    def _older_blocks(self, start: int, stop: int) -> Iterator[EntryBlock]:
        blocks = self._older.head.blocks if self._older is not None and start < self.tail.start else ()
        return (block for block in blocks if block.overlaps(start, min(stop, self.tail.start)))

    def _find_window(self, start: int, stop: int) -> SegmentWindow | None:
        return next((window for window in self._windows if window.start <= start and stop <= window.stop), None)

    def _load_window(self, start: int, stop: int) -> SegmentWindow:
        if self._older is None:
            return self.tail
        window = self._older.load(start, stop)
        if self.follower is not None and (planned := self._older.list_if_changed(window)):
            window = self.follower.reload(window, planned, (start, stop))
        self._windows.add(window)
        if sum(len(item.rows) + 1 for item in (*self._kept, window)) <= KEPT_SEGMENTS:
            self._kept.append(window)
        return window

    def _stop_using_pages(self) -> None:
        """A page is corrupt, or it was replaced and swept since the scan."""
        complete = self._scan_completely() or SegmentList(SegmentWindow(0, 0, ()))
        self.tail, self.corrupt_head, self._older = complete.tail, complete.corrupt_head, None


def _entry_bounds(entry: HeadEntry) -> TimeBounds:
    """An unknown smallest timestamp counts as -1, because such a segment may hide timestamps."""
    smallest_ms = -1 if entry.smallest_timestamp_ms is None else entry.smallest_timestamp_ms
    append_ms = END_OF_TIME_MS if entry.append_ms is None and entry.size_bytes else entry.append_ms or 0
    return TimeBounds(smallest_ms, entry.largest_timestamp_ms, append_ms, entry.size_bytes)


def _block_bounds(block: EntryBlock) -> TimeBounds:
    totals = block.totals
    smallest_ms = totals.smallest_timestamp_ms if totals.bounded_segments == block.count else None
    append_ms = END_OF_TIME_MS if totals.append_ms is None else totals.append_ms
    return TimeBounds(smallest_ms or -1, totals.largest_timestamp_ms, append_ms, totals.size_bytes)


def _join_spans(spans: Iterable[Span], segment_offsets: int) -> Iterator[Span]:
    """Join close ranges into those of one listing. A segment has about *segment_offsets* offsets."""
    joined, count, limit = None, 0, _FIRST_WINDOW_SEGMENTS
    for start, stop in spans:
        if joined is not None and start - joined[1] > _MAX_BRIDGED_SEGMENTS * segment_offsets:
            yield joined
            joined, count = None, 0
        count += 1 if joined is None else 1 + (start - joined[1]) // max(1, segment_offsets)
        joined = (start if joined is None else joined[0]), stop
        if count >= limit:
            yield joined
            joined, count, limit = None, 0, PAGE_SEGMENTS
    if joined is not None:
        yield joined


# --- All readable segments of a partition, for work over the whole archive. The rows are on disk, in blocks. Blocking.
_BLOCK_ROWS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockSummary:
    """What is in memory of some consecutive rows, so that most questions need not read them."""

    indexes: range
    spans: Sequence[Span]
    """The merged offset ranges."""
    offsets: int
    """It exceeds the offsets in `spans` if segments overlap."""
    file_bytes: int
    """The size of the logs and their indexes."""
    latest_ms: int
    """The latest append time or timestamp."""
    has_all_records: bool
    has_transaction_index: bool
    by_key: Mapping[str, int]
    """The index of the last row with each encryption key."""

    @classmethod
    def of(cls, first: int, rows: Sequence[CatalogSegment]) -> Self:
        segments = [row.remote for row in rows]
        return cls(
            indexes=range(first, first + len(rows)),
            spans=merge_spans((item.base, item.next_base) for item in segments),
            offsets=sum(item.next_base - item.base for item in segments),
            file_bytes=sum(item.size_bytes + item.indexes_bytes for item in segments),
            latest_ms=max(max(item.append_ms, item.largest_timestamp_ms or 0) for item in segments),
            has_all_records=all(row.has_all_records for row in rows),
            has_transaction_index=any(item.layout.transaction is not None for item in segments),
            by_key={item.key_id: at for at, item in enumerate(segments, first) if item.key_id is not None},
        )


def create_block_store(directory: Path | None) -> BlockStore:
    """Return a store with an unnamed file in *directory*. Without one, or on a full disk, its blocks stay in memory."""
    spill = SpillFile(directory)
    return BlockStore(lambda raw: spill.put(raw).read)


class SegmentTable:
    """Ascending rows, which any thread may read. A read raises OSError if the temporary file is damaged."""

    def __init__(self, store: BlockStore, rows: Iterable[CatalogSegment], unlisted: Sequence[Span] = ()) -> None:
        self.unlisted = unlisted
        """The offsets before the rows for which the head has segments that were not listed."""
        self.rows = PackedSequence(store, to_row, from_row)
        self.blocks: list[BlockSummary] = []
        for block in batched(rows, _BLOCK_ROWS, strict=False):
            self.blocks.append(BlockSummary.of(len(self.rows), block))
            self.rows.add_block(block)

    @property
    def spans(self) -> list[Span]:
        return merge_spans(span for block in self.blocks for span in block.spans)

    @property
    def has_overlaps(self) -> bool:
        return sum(block.offsets for block in self.blocks) > sum(stop - start for start, stop in self.spans)

    def select(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[int, CatalogSegment]]:
        """Yield the rows of the *wanted* blocks, with their indexes."""
        for block in filter(wanted, self.blocks):
            yield from enumerate(self.rows.read(block.indexes.start, block.indexes.stop), block.indexes.start)

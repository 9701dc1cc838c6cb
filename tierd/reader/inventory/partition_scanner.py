"""Derives a partition's catalog rows and client-visible offsets from the listing of its objects. Blocking."""

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import PendingGap, Span, merge_spans
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import find_fault
from tierd.reader.catalog.overlap_resolution import (
    OverlapCriteria,
    RunStart,
    SegmentSelection,
    epochs_from_manifests,
    find_history_segment,
    last_epoch,
    limit_to_own_run,
    missing_ranges,
    newest_segment,
    select_segments,
)
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import ListedSegment, load_row, rows_from_head
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.listing.folders import PAGE_SEGMENTS
from tierd.reader.segments.producer_state import load_seed
from tierd.reader.segments.segment_objects import NO_CACHE, SegmentCache, read_epoch_checkpoint
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.format.heads import Head, LossMap
from tierd.remote.format.node_reports import find_stored_ms
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.format.views import ArchivedPartition, EpochStart, RemotePartition
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.view import LogSeed

log = logging.getLogger(__name__)

RunsAfter = Callable[[int], Sequence[RunStart]]
"""Returns a partition's runs from the claims: at least those after the given epoch."""


@dataclass(frozen=True, slots=True)
class PartitionInventory:
    """The result of scanning one partition."""

    view: ArchivedPartition
    newest_ms: int
    """The append time of the newest segment, or 0."""
    removed: tuple[Uuid, ...] = ()
    """The segments that are no longer visible to readers."""
    durable_ranges: tuple[tuple[int, int], ...] = ()
    """Ascending offset ranges that no writer will change: below the log start, or in intact segments of the head."""
    head: HeadSummary | None = None
    """The head that was scanned. `PartitionScanner` leaves this field to its caller."""
    is_provisional: bool = False
    """Whether something could not be read, so that the next scan must retry even if the listing is unchanged."""
    broken_outer_segments: tuple[SegmentName, ...] = ()
    """Unloadable committed segments before or after the view's offset range. They are not reported as gaps."""
    listed_from: int = 0
    """If not 0, the catalog lacks the segments below this offset, and `view` describes them from the head."""
    unlisted_deleted: tuple[SegmentName, ...] = ()
    """The segments below the log start offset that have objects, although the head omits them."""
    stored_ms: int | None = None
    """When the bucket stored the manifest of the last segment. None if that was not listed."""


@dataclass(frozen=True, slots=True)
class LogHistory:
    """The leader epochs and transaction state at the end of the newest segment."""

    epochs: tuple[EpochStart, ...] = ()
    open_from: int | None = None
    """The first offset of the oldest open transaction, or None."""
    is_provisional: bool = False
    """Whether the segment cannot be read yet, because its encryption key is missing or it is in Glacier."""


@dataclass(frozen=True, slots=True)
class PartitionScanner:
    """Scans one partition and updates the catalog. Usable from any thread."""

    bucket: Bucket
    catalog: Catalog
    cache: SegmentCache = NO_CACHE
    reads_history: bool = True

    def scan(
        self,
        part: PartitionId,
        listed: Sequence[ListedSegment],
        head: Head | None,
        runs_after: RunsAfter,
        *,
        from_base: int = 0,
    ) -> PartitionInventory:
        """Update the partition's catalog rows from a listing, and return its resulting state.

        *listed* has the partition's segments. Catalog rows that start below *from_base* are ignored.
        Raises RemoteUnavailable.
        """
        known = {row.remote.segment_id: row for row in self.catalog.segments_to_reload(part, from_base, MAX_OFFSET)}
        rows = self._rows(listed, head, known)
        runs = _find_runs(rows, head, runs_after)
        head = head and limit_to_own_run(head, runs)
        selection, history = self._select(part, rows, head, runs)
        authoritative = selection.readable
        removed = self._update_catalog(part, rows, authoritative, known)
        broken = [found for found in listed if found.name.segment_id not in rows]
        end = self._end(broken, selection, head)
        view = _build_view(part, selection, history, end)
        if head is not None and head.kept_from is not None:
            view = replace(view, kept_from=head.kept_from)
        losses = LossMap.of(head)
        awaited = tuple(self._pending_gaps(view.remote.lost, authoritative, losses))
        view = replace(view, awaited=awaited, remote=replace(view.remote, accepted=losses.gap_spans))
        if losses.purged:
            view = replace(view, remote=replace(view.remote, purged=losses.purged_spans))
            self.catalog.purged.add(part, losses.purged_spans)
        return PartitionInventory(
            view,
            max((row.remote.append_ms for row in authoritative), default=0),
            removed,
            () if head is None else _durable_ranges(authoritative, head),
            is_provisional=history.is_provisional or any(found.committed for found in broken),
            broken_outer_segments=_outer_segments(broken, view, head),
            unlisted_deleted=() if head is None else _find_unlisted_deleted(listed, head),
            stored_ms=self._find_stored_ms(authoritative[-1], listed) if authoritative else None,
        )

    def _find_stored_ms(self, row: CatalogSegment, listed: Sequence[ListedSegment]) -> int | None:
        for found in reversed(listed):
            if found.name.segment_id == row.remote.segment_id and found.committed:
                return find_stored_ms(self.bucket.store, found.objects[ObjectKind.MANIFEST])
        return None

    def find_readable(self, listed: Sequence[ListedSegment], head: Head, runs_after: RunsAfter) -> list[CatalogSegment]:
        """Return the segments that `scan` would, without using the catalog. Raises RemoteUnavailable."""
        rows = self._rows(listed, head, {})
        return select_segments(*self._with_missing(rows, head, _find_runs(rows, head, runs_after))).readable

    def _with_missing(
        self, rows: dict[Uuid, CatalogSegment], head: Head | None, runs: Sequence[RunStart]
    ) -> tuple[list[CatalogSegment], OverlapCriteria]:
        missing = [] if head is None else rows_from_head(self.bucket.keys, head, except_for=rows)
        return [*rows.values(), *missing], OverlapCriteria.of(head, runs, (row.remote.segment_id for row in missing))

    def _pending_gaps(
        self, lost: Sequence[Span], authoritative: Sequence[CatalogSegment], losses: LossMap
    ) -> Iterator[PendingGap]:
        for start, stop in losses.list_unaccepted(lost):
            earlier = [row.remote for row in authoritative if row.remote.base < start]
            try:
                open_from = _open_from(load_seed(self.bucket, earlier))
            except KeyMissing, ObjectArchived:
                open_from = None  # clients cannot read that segment either
            yield PendingGap(start, stop, start if open_from is None else open_from)

    def _rows(
        self, listed: Sequence[ListedSegment], head: Head | None, known: dict[Uuid, CatalogSegment]
    ) -> dict[Uuid, CatalogSegment]:
        """Return rows for the complete segments, and for the empty ranges that only the head records."""
        named = {entry.segment_id: entry for entry in head.entries} if head else {}
        sizes = {info.key: info.size for found in listed for info in found.objects.values()}
        load = partial(load_row, self.bucket.store, self.bucket.keys, head_entries=named)
        loaded: dict[Uuid, CatalogSegment | None] = {}
        without_entry = []
        for found in listed:
            segment_id = found.name.segment_id
            row = known.get(segment_id)
            # If the head no longer lists a segment, read its manifest to learn which claim epoch uploaded it.
            left_out = head is not None and row is not None and row.owner_epoch is None and segment_id not in named
            if row is None or left_out or find_fault(row, sizes) is not None or self._is_rewritten(row, found):
                if segment_id in named:
                    row = load(found)
                else:
                    without_entry.append(found)
            loaded[segment_id] = row
        with self.bucket.transfers.group() as group:  # each needs a request for its manifest
            for found, row in zip(without_entry, group.imap(load, without_entry), strict=True):
                loaded[found.name.segment_id] = row
        rows = {segment_id: row for segment_id, row in loaded.items() if row is not None}
        if head is not None:
            with_objects = {key for key, entry in named.items() if entry.size_bytes}
            empty = rows_from_head(self.bucket.keys, head, except_for=with_objects)
            rows |= {row.remote.segment_id: row for row in empty}
        return rows

    def _is_rewritten(self, row: CatalogSegment, found: ListedSegment) -> bool:
        """Return whether the objects were rewritten, as by a bucket copy, or may have a new encryption key."""
        log_info, indexes = found.objects[ObjectKind.LOG], found.objects[ObjectKind.INDEXES]
        if row.remote.key_id is not None and row.remote.key_id not in self.bucket.ring.ids:
            return True
        if row.remote.log_crc is not None and row.remote.indexes_crc is not None:
            return False  # the reader compares the checksums before it accepts a new ETag
        return (row.remote.log_etag or "", row.remote.indexes_etag or "") != (log_info.etag, indexes.etag)

    def _select(
        self, part: PartitionId, rows: dict[Uuid, CatalogSegment], head: Head | None, runs: Sequence[RunStart]
    ) -> tuple[SegmentSelection, LogHistory]:
        """Return the partition's segments, and the history at the end of the readable ones."""
        candidates, criteria = self._with_missing(rows, head, runs)
        newest = find_history_segment(rows.values(), criteria)
        epochs = () if newest is None else self._checkpoint(part, newest)
        selection = select_segments(candidates, criteria, epochs)
        if criteria.has_owner and not self.reads_history:
            return selection, LogHistory(is_provisional=True)
        readable = selection.readable
        last = newest_segment(row for row in readable if row.remote.size_bytes)
        return selection, LogHistory() if last is None else self._history(part, readable, last)

    def _checkpoint(self, part: PartitionId, row: CatalogSegment) -> tuple[EpochStart, ...]:
        """Return the segment's leader epoch checkpoint, which the catalog caches once it could be read."""
        key, segment_id = f"checkpoint/{part}", str(row.remote.segment_id)
        cached = json.loads(self.catalog.get(key) or "{}")
        if segment_id in cached:
            return tuple(EpochStart(*entry) for entry in cached[segment_id])
        if epochs := read_epoch_checkpoint(self.bucket, row.remote):
            self.catalog.put(key, json.dumps({segment_id: [(entry.epoch, entry.start) for entry in epochs]}))
        return epochs

    def _history(self, part: PartitionId, rows: Sequence[CatalogSegment], last: CatalogSegment) -> LogHistory:
        """Return the history that *last* records. It never changes, so the catalog caches it."""
        key, segment_id = f"epochs/{part}", str(last.remote.segment_id)
        cached = json.loads(self.catalog.get(key) or "{}")
        if cached.get("segment") == segment_id and "open_from" in cached:
            return LogHistory(tuple(EpochStart(epoch, start) for epoch, start in cached["epochs"]), cached["open_from"])
        others = sorted((row.remote for row in rows if row is not last), key=lambda segment: segment.base)
        try:
            seed = load_seed(self.bucket, [*others, last.remote], self.cache)
        except (KeyMissing, ObjectArchived) as error:
            # A key that is not configured is reported once for the bucket, by the commands that need it.
            is_unconfigured = last.remote.key_id is not None and last.remote.key_id not in self.bucket.ring.ids
            level = logging.DEBUG if is_unconfigured else logging.WARNING
            log.log(level, "cannot read a leader epoch checkpoint; using the epochs in the manifests: %s", error)
            return LogHistory(epochs_from_manifests(rows), is_provisional=True)
        found = [(entry.epoch, entry.start_offset) for entry in parse_epochs(seed.leader_epochs)]
        open_from = _open_from(seed)
        self.catalog.put(key, json.dumps({"segment": segment_id, "epochs": found, "open_from": open_from}))
        return LogHistory(tuple(EpochStart(epoch, start) for epoch, start in found), open_from)

    def _update_catalog(
        self,
        part: PartitionId,
        rows: dict[Uuid, CatalogSegment],
        authoritative: Sequence[CatalogSegment],
        known: dict[Uuid, CatalogSegment],
    ) -> tuple[Uuid, ...]:
        """Update the catalog so that readers see only the *authoritative* ones of *rows*. Return the removed ids."""
        wanted = {row.remote.segment_id for row in authoritative}
        visible = {key: row for key, row in known.items() if row.state is CopyState.COPY_FINISHED}
        hidden = [row for key, row in known.items() if key not in visible and (key in wanted or key not in rows)]
        withdrawn = [row for key, row in visible.items() if key not in wanted]
        rewritten = [row for row in authoritative if _differs(row, visible.get(row.remote.segment_id))]
        superseded = [row for key, row in rows.items() if key not in wanted and key not in known]
        obsolete = [*hidden, *(row for row in withdrawn if row.remote.segment_id not in rows)]
        new = [row for row in authoritative if row.remote.segment_id not in visible]
        self.catalog.replace_segments([*withdrawn, *superseded], obsolete, [*new, *rewritten])
        return tuple(row.remote.segment_id for row in (*withdrawn, *rewritten))

    def _end(self, broken: Sequence[ListedSegment], selection: SegmentSelection, head: Head | None) -> int:
        """Return the remote end offset: the end of the last segment ever committed, even if its data is missing."""
        end = selection.copied_to or 0
        if head is not None:
            return max(end, head.log_start)
        for found in broken:
            if ObjectKind.MANIFEST in found.objects and found.name.base >= end:
                end = max(end, self._end_of(found))
        return end

    def _end_of(self, found: ListedSegment) -> int:
        key = self.bucket.keys.segment(found.name, ObjectKind.MANIFEST)
        try:
            return parse_manifest(self.bucket.store.get(key), key).next_base
        except (NotFound, CorruptFile) as error:
            log.warning("cannot read a manifest: %s", error)
            return 0


def _find_runs(rows: dict[Uuid, CatalogSegment], head: Head | None, runs_after: RunsAfter) -> Sequence[RunStart]:
    """Return the runs that can matter. Only an unlisted segment of an unknown writer can be older than the head."""
    if head is None:
        return runs_after(-1)
    named = {entry.segment_id for entry in head.entries}
    others = (row for key, row in rows.items() if key not in named and row.owner_epoch is None)
    return runs_after(min([head.epoch, *map(last_epoch, others)]))


def _outer_segments(
    broken: Sequence[ListedSegment], view: ArchivedPartition, head: Head | None
) -> tuple[SegmentName, ...]:
    if head is not None:  # it has the true log start offset, but may lag behind the uploads
        return tuple(found.name for found in broken if found.committed and found.name.base >= view.log_end)
    names = (found.name for found in broken if ObjectKind.MANIFEST in found.objects)
    return tuple(name for name in names if not view.log_start <= name.base < view.log_end)


def _find_unlisted_deleted(listed: Sequence[ListedSegment], head: Head) -> tuple[SegmentName, ...]:
    named = {entry.segment_id for entry in head.entries if entry.base < head.log_start}
    return tuple(item.name for item in listed if item.name.base < head.log_start and item.name.segment_id not in named)


def _open_from(seed: LogSeed) -> int | None:
    return next((first for first, _ in open_transactions(parse_snapshot(seed.snapshot))), None)


def _durable_ranges(authoritative: Sequence[CatalogSegment], head: Head) -> tuple[tuple[int, int], ...]:
    named = {entry.segment_id for entry in head.entries}
    complete = [(row.remote.base, row.remote.next_base) for row in authoritative if row.remote.segment_id in named]
    return tuple(merge_spans([(0, head.released_to), *complete]))


def _differs(row: CatalogSegment, seen: CatalogSegment | None) -> bool:
    return seen is not None and (seen.remote, seen.manifest_bytes) != (row.remote, row.manifest_bytes)


def _build_view(part: PartitionId, selection: SegmentSelection, history: LogHistory, end: int) -> ArchivedPartition:
    epochs, authoritative = history.epochs, selection.readable
    log_start = end if selection.log_start is None else selection.log_start
    live = [row.remote for row in authoritative if row.remote.next_base > log_start]
    remote = RemotePartition(
        id=part,
        start=live[0].base if live else None,
        copied_to=end if authoritative or end else None,
        log_start=log_start,
        size_bytes=sum(segment.size_bytes for segment in live),
        leader_epoch=epochs[-1].epoch if epochs else None,
        lost=tuple(missing_ranges(authoritative, log_start, end)),
    )
    readable_to = max(live[-1].next_base, log_start) if live else log_start
    return ArchivedPartition(
        remote=remote,
        log_start=log_start,
        readable_to=readable_to,
        log_end=end,
        epochs=epochs,
        open_from=history.open_from,
    )


# --- What a bucket scan reads besides the live topics and their segments.
@dataclass(frozen=True, slots=True, kw_only=True)
class ScanOptions:
    """The options of one `BucketInventory.scan`. The results that they name are attributes of the inventory."""

    reads_history: bool = True
    """If False, the scan saves a request for most partitions, but finds no leader epochs or open transactions."""
    scans_deleted: bool = False
    """Whether it also loads the segments of deleted topics into the catalog, and sets `deleted_topics`."""
    reads_coverage: bool = False
    """Whether it sets `coverage`, and includes the partitions that only the node reports show."""


DEFAULT_OPTIONS = ScanOptions()
FOR_STATUS = ScanOptions(reads_history=False, reads_coverage=True)


# --- Decides which partitions a scan lists only at their end. No I/O.
@dataclass(frozen=True, slots=True, kw_only=True)
class ScanDepth:
    """A partition is *long* if its head has more than *partition_entries*, and all heads more than *total_entries*."""

    partition_entries: int
    total_entries: int = 0
    is_serving: bool = False
    """Whether the catalog records the older offsets of long partitions as unloaded, and later scans continue this one.

    Otherwise the caller lists those offsets itself, and claims are read on demand too.
    """
    lists_deleted: bool = False
    """Whether a partition with deleted offsets is never long, because its head may not name all of their objects."""
    reads_all_pages: bool = False
    """Whether `ArchiveContents` reads all claims and pages at once, so that it finds the damaged ones."""

    def find_long(
        self, heads: Mapping[PartitionId, HeadSummary], all_heads: Iterable[HeadSummary]
    ) -> dict[PartitionId, HeadSummary]:
        if sum(head.entry_count for head in all_heads) <= self.total_entries:
            return {}
        long = ((part, head) for part, head in heads.items() if head.entry_count > self.partition_entries)
        return {part: head for part, head in long if not (self.lists_deleted and head.log_start)}


FOR_READING = ScanDepth(partition_entries=64)
FOR_LISTING = ScanDepth(partition_entries=PAGE_SEGMENTS, total_entries=3_000)
FOR_TABLES = ScanDepth(partition_entries=PAGE_SEGMENTS, total_entries=3_000, reads_all_pages=True)
FOR_SERVING = ScanDepth(partition_entries=64, total_entries=3_000, is_serving=True)

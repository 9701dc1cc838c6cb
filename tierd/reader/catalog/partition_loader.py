"""Loads one partition from the bucket into the catalog, by the rule in overlap_resolution.py. Blocking.

Authoritative segments become readable rows of the catalog. Superseded ones are only returned: the loader deletes
nothing, and the caller schedules their deletion if it owns the partition.

Loading must never supersede a good segment merely because an input is missing. So the inputs depend on the situation:

    Situation                           What decides
    ----------------------------------  -------------------------------------------------------------------------------
    This catalog was the last writer    The catalog, from which the head was written. Only new segments are listed.
    The head can be read                The head and the claims. With claims, an unlisted segment may fill a hole.
    The head is missing                 The claims. Rule 1 spares the segments that the catalog has from earlier heads.
    The head is corrupt                 The same. The head may have listed the apparent losers, so only those that the
                                        catalog already had are returned as superseded.
    There is no head and no claim       Kafka's leader epochs. A writer refuses the partition if becoming its owner
                                        would change the records that readers get.

A load can leave out older pages of the head (`read_head_end`), and `load_page` adds each of them later.
"""

import logging
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import Fault, find_faults
from tierd.reader.catalog.overlap_resolution import (
    OverlapCriteria,
    RunStart,
    SegmentSelection,
    epoch_at,
    find_history_segment,
    limit_to_own_run,
    overlap,
    select_segments,
)
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import (
    ListedSegment,
    entry_of_manifest,
    group_segments,
    load_rows,
)
from tierd.remote.errors import NotFound
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.head_pages import HeadEntry, Page, PageTotals
from tierd.remote.format.heads import ALL_OFFSETS, Expiry, Gap, Head, LossMap, StoredHead, load_head_as, read_page
from tierd.remote.format.rewrites import RewriteState, is_rewritten
from tierd.remote.format.segment.manifest import from_metadata, parse_manifest
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FaultySegment:
    """An authoritative segment with a missing or corrupt object. No other segment has its offsets."""

    row: CatalogSegment
    fault: Fault


@dataclass(frozen=True, slots=True)
class LoadedPartition:
    """The result of loading a partition, or one of its pages."""

    authoritative: tuple[CatalogSegment, ...]
    """Ascending. Without overlap, unless the loader is read-only."""
    superseded: tuple[CatalogSegment, ...]
    """The partition's owner schedules these for deletion."""
    faulty: tuple[FaultySegment, ...]
    """Only those that have offsets from the log start offset on."""


@dataclass(frozen=True, slots=True)
class _CatalogRows:
    """The segments of a partition that the catalog had before the load."""

    finished: list[CatalogSegment]
    """The readable ones."""
    known_ids: set[Uuid]
    """The readable ones, and those that are being deleted."""
    interrupted_ids: frozenset[Uuid]
    """The uploads without a recorded outcome. They are evaluated like new segments."""

    @classmethod
    def read(cls, catalog: Catalog, part: PartitionId, bases: Iterable[Span]) -> _CatalogRows:
        rows = [row for span in bases for row in catalog.segments_to_reload(part, *span)]
        return cls(
            finished=[row for row in rows if row.state is CopyState.COPY_FINISHED],
            known_ids={row.remote.segment_id for row in rows if row.state is not CopyState.COPY_STARTED},
            interrupted_ids=frozenset(row.remote.segment_id for row in rows if row.state is CopyState.COPY_STARTED),
        )

    def select_known(self, rows: Iterable[CatalogSegment]) -> tuple[CatalogSegment, ...]:
        ids = self.known_ids | self.interrupted_ids
        return tuple(row for row in rows if row.remote.segment_id in ids)

    def select_new(self, rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
        """The interrupted uploads count as new."""
        return [row for row in rows if row.remote.segment_id not in self.known_ids]


@dataclass(frozen=True, slots=True)
class PartitionLoader:
    """Loads partitions from the bucket into the catalog. Thread-safe. *now_ms* returns the bucket's time."""

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]
    read_epochs: Callable[[Bucket, RemoteSegment], Sequence[EpochStart]] = lambda bucket, segment: ()
    """Returns a segment's leader epoch checkpoint. Only a partition without a head or claim needs it."""
    is_read_only: bool = False
    """Whether the caller leaves a partition without a head or claim as it is."""
    keeps_deletions: bool = False
    """Whether the catalog's scheduled deletions are newer than the head, as in the second listing of a takeover."""

    def load(
        self,
        part: PartitionId,
        listed: Sequence[ListedSegment],
        head: Head | None,
        runs: Sequence[RunStart] = (),
        *,
        faults: Mapping[Uuid, Fault] | None = None,
        is_head_corrupt: bool = False,
    ) -> LoadedPartition:
        """Add the partition's new segments to the catalog and resolve overlaps.

        *runs* comes from all claims. *faults* are the known faults, if this catalog was the last writer. Otherwise
        *listed* must be the complete listing, except for the `omitted_pages` of *head*, which become unloaded.
        *is_head_corrupt* means that the head, or one of its pages, cannot be parsed.
        Raises StartRefused, before it adds a segment, if a head would change what readers of the partition see.
        """
        is_last_writer = faults is not None
        unloaded = () if head is None else head.omitted_pages
        if head is not None:
            head = limit_to_own_run(head, runs)
        if not is_last_writer:
            self._forget_abandoned(part, listed, None if self.keeps_deletions else head)

        skipped = _list_spans(unloaded) if faults is None else self._list_unchanged(part, faults)
        existing = _CatalogRows.read(self.catalog, part, uncovered(skipped, 0, ALL_OFFSETS))
        new = self._load_new_rows(part, listed, head, existing.known_ids)
        candidates, intruding = _split_intruding([*existing.finished, *new], skipped)
        if faults is None:
            listed_objects = (info for segment in listed for info in segment.objects.values())
            faults = find_faults(candidates, listed_objects)

        expiry = self._load_expiry(part, head, is_last_writer=is_last_writer)
        criteria = replace(OverlapCriteria.of(head, runs, faults), expiry=expiry)
        if is_last_writer:
            criteria = _with_catalog_as_head(criteria, existing)
        elif head is None:
            criteria = _without_head(criteria, existing, is_head_corrupt=is_head_corrupt)
        else:
            has_claims = bool(runs) and not criteria.is_watch_mode
            criteria = replace(criteria, has_all_claims=has_claims)
        loaded = _build_result(self._select(candidates, criteria), intruding, new, faults, head)

        self.catalog.pages.add_unloaded(part, unloaded)
        self._store(part, listed, head, existing.select_new(loaded.authoritative))
        if not is_last_writer:
            self.catalog.pages.set_unloaded(part, unloaded)
            self._load_rewrites(part, head, loaded.authoritative)
        return replace(loaded, superseded=existing.select_known(loaded.superseded)) if is_head_corrupt else loaded

    def load_page(
        self,
        partition: CatalogPartition,
        page: Page,
        objects: Sequence[ObjectInfo],
        runs: Sequence[RunStart],
        *,
        node: int | None,
        on_corrupt: Callable[[str], None],
    ) -> LoadedPartition | None:
        """Load an unloaded page, given the listed *objects* at its offsets. Return None if it is no longer unloaded.

        *node* is the watched broker, in watch mode. If the page is corrupt, *on_corrupt* receives the error, and the
        manifests are used instead.
        """
        store, keys, catalog, part = self.bucket.store, self.bucket.keys, self.catalog, partition.part
        head = self._describe_as_head(catalog.partition(part) or partition, page, node)
        is_corrupt = False
        try:
            head = replace(head, entries=read_page(store, keys, head, page))
        except NewerFormat:
            raise
        except CorruptFile as corrupt:
            log.error("a page of a head is corrupt; loading its offsets from the manifests: %s", corrupt)
            is_corrupt = True
            on_corrupt(str(corrupt))
        listed = group_segments(keys, objects)
        self._forget_abandoned(part, listed, head)

        existing = _CatalogRows.read(catalog, part, _list_spans([page]))
        new = self._load_new_rows(part, listed, head, existing.known_ids)
        candidates, intruding = _split_intruding([*existing.finished, *new], [(page.stop, ALL_OFFSETS)])
        faults = find_faults(candidates, objects)
        criteria = OverlapCriteria.of(head, runs, faults)
        if is_corrupt:
            criteria = _without_head(replace(criteria, head_epoch=None), existing, is_head_corrupt=True)
        loaded = _build_result(select_segments(candidates, criteria), intruding, new, faults, head)

        known_superseded = existing.select_known(loaded.superseded)
        if not catalog.store_page(part, page, existing.select_new(loaded.authoritative), known_superseded):
            return None
        catalog.pages.record_unchanged(part, [] if is_corrupt else [(page, head.entries)])
        if (row := catalog.partition(part)) is not None and (row.log_start or 0) > page.start:
            catalog.release(part, row.log_start or 0, self.now_ms())
        return replace(loaded, superseded=known_superseded) if is_corrupt else loaded

    def _describe_as_head(self, row: CatalogPartition, page: Page, node: int | None) -> Head:
        """Return what a head with only *page* would record now. No run is later than its writer, the owner."""
        part = row.part
        return Head(
            topic=row.topic,
            topic_id=part.topic_id,
            partition=part.partition,
            epoch=ALL_OFFSETS,
            node=node,
            incarnation=page.page_id,
            updated_ms=0,
            log_start=row.log_start or 0,
            gaps=tuple(Gap(start=start, stop=stop, reason="") for start, stop in self.catalog.gaps.spans(part)),
            erased_to=self.catalog.erased.of(part),
            rewrites=row.rewrites,
            pages=(page,),
        )

    def _list_unchanged(self, part: PartitionId, faults: Mapping[Uuid, Fault]) -> list[Span]:
        """Return the offsets that a load by the last writer need not look at. It lists only the partition's end."""
        catalog = self.catalog
        unloaded = _list_spans(catalog.pages.snapshot(part).pages)
        last = catalog.last(part)
        if last is None or faults or catalog.has_overlaps(part):
            return unloaded
        start = min(row.remote.base for row in (last, *catalog.segments(part, CopyState.COPY_STARTED)))
        first = catalog.oldest_above(part, start)
        return [(0, start if first is None else min(start, first.base)), *unloaded]

    def _forget_abandoned(self, part: PartitionId, listed: Sequence[ListedSegment], head: Head | None) -> None:
        """Cancel the deletions that another owner did not know of, so that these are evaluated like new segments.

        Those are a failed upload whose manifest has arrived since, and a replaced segment that the head still lists.
        """
        if not (rows := self.catalog.segments(part, CopyState.DELETE_STARTED)):
            return
        committed_ids = {segment.name.segment_id for segment in listed if segment.committed}
        in_head = committed_ids.intersection(entry.segment_id for entry in (head.entries if head else ()))
        failed = [row for row in rows if not row.manifest_bytes and row.remote.segment_id in committed_ids]
        replaced = [row for row in rows if row.is_superseded and row.remote.segment_id in in_head]
        if failed or replaced:
            self.catalog.mark_delete_finished(*failed, *replaced)

    def _load_rewrites(self, part: PartitionId, head: Head | None, segments: Iterable[CatalogSegment]) -> None:
        """Take over the head's state. Without one, any segment may be from an earlier release."""
        copied_to = self.catalog.copied_to(part)
        state = RewriteState(earlier_end=copied_to) if head is None or head.rewrites is None else head.rewrites
        has_rewritten = state.has_rewritten or any(is_rewritten(row.remote.segment_id) for row in segments)
        state = replace(state.truncate_to(copied_to), has_rewritten=has_rewritten)
        if state != self.catalog.read_rewrites(part):
            self.catalog.update_rewrites(part, lambda _: state, is_urgent=False)

    def _load_new_rows(
        self, part: PartitionId, listed: Sequence[ListedSegment], head: Head | None, known_ids: set[Uuid]
    ) -> list[CatalogSegment]:
        """Return rows for the committed segments that the catalog lacks, including those that only the head has."""
        new = load_rows(self.bucket, listed, head, except_for=known_ids)
        gaps_in_head: list[Span] = []
        if head is not None:
            gaps_in_head = [(gap.start, gap.stop) for gap in head.gaps]
            self.catalog.gaps.add(part, gaps_in_head)

        # The selection ignores the segments in the head's accepted gaps. Do the same for gaps that the head lacks.
        def is_in_unpublished_gap(remote: RemoteSegment) -> bool:
            is_in_gap = self.catalog.gaps.covers(part, remote.base, remote.next_base)
            return is_in_gap and not covers(gaps_in_head, remote.base, remote.next_base)

        return [row for row in new if not is_in_unpublished_gap(row.remote)]

    def _load_expiry(self, part: PartitionId, head: Head | None, *, is_last_writer: bool) -> Expiry | None:
        """Add the head's record of expired offsets to the catalog's, and return the result for rule 5."""
        if head is not None and head.expiry is not None:
            self.catalog.expiries.load(part, head.expiry.truncate_to(head.log_start))
        expiry = self.catalog.expiries.get(part)
        if expiry is None:
            return None
        if head is not None:
            return expiry.fit_to(head.log_start, head.erased_end)
        if not is_last_writer:  # Another writer may have deleted or erased those offsets for good.
            return None
        partition = self.catalog.partition(part)
        if partition is None:
            return None
        return expiry.fit_to(partition.log_start or 0, self.catalog.erased.of(part))

    def _select(self, rows: Sequence[CatalogSegment], criteria: OverlapCriteria) -> SegmentSelection:
        """Select the segments. A writer is about to give the partition a head or claim, so it selects as an owner."""
        history_segment = find_history_segment(rows, criteria)
        epochs = () if history_segment is None else self.read_epochs(self.bucket, history_segment.remote)
        current = select_segments(rows, criteria, epochs)
        if criteria.has_owner or self.is_read_only:
            return current
        owned = select_segments(rows, replace(criteria, has_owner=True))
        conflict = _describe_conflict(current.readable, owned.readable)
        if conflict is not None:
            remote = rows[0].remote
            raise StartRefused(
                f"cannot continue {remote.topic}-{remote.part.partition} in {self.bucket.url}: {conflict}. Aiven's "
                "plugin leaves such segments after a leader change. Use another prefix in --remote, and read this one "
                "with `tierd archive`, `tierd cat` or `tierd restore`"
            )
        return owned

    def _store(
        self, part: PartitionId, listed: Sequence[ListedSegment], head: Head | None, added: Sequence[CatalogSegment]
    ) -> None:
        """Write the *added* segments, the partition and the head's offsets to the catalog."""
        if added:
            self.catalog.mark_copy_finished(*added)  # also creates the partition's row, with its remote end offset
        if listed:
            self.catalog.ensure_partition(part, listed[0].name.topic)
        elif head is not None:
            self.catalog.ensure_partition(part, head.topic)
        if head is not None:
            self._apply_head_offsets(part, head)

    def _apply_head_offsets(self, part: PartitionId, head: Head) -> None:
        self.catalog.erased.advance({part: head.erased_to})
        self.catalog.never_uploaded.add(part, head.lost)
        self.catalog.purged.add(part, head.purged_spans)
        starts = [*(entry.base for entry in head.entries[:1]), *(page.start for page in head.omitted_pages[:1])]
        if head.log_start or min(starts, default=0):  # offsets before the first segment are lost, even from 0 on
            self.catalog.set_log_start(part, head.log_start)
            self.catalog.release(part, head.log_start, self.now_ms())  # the original release time is not stored
        if (expiry := self.catalog.expiries.get(part)) is not None:
            self.catalog.expiries.release_kept(part, expiry.start, self.now_ms())
            if head.kept_from is not None:
                self.catalog.expiries.keep(part, max(head.kept_from, expiry.start), head.log_start)
        if head.copied_to is not None:
            self.catalog.set_copied_to(part, head.copied_to)


def _list_spans(pages: Iterable[Page]) -> list[Span]:
    return [page.span for page in pages]


def _split_intruding(
    rows: Iterable[CatalogSegment], skipped: Sequence[Span]
) -> tuple[list[CatalogSegment], list[CatalogSegment]]:
    """Return the candidates, and the rows that extend into *skipped* offsets, which other segments have."""
    candidates: list[CatalogSegment] = []
    intruding: list[CatalogSegment] = []
    skipped = merge_spans(skipped)
    for row in rows:
        (intruding if intersect(skipped, row.remote.base, row.remote.next_base) else candidates).append(row)
    return candidates, intruding


def _with_catalog_as_head(criteria: OverlapCriteria, existing: _CatalogRows) -> OverlapCriteria:
    """Treat the catalog's readable segments as a head of the last run."""
    return replace(
        criteria,
        has_owner=True,
        head_epoch=criteria.runs[-1].epoch if criteria.runs else None,
        in_head=frozenset(row.remote.segment_id for row in existing.finished),
        interrupted=existing.interrupted_ids,
    )


def _without_head(criteria: OverlapCriteria, existing: _CatalogRows, *, is_head_corrupt: bool) -> OverlapCriteria:
    # The uploader is unknown for each row that was loaded from a head's entry, and for those of other software.
    from_earlier_heads = frozenset(row.remote.segment_id for row in existing.finished if row.owner_epoch is None)
    return replace(criteria, in_earlier_head=from_earlier_heads, has_owner=criteria.has_owner or is_head_corrupt)


def _build_result(
    selection: SegmentSelection,
    intruding: Sequence[CatalogSegment],
    new: Sequence[CatalogSegment],
    faults: Mapping[Uuid, Fault],
    head: Head | None,
) -> LoadedPartition:
    """Omit the expired segments that the head still lists after their objects were deleted. They are not lost."""
    log_start, stored_from = (0, 0) if head is None else (head.log_start, head.stored_from)
    deleted_ids = {row.remote.segment_id for row in new if row.remote.next_base <= stored_from and _is_head_only(row)}
    authoritative = tuple(row for row in selection.authoritative if row.remote.segment_id not in deleted_ids)
    superseded = tuple(row for row in (*selection.superseded, *intruding) if row.remote.segment_id not in deleted_ids)
    lost = (row for row in authoritative if row.remote.segment_id in faults and row.remote.next_base > log_start)
    faulty = tuple(FaultySegment(row, faults[row.remote.segment_id]) for row in lost)
    return LoadedPartition(authoritative, superseded, faulty)


def _is_head_only(row: CatalogSegment) -> bool:
    """Return whether the segment should have objects, but its row comes from the head's entry alone."""
    return row.remote.size_bytes > 0 and row.manifest_bytes == 0


def _describe_conflict(current: Sequence[CatalogSegment], owned: Sequence[CatalogSegment]) -> str | None:
    """Return why the *owned* segments differ from those that readers see now, or None if they have the same records."""
    for first, second in pairwise(current):
        if overlap(first, second):  # An owner selects only one of them.
            return f"{first.remote.log_key} and {second.remote.log_key} overlap in part, and readers need both"
    current_contents = set(map(_identify_records, current))
    for row in owned:
        if _identify_records(row) not in current_contents:
            return f"{row.remote.log_key} has records that an unclean leader election discarded"
    return None


def _identify_records(row: CatalogSegment) -> Hashable:
    """Return a value that is equal for two segments if they have the same offsets and leader epochs."""
    return row.remote.base, row.remote.next_base, row.remote.epochs


# --- Reads a partition's head (its metadata object) without the older pages, which a new owner loads later. Blocking.
END_SEGMENTS = 3
"""This many of the last segments are always loaded, because a lost producer snapshot is rebuilt from them."""


def list_needed(catalog: Catalog, head: Head, runs: Sequence[RunStart], local: Sequence[Span]) -> list[Span]:
    """Return the offsets at which a start may find more to do than to add the head's segments to the catalog.

    Those are deleted, in an accepted gap, reused by a later run, or compared with the *local* log.
    """
    part = PartitionId(head.topic_id, head.partition)
    row = catalog.partition(part)
    deleted_to = max(head.log_start, head.erased_end, catalog.erased.of(part), 0 if row is None else row.log_start or 0)
    reused_from = min((run.first_append for run in runs if run.epoch > head.epoch), default=ALL_OFFSETS)
    gaps = (*catalog.gaps.spans(part), *((gap.start, gap.stop) for gap in head.gaps))
    return [(0, deleted_to), (reused_from, ALL_OFFSETS), *gaps, *local]


def read_head_end(
    bucket: Bucket, key: str, find_needed: Callable[[Head], Sequence[Span]], on_rebuilt: Callable[[str], None]
) -> StoredHead | None:
    """Like `read_head`, but omit each page that has no gap, and none of the offsets that *find_needed* returns.

    The `omitted_pages` of the result have their totals and `listed_epoch`. A page without totals is read to get them.
    *on_rebuilt* receives the error of each page that was replaced from the manifests.
    """

    def read_or_rebuild(head: Head, page: Page) -> Sequence[HeadEntry]:
        try:
            return read_page(bucket.store, bucket.keys, head, page)
        except CorruptFile as error:
            entries = rebuild_page(bucket, head, page, error)
            on_rebuilt(str(error))
            return entries

    def read_needed(head: Head) -> Head:
        needed = find_needed(head)
        bounds = [*(page.span for page in head.pages), *((e.base, e.next_base) for e in head.entries[:1])]
        is_ordered = all(first[1] <= second[0] for first, second in pairwise(bounds))
        entries, omitted = head.entries, list[Page]()
        for page in reversed(head.pages):
            is_end = not omitted and sum(entry.size_bytes > 0 for entry in entries) < END_SEGMENTS
            older: Sequence[HeadEntry] | None = None
            if is_ordered and not is_end and not intersect(needed, page.start, page.stop):
                totals = page.totals or PageTotals.of(older := read_or_rebuild(head, page))
                if totals.offsets == page.stop - page.start:
                    listed_epoch = head.epoch if page.listed_epoch is None else page.listed_epoch
                    omitted.insert(0, replace(page, totals=totals, listed_epoch=listed_epoch))
                    continue
            entries = (*(read_or_rebuild(head, page) if older is None else older), *entries)
        return replace(head, entries=entries, omitted_pages=tuple(omitted))

    head, etag = load_head_as(bucket.store, key, read_needed)
    return None if head is None or etag is None else StoredHead(head, etag)


# --- Replaces an unreadable page of a head from the manifests. Blocking.
# The rest of the head then stays in force, so its log start offset still shows which records are deleted, and which are
# lost. Either the head's totals prove that the segments are exactly those of the page, or its leader epochs prove that
# they have the same records.
def rebuild_page(bucket: Bucket, head: Head, page: Page, error: CorruptFile) -> Sequence[HeadEntry]:
    """Return entries for the remaining segments in the page's range. Raise its *error* if they may be wrong."""
    if isinstance(error, NewerFormat) or (entries := _choose_entries(bucket, head, page)) is None:
        raise error
    log.warning("using the manifests in place of an unreadable page: %s", error)
    return entries


def _choose_entries(bucket: Bucket, head: Head, page: Page) -> Sequence[HeadEntry] | None:
    try:
        entries = _read_manifests(bucket, head, page)
    except NotFound, CorruptFile:
        return None
    if page.totals is not None and PageTotals.of(entries).segments_tag == page.totals.segments_tag:
        return entries
    accepted = LossMap.of(head).gap_spans
    chosen: list[HeadEntry] = []
    for entry in entries:
        if entry.next_base <= head.log_start or covers(accepted, entry.base, entry.next_base):
            continue
        epoch = epoch_at(entry.epochs, entry.next_base - 1)
        if epoch is None or epoch != epoch_at(head.lineage, entry.next_base - 1) or entry.next_base > page.stop:
            return None
        if not chosen or chosen[-1].next_base <= entry.base:
            chosen.append(entry)
        elif chosen[-1].next_base < entry.next_base:
            return None
    return chosen


def _read_manifests(bucket: Bucket, head: Head, page: Page) -> list[HeadEntry]:
    def read(key: str) -> HeadEntry:
        info, raw = bucket.store.get_with_info(key)
        return entry_of_manifest(parse_manifest(raw, key), from_metadata(info.metadata))

    name = head.topic, head.topic_id, head.partition
    start, stop = (bucket.keys.at_base(*name, offset) for offset in (page.start, page.stop))
    listed = (info.key for info in bucket.store.list(bucket.keys.partition_folder(*name), start_after=start))
    manifests = [key for key in takewhile(lambda key: key < stop, listed) if key.endswith(ObjectKind.MANIFEST)]
    return bucket.transfers.map(read, manifests)

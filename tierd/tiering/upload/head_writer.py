"""Builds a partition's head, the metadata object that lists its segments, and stores it by compare-and-swap.

Its contents come from the catalog, the local database of remote segments. Blocking.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans, subtract, uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.overlap_resolution import limit_to_own_run, list_run_starts
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.remote.errors import ClaimLost, RequestRefused
from tierd.remote.format.claims import list_claimed_epochs, read_claim
from tierd.remote.format.head_pages import MAX_PAGE_ENTRIES, Page, find_extended_page, group_by_page
from tierd.remote.format.heads import (
    ALL_OFFSETS,
    Expiry,
    Gap,
    Head,
    PendingDelete,
    StoredHead,
    list_replaced_pages,
    update_head,
)
from tierd.remote.format.rewrites import NO_REWRITES, RewriteState
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.object_keys import is_limit_error
from tierd.remote.transfer.priority import Priority
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.view import PartitionView
from tierd.tiering.context.expiry_plan import delete_delay_ms
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.startup.log_divergence import local_epochs

log = logging.getLogger(__name__)

_UNKNOWN_REASON = "accepted; the reason was lost because the head was corrupt"


class HeadWriter:
    """Writes partition heads, and remembers each one so that its next update needs no GET.

    Calls for different partitions may run concurrently. *on_corrupt* receives a corrupt head's bytes and parse error.
    """

    def __init__(self, context: TiererContext, on_corrupt: Callable[[TopicPartition, bytes, str], None]) -> None:
        self._context = context
        self._on_corrupt = on_corrupt
        self._known: dict[PartitionId, StoredHead | None] = {}
        """The head that each partition is expected to have, or None if it has none. The write's condition checks it."""
        self.replaced_pages = ReplacedPages(context)

    def remember(self, part: PartitionId, stored: StoredHead | None, local_start: int | None = None) -> None:
        """Record the head from which the catalog was loaded. It is kept as if this run had written it."""
        if stored is not None and not all(page.totals for page in stored.head.pages):
            self._context.catalog.mark_head_dirty(part)
        if stored is not None and stored.head.entries:
            incarnation = self._context.ownership.incarnation
            assert incarnation is not None
            stored = StoredHead(replace(_trimmed(stored.head, local_start), incarnation=incarnation), stored.etag)
        self._known[part] = stored

    def forget(self, part: PartitionId) -> None:
        self._known.pop(part, None)

    def rebuilds_many_pages(self, part: PartitionId) -> bool:
        """Return whether the next write reads and builds all pages, as the first one of an import does."""
        catalog = self._context.catalog
        return catalog.count_segments(part) > 2 * MAX_PAGE_ENTRIES and not catalog.pages.list_recorded_ids(part)

    def has_pages(self, part: PartitionId) -> bool:
        stored = self._known.get(part)
        return bool(self._context.catalog.pages.list_recorded_ids(part) if stored is None else stored.head.pages)

    def write(self, part: PartitionId, updated_ms: int, accepted: Sequence[Gap] = ()) -> Head | None:
        """Write the head, with *accepted* added to its gaps. Return it, or None if the partition needs none.

        The result may omit entries. Raises ClaimLost, other TierdErrors and OSError; the head is then dirty.
        """
        catalog = self._context.catalog
        if not self._context.ownership.owns(part):
            raise ClaimLost("this daemon stopped uploading the partition before its head was written")
        write = catalog.heads.begin_write(part)
        row = catalog.partition(part)
        if row is None:
            return None
        try:
            gaps = (*accepted, *self._dropped_gaps(part), *self._list_accepted_locally(part, row.copied_to or 0))
            stored = self._store(part, row.topic, gaps, updated_ms)
        except TierdError as error:
            if not is_obsolete(catalog, part.topic_id, error):
                raise
            catalog.heads.finish_write(write, None)
            return None
        view = self._context.views.get(part)
        self._known[part] = StoredHead(_trimmed(stored.head, None if view is None else view.local_start), stored.etag)
        if self._context.options.mirror is not None:  # a mirrored log forgets its gaps if recovery shortens it
            catalog.never_uploaded.add(part, intersect(stored.head.lost, 0, stored.head.copied_to or 0))
        catalog.heads.finish_write(write, stored)
        return stored.head

    def _store(self, part: PartitionId, topic: str, gaps: Sequence[Gap], updated_ms: int) -> StoredHead:
        """Write the head. The result omits the entries of the pages that were kept unchanged."""
        context, bucket = self._context, self._context.bucket
        is_absent = part in self._known and self._known[part] is None
        known = self._known.pop(part, None)
        recorded = cache(partial(context.catalog.pages.list_recorded_ids, part))
        if part in context.corrupt_heads:  # reading all of the head finds the corrupt page, so that it is replaced
            known, recorded = None, cache(set)
        build = partial(self._build_head, part, topic, gaps, updated_ms)
        stored = update_head(
            bucket.store,
            bucket.keys,
            lambda old: context.pages.read(partial(self._build_with_kept_pages, part, build, old)),
            topic=topic,
            topic_id=part.topic_id,
            partition=part.partition,
            known=known,
            is_absent=is_absent,
            on_rotten=partial(self._on_corrupt_head, TopicPartition(topic, part.partition), part),
            omits=lambda page: page.page_id in recorded(),
        )
        if known is not None:
            self.replaced_pages.add(known.head, stored.head)
        built = [page for page in stored.head.pages if page not in stored.head.omitted_pages]
        context.catalog.pages.record_unchanged(part, group_by_page(stored.head.entries, built).items())
        return stored

    def _build_with_kept_pages(
        self, part: PartitionId, build: Callable[[Head | None, Sequence[Page]], Head], old: Head | None
    ) -> Head:
        """Build a head that keeps the pages of *old* which are unchanged or not loaded. Raises NotLoaded."""
        if old is None or not old.pages:
            return build(old, ())
        pages = self._context.catalog.pages
        unloaded, recorded = {page: page for page in pages.snapshot(part).pages}, pages.list_recorded_ids(part)
        kept = [
            unloaded.get(page) or replace(page, listed_epoch=None)
            for page in old.pages
            if page.page_id in recorded and (page.totals or page in unloaded)
        ]
        new = build(old, kept)
        if (extended := find_extended_page(new.entries, old.pages)) in kept:
            return build(old, [page for page in kept if page != extended])
        return new

    def _list_accepted_locally(self, part: PartitionId, copied_to: int) -> Iterator[Gap]:
        """Yield the acceptances of the local log that the uploads have reached, and that the bucket lacks."""
        view = self._context.views.get(part)
        for gap in () if view is None else view.accepted:
            if gap.start < copied_to and not self._context.catalog.is_known_gap(part, gap.start, gap.stop):
                yield Gap(start=gap.start, stop=gap.stop, reason=gap.why, who=gap.who, accepted_ms=gap.accepted_ms)

    def _dropped_gaps(self, part: PartitionId) -> tuple[Gap, ...]:
        """Resolve the interrupted uploads among the dropped ranges, and return those. Raises RemoteUnavailable."""
        context, catalog = self._context, self._context.catalog
        if not (gaps := catalog.dropped.of(part)):
            return ()
        for row in catalog.segments(part, CopyState.COPY_STARTED):
            if row.remote.next_base <= gaps[-1].stop:  # not in progress: uploads continue after the gap
                context.resolve_upload(row)
        return catalog.list_dropped(part)

    def _on_corrupt_head(self, name: TopicPartition, part: PartitionId, raw: bytes, why: str) -> None:
        """Record that the partition's head is corrupt, and report it.

        The replacement head takes its log start offset and gaps from the catalog.
        """
        self._context.corrupt_heads[part] = why
        self._on_corrupt(name, raw, why)

    def _build_head(
        self,
        part: PartitionId,
        topic: str,
        new_gaps: Sequence[Gap],
        updated_ms: int,
        old: Head | None,
        kept: Sequence[Page],
    ) -> Head:
        """Build the head from the catalog, without the entries of the pages *kept*.

        Existing gaps and a higher log start offset in the bucket are preserved.
        """
        context, incarnation = self._context, self._context.ownership.incarnation
        assert incarnation is not None
        row = context.catalog.partition(part)
        rows = [
            segment
            for span in uncovered((page.span for page in kept), 0, MAX_OFFSET)
            for segment in context.catalog.segments_between(part, *span)
            if segment.state is CopyState.COPY_FINISHED
        ]
        log_start = row.log_start or 0 if row else 0
        view = context.views.get(part)
        try:
            epochs = () if view is None else local_epochs(view)
        except OSError:  # a failed disk must not prevent an erasure; the stored epochs are kept
            epochs = ()
        erased_to = context.catalog.erased.of(part)
        expiry = _build_expiry(context.catalog, part, old)
        recoverable_from = log_start if expiry is None else expiry.fit_to(log_start, erased_to).start
        new = Head(
            topic=topic,
            topic_id=part.topic_id,
            partition=part.partition,
            epoch=context.ownership.leader_epoch(part),
            node=context.node,
            incarnation=incarnation,
            updated_ms=updated_ms,
            lineage=epochs or (old.lineage if old else ()),
            log_start=log_start if old is None else self._merge_log_start(part, old, log_start),
            copied_to=row.copied_to if row else None,
            gaps=add_accepted_gaps(old.gaps if old else known_gaps(context.catalog, part), new_gaps),
            lost=compute_lost(old, view and self._without_pending(view), recoverable_from, rows),
            purged_to=context.purges.source_starts.get(part, old.purged_to if old else 0),
            pending_deletes=pending_deletes(context.catalog, row),
            expiry=expiry,
            kept_from=context.catalog.expiries.find_kept_from(part),
            compacted_below=self._find_compacted_below(part, old, view),
            erased_to=0 if erased_to == ALL_OFFSETS else erased_to,
            erased_epoch=old.erased_epoch if old else None,
            erased_all=erased_to == ALL_OFFSETS,
            rewrites=_build_rewrites(row, old, view),
            entries=tuple(to_head_entry(segment) for segment in rows),
            omitted_pages=tuple(kept),
        )
        return context.ownership.prepare_head(part, old, new)

    def _without_pending(self, view: PartitionView) -> PartitionView:
        pending = self._context.purges.list_in(view)
        return replace(view, lost=tuple(subtract(view.lost, pending))) if pending else view

    def _find_compacted_below(self, part: PartitionId, old: Head | None, view: PartitionView | None) -> int | None:
        context = self._context
        if part.topic_id in context.compacted_in_source:
            return ALL_OFFSETS
        # A mirror's own settings say nothing about the policies under which the source wrote the log.
        topic_row = context.catalog.topic(part.topic_id) if context.options.mirror is None else None
        return compute_compacted_below(old, view, None if topic_row is None else topic_row[0])

    def _merge_log_start(self, part: PartitionId, old: Head, log_start: int) -> int:
        """Return the higher log start offset. A head from an earlier epoch may have arrived after a takeover."""
        store, keys = self._context.bucket.store, self._context.bucket.keys
        if old.log_start > log_start and old.epoch < self._context.ownership.leader_epoch(part):
            later = (read_claim(store, keys, epoch) for epoch in list_claimed_epochs(store, keys, after=old.epoch))
            old = limit_to_own_run(old, list_run_starts(filter(None, later), part))
        return max(log_start, old.log_start)


def _build_rewrites(row: CatalogPartition | None, old: Head | None, view: PartitionView | None) -> RewriteState:
    state = NO_REWRITES if row is None else row.rewrites
    stored = NO_REWRITES if old is None else old.rewrites or NO_REWRITES
    return replace(
        state,
        has_rewritten=state.has_rewritten or stored.has_rewritten,
        erased_keys_to=max(stored.erased_keys_to, 0 if view is None else view.erased_keys_to),
    )


def _build_expiry(catalog: Catalog, part: PartitionId, old: Head | None) -> Expiry | None:
    """Return the next `Head.expiry`. The *old* head may explain a higher log start offset than the catalog's."""
    expiry = catalog.expiries.get(part)
    if old is not None and old.expiry is not None:
        expiry = old.expiry if expiry is None else expiry.merge(old.expiry)
    rows = catalog.segments(part, CopyState.DELETE_STARTED)
    superseded = [row.remote.segment_id for row in rows if row.is_superseded]
    return (expiry or Expiry()).add_superseded(superseded) if superseded else expiry


def _trimmed(head: Head, local_start: int | None) -> Head:
    """Keep only the entries that `compute_lost` would otherwise measure again: local segments that lack records.

    The result has no `updated_ms`, so that `update_head` never takes it for an unchanged head.
    """
    local = () if local_start is None else (entry for entry in head.entries if entry.base >= local_start)
    sparse = (entry for entry in local if not entry.size_bytes or entry.records != entry.next_base - entry.base)
    return replace(head, entries=tuple(sparse), updated_ms=-1)


def is_obsolete(catalog: Catalog, topic_id: Uuid, error: Exception) -> bool:
    """Whether a write concerns a deleted topic whose name is too long for the server: no such object exists."""
    if not isinstance(error, RequestRefused) or not is_limit_error(error.key, error.code):
        return False
    return catalog.is_topic_deleted(topic_id)


def known_gaps(catalog: Catalog, part: PartitionId) -> tuple[Gap, ...]:
    """Return the accepted gaps from the catalog, which does not record who accepted them or why."""
    return tuple(Gap(start=start, stop=stop, reason=_UNKNOWN_REASON) for start, stop in catalog.gaps.spans(part))


def add_accepted_gaps(old: Sequence[Gap], new: Sequence[Gap]) -> tuple[Gap, ...]:
    """Return all gaps in ascending order. A new gap replaces the old ones that it contains."""
    remaining = [gap for gap in old if not any(added.start <= gap.start and gap.stop <= added.stop for added in new)]
    gaps = {(gap.start, gap.stop): gap for gap in (*remaining, *new)}
    return tuple(gaps[span] for span in sorted(gaps))


def compute_lost(
    old: Head | None, view: PartitionView | None, log_start: int, rows: Iterable[CatalogSegment] = ()
) -> tuple[Span, ...]:
    """Return the next `Head.lost`, which lets `verify` tell lost records from compacted ones. Blocking.

    A loss stays on record until *log_start*, the first offset that can still be recovered, passes it.
    """
    listed = {entry.segment_id for entry in old.entries} if old else set()
    added = (row for row in rows if row.remote.segment_id not in listed)
    local = () if view is None else (*view.lost, *_find_truncated(view, added))
    return tuple(span for span in merge_spans([*(old.lost if old else ()), *local]) if span[1] > log_start)


def _find_truncated(view: PartitionView, rows: Iterable[CatalogSegment]) -> Iterator[Span]:
    """The ends of committed segments whose local indexes refer to records after the last batch.

    The bucket lacks this evidence: an invalid index is rebuilt for upload, and an empty segment has no objects.
    """
    for segment in (row.remote for row in rows if row.lacks_records and row.remote.base >= view.local_start):
        try:
            extent = measure_segment(SegmentFiles(view.directory, segment.base))
        except OSError:
            continue  # evicted or compacted in the meantime
        if extent.valid_bytes == segment.size_bytes and extent.next_offset < extent.indexed_to <= segment.next_base:
            yield extent.next_offset, segment.next_base


def compute_compacted_below(old: Head | None, view: PartitionView | None, topic: TopicState | None) -> int | None:
    """The next value of `Head.compacted_below`. It is lowered only when compaction is switched off."""
    before = None if old is None else old.compacted_below
    if view is None:
        return before
    if view.settings.compacted:
        return ALL_OFFSETS
    if topic is None or topic.adopted is not False:
        return before  # Kafka wrote the log, under policies that are unknown here
    if old is not None and before in (None, ALL_OFFSETS):
        return view.log_end  # the policy was unknown or `compact` until now
    return max(before or 0, view.cleaned_to or 0)


# --- Deletes the head pages that this run has replaced, because every listing of the heads also lists their pages.
REPLACED_PAGE_DELAY_MS = 15 * 60_000
"""A reader of the old head has this long to load a page. After that, it has to list the partition."""


class ReplacedPages:
    """The keys of replaced pages. No later head refers to them, because a new page always gets a new id.

    The sweep deletes those that a restart or a failed request leaves behind.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._queue: deque[tuple[int, str]] = deque()
        """Each key with the monotonic time at which it is due, earliest first."""

    def add(self, old: Head, new: Head) -> None:
        """Call this once *new* has replaced *old* in the bucket. Thread-safe.

        A copy or an earlier version of a head is unreadable without its pages. They are therefore left to the sweep
        if it records deletions or losses, which the manifests do not show.
        """
        if old.released_to or old.gaps or old.lost:
            return
        keys = list_replaced_pages(self._context.bucket.keys, old.pages, new)
        delay_ms = max(REPLACED_PAGE_DELAY_MS, self._context.options.settle_ms)
        due_ms = self._context.clock.monotonic_ms() + delay_ms
        self._queue.extend([(due_ms, key) for key in keys])

    async def delete_due(self) -> None:
        """Event loop thread only."""
        context, keys = self._context, []
        while self._queue and self._queue[0][0] <= context.clock.monotonic_ms():
            keys.append(self._queue.popleft()[1])
        if not keys or not await context.ownership.verify(COMMIT_WITHIN_MS):
            return
        try:
            await context.blocking(partial(context.bucket.store.delete, keys), Priority.BACKGROUND)
        except TierdError as error:
            log.info("replaced head pages are left to the sweep: %s", error)


# --- Computes the deadlines in the bucket's metadata that tell readers how long deleted data stays.
_MAX_PENDING_DELETES = 16


def pending_deletes(catalog: Catalog, row: CatalogPartition | None) -> tuple[PendingDelete, ...]:
    """Return the next `Head.pending_deletes`. Releases that are close in time share the earliest of their deadlines."""
    if row is None or not row.log_start or not (releases := catalog.release_times(row.part, row.log_start)):
        return ()
    times_ms = [released_ms for _, released_ms in releases]
    step_ms = (max(times_ms) - min(times_ms)) // _MAX_PENDING_DELETES + 1
    merged: list[PendingDelete] = []
    for stop, released_ms in releases:
        due_ms = released_ms + delete_delay_ms(row)
        if merged and due_ms < merged[-1].due_ms + step_ms:
            due_ms = min(due_ms, merged.pop().due_ms)
        merged.append(PendingDelete(stop=stop, due_ms=due_ms))
    return tuple(merged)


def with_deadline(file: TopicFile, catalog: Catalog) -> TopicFile:
    """Return *file* with what is deleted, and when, if it is a tombstone."""
    if file.deleted_ms is None:
        return file
    found = (catalog.partition(PartitionId(file.topic_id, number)) for number in range(file.partitions))
    rows = [row for row in found if row is not None]
    offsets = {row.part.partition: (row.log_start or 0, row.copied_to or 0) for row in rows}
    return replace(
        file,
        delete_due_ms=min((file.deleted_ms + delete_delay_ms(row) for row in rows), default=None),
        deleted_offsets={number: (min(start, stop), stop) for number, (start, stop) in offsets.items() if stop},
    )

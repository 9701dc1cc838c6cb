"""Checks that committed segments are still intact in the bucket, and starts their repair if they are not.

A check is based on a listing (see `listings.py`). A missing manifest is rewritten from the catalog where possible. Any
other fault is recorded as a loss, which blocks eviction and makes the scheduler upload the local segment again.

`FullCheck` lists all segments daily. In addition, retention makes a *partition check* after startup, daily, after a
failed read, and more often after a loss. That searches for holes, and examines only the segments that are suspected or
known to be lost. The first one of a run also lists all segments of as many partitions as `_STARTUP_SEGMENTS` allows.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import Fault, FaultKind, find_faults
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import iter_live_ids, iter_object_sizes
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.listing.folders import PAGE_SEGMENTS
from tierd.reader.verify.findings import Finding, FindingKind, Verdict
from tierd.reader.verify.partition_check import SegmentToVerify
from tierd.reader.verify.segment_check import check_object, check_segment, find_unconfirmed_kinds
from tierd.remote.crc import crc32c
from tierd.remote.errors import ClaimLost, NotFound
from tierd.remote.format.segment.chunk_index import plain_chunks
from tierd.remote.format.segment.manifest import encode_manifest
from tierd.remote.object_keys import ObjectKind, SegmentObject
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.context.fan_out import FanOut
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.repair.listings import (
    WINDOW_SEGMENTS,
    Listing,
    ListingPass,
    count_if_small,
    list_window,
    record_remote_holes,
)
from tierd.tiering.sweep.passes import ListedFolder, ListingWindow
from tierd.tiering.upload.segment_uploader import WriterIdentity, build_manifest, build_object_metadata

log = logging.getLogger(__name__)

_STARTUP_SEGMENTS = 5_000
_FIRST_RECHECK_MS = 60_000
"""A partition with a loss is checked again after this long. The interval then doubles, up to a day."""
_ALL_BASES = (0, MAX_OFFSET)


class IntegrityChecker:
    """Checks that committed segments are still intact in the bucket, and starts their repair if they are not.

    Runs on the event loop; requests run in threads. The checks raise RemoteUnavailable.
    """

    def __init__(self, context: TiererContext, schedule_upload: Callable[[PartitionId], None]) -> None:
        self._context = context
        self._schedule_upload = schedule_upload
        self._suspects = ContentChecker(context)
        self._reported_keys: set[str] = set()
        self._checked_ms: dict[PartitionId, int] = {}
        """Monotonic time of each partition's last partition check."""
        self._to_list: dict[PartitionId, set[Span]] = {}
        """The base offsets that the next partition check must list."""
        self._unloaded_suspects: dict[PartitionId, set[Span]] = {}
        """The offsets that were reported corrupt before they were loaded."""
        self._startup_segments = _STARTUP_SEGMENTS
        """How many more segments the first checks of this run may list."""
        self._seen: set[PartitionId] = set()
        self._lost_since_ms: dict[PartitionId, int] = {}
        """The monotonic time from which each check of a partition has ended with a loss."""
        context.pages.on_loaded.append(self._on_loaded)
        self.on_attention: Callable[[PartitionId], None] = lambda part: None
        """Receives each partition that has a new suspect, or in which a check has found or cleared a loss."""

    def suspect_object(self, part: PartitionId, key: str) -> bool:
        """Record that a read found *key* missing or corrupt. Return True for the first report of this key.

        A partition check is then due, which lists the segment's objects and reads all of them.
        """
        self._suspects.add(part, key)
        self._make_due(part)
        is_new = key not in self._reported_keys
        self._reported_keys.add(key)
        return is_new

    def suspect_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Like `suspect_object`, for every segment that overlaps [start, stop).

        Returns their number, or 1 if they have yet to be loaded.
        """
        self._make_due(part)
        if self._context.catalog.is_loaded(part, start, stop):
            return self._suspects.add_range(part, start, stop)
        self._unloaded_suspects.setdefault(part, set()).add((start, stop))
        return 1

    def request_listing(self, part: PartitionId, bases: Span) -> None:
        """Have the next partition check list the segments with these base offsets, and make it due."""
        self._to_list.setdefault(part, set()).add(bases)
        self._make_due(part)

    def _on_loaded(self, part: PartitionId) -> None:
        self._make_due(part)
        with suppress(DiskFull):  # the partition check tries again
            record_remote_holes(self._context, part)

    def _make_due(self, part: PartitionId) -> None:
        self._checked_ms.pop(part, None)
        self.on_attention(part)

    def next_check_ms(self, part: PartitionId) -> int | None:
        """Return the monotonic time of the next partition check, or None if it is due."""
        if (checked_ms := self._checked_ms.get(part)) is None:
            return None
        interval_ms = DAY_MS
        if self._context.losses.ids(part):  # nothing else notices that the objects are put back
            lost_for_ms = checked_ms - self._lost_since_ms.get(part, checked_ms)
            interval_ms = min(max(lost_for_ms, _FIRST_RECHECK_MS), DAY_MS)
        due_ms = checked_ms + interval_ms
        return None if due_ms <= self._context.clock.monotonic_ms() else due_ms

    def can_share_listing(self, part: PartitionId) -> bool:
        """Return whether the next partition check lists all segments, and a `ListingPass` would do so too."""
        self._plan_first_check(part)
        return _ALL_BASES in self._to_list.get(part, ()) and count_if_small(self._context, part) is not None

    def _plan_first_check(self, part: PartitionId) -> None:
        """A partition that is not loaded needs no listing, because loading lists it."""
        catalog = self._context.catalog
        if part in self._seen:
            return
        self._seen.add(part)
        if catalog.is_loaded(part) and (count := catalog.count_segments(part)) <= self._startup_segments:
            self._startup_segments -= count
            self._to_list.setdefault(part, set()).add(_ALL_BASES)

    async def check_partition(self, view: PartitionView, listing: Listing | None) -> None:
        """Make the partition check. A *listing* from a `ListingPass` replaces those of the segments that it covers."""
        context, part = self._context, view.id
        started_ms = context.clock.monotonic_ms()
        self._plan_first_check(part)
        await self._load_suspects(part)
        was_loaded = context.catalog.is_loaded(part)
        record_remote_holes(context, part)
        requested = set(self._to_list.get(part, ()))
        suspected = self._suspects.list_ranges(part)
        if listing is not None:
            await self.check(view, listing)
        if listing is None or count_if_small(context, part) is None:
            spans = merge_spans((*requested, *suspected, *context.losses.ranges(part)))
            loaded = [span for span in spans if context.catalog.is_loaded(part, *span)]
            await context.bucket.transfers.for_each(loaded, partial(self.check_range, part))
        await self._suspects.check_suspects(part)
        if remaining := self._to_list.pop(part, requested) - requested:
            self._to_list[part] = remaining
        has_new_work = remaining or self._suspects.has_suspects(part) or part in self._unloaded_suspects
        if not has_new_work and was_loaded == context.catalog.is_loaded(part):
            self._checked_ms[part] = started_ms
        if context.losses.ids(part):
            self._lost_since_ms.setdefault(part, started_ms)
        else:
            self._lost_since_ms.pop(part, None)

    async def _load_suspects(self, part: PartitionId) -> None:
        for start, stop in list(self._unloaded_suspects.get(part, ())):
            await self._context.pages.load(part, start, stop)
            self._suspects.add_range(part, start, stop)
            self._unloaded_suspects.get(part, set()).discard((start, stop))
        if not self._unloaded_suspects.get(part):
            self._unloaded_suspects.pop(part, None)

    async def check_range(self, part: PartitionId, bases: Span, *, with_oldest: bool = False) -> None:
        """List and `check` the live segments with these base offsets, one window at a time, and start repairs."""
        start, stop = bases
        while start < stop and part in self._context.views:
            listing, start = await list_window(self._context, part, (start, stop))
            if (view := self._context.views.get(part)) is not None:
                await self.check(view, listing, with_oldest=with_oldest)
            with_oldest &= not any(row.remote.size_bytes for row in listing.rows)
        self.schedule_repairs(part)

    async def check(self, view: PartitionView, listing: Listing, *, with_oldest: bool = False) -> None:
        """Check the segments of *listing*. Rewrite missing manifests and record the other faults.

        A changed ETag can cost a download, so it is examined only for local segments, and *with_oldest* for the first.
        """
        context, rows = self._context, listing.rows
        if not rows:
            return
        found = find_faults(rows, listing.objects)
        oldest = next((row for row in rows if row.remote.size_bytes), None) if with_oldest else None
        examined = (row for row in rows if row.remote.next_base > view.local_start or row is oldest)
        complete = [row for row in examined if row.remote.segment_id not in found]
        await self._suspects.check_objects(complete, listing.objects, is_evicting=False)
        current_ids = context.catalog.ids_in(view.id, rows[0].remote.base, max(row.remote.next_base for row in rows))
        checked = [row for row in rows if row.remote.segment_id in current_ids]  # the others were replaced meanwhile

        async def repair(row: CatalogSegment) -> None:
            if await self.repair_manifest(view, row, found[row.remote.segment_id]):
                del found[row.remote.segment_id]

        await context.bucket.transfers.for_each([row for row in checked if row.remote.segment_id in found], repair)
        is_changed = context.losses.record_listing(view.id, str(view.name), checked, found)
        if is_changed:
            context.notify_broker(view.id)
        if is_changed or context.losses.ids(view.id):
            self.on_attention(view.id)

    async def confirm(self, part: PartitionId, rows: Iterable[CatalogSegment], listing: Listing) -> None:
        """Complete the `check` of *listing* for those of its *rows* whose local copies are about to be deleted."""
        lost = self._context.losses.ids(part)
        unproven = [row for row in rows if row.manifest_crc is None and row.remote.segment_id not in lost]
        await self._suspects.check_objects(unproven, listing.objects, is_evicting=True)
        if self._context.losses.ids(part):
            self.on_attention(part)

    async def find_faults(self, view: PartitionView, listing: Listing) -> dict[Uuid, Fault]:
        """Return the faults that `check` and `confirm` would find. For dry runs: nothing is recorded or repaired."""
        losses = self._context.losses
        corrupt = {loss.segment_id: loss.fault for loss in losses.of(view.id) if losses.is_corrupt(loss.segment_id)}
        found = corrupt | find_faults(listing.rows, listing.objects)
        local = (row for row in listing.rows if row.remote.next_base > view.local_start)
        complete = [row for row in local if row.remote.segment_id not in found]
        return found | await self._suspects.find_replaced(complete, listing.objects)

    async def repair_manifest(self, view: PartitionView, row: CatalogSegment, fault: Fault) -> bool:
        """Rewrite the segment's manifest if nothing else is wrong with it. Return whether it is intact now."""
        context = self._context
        is_corrupt = context.losses.is_corrupt(row.remote.segment_id)
        if not context.held or is_corrupt or not lacks_only_manifest(row, fault, view):
            return False
        fields = {"partition": str(view.name), "base": row.remote.base}
        try:
            await context.blocking(lambda: rewrite_manifest(context, row))
        except ClaimLost as lost:
            context.ownership.mark_fenced(view.id, str(lost))
            return False
        except TierdError as error:
            log.warning("cannot rewrite a missing manifest: %s", error, extra=fields)
            return False
        log.warning("rewrote a missing manifest from the catalog", extra=fields)
        return True

    def schedule_repairs(self, part: PartitionId) -> None:
        """Have the partition's lost segments uploaded again, except those that have expired or been erased."""
        catalog, losses = self._context.catalog, self._context.losses
        if not (lost := losses.of(part)):
            return
        needed = {loss.segment_id for loss in lost if not catalog.is_loaded(part, loss.base, loss.next_base)}
        for span in merge_spans((loss.base, loss.next_base) for loss in lost if loss.segment_id not in needed):
            needed.update(iter_live_ids(catalog, part, span))
        if losses.retain(part, needed):
            self._context.notify_broker(part)
        self._schedule_upload(part)


def lacks_only_manifest(row: CatalogSegment, fault: Fault, view: PartitionView) -> bool:
    """Return whether *fault*, which a listing found, can and should be repaired by rewriting the manifest.

    The segment must be neither compressed nor encrypted, because only the manifest had the chunk index and the wrapped
    key. If the local segment is intact, it is uploaded again instead.
    """
    remote = row.remote
    plain = remote.size_bytes and remote.stored_bytes is None and remote.key_id is None
    if not plain or fault.kind is not FaultKind.MISSING_MANIFEST or row.released_ms is not None:
        return False
    local_sizes = {(segment.base, segment.next_base): segment.size_bytes for segment in view.closed}
    return local_sizes.get((remote.base, remote.next_base), 0) < remote.size_bytes


def rewrite_manifest(context: TiererContext, row: CatalogSegment) -> None:
    """Recreate a segment's missing manifest in the bucket from its catalog row.

    Blocking. Raises PreconditionFailed if the manifest exists, ClaimLost, RemoteUnavailable, RequestRefused.
    """
    remote = row.remote
    manifest = build_manifest(
        remote, plain_chunks(remote.size_bytes), node_id=context.options.node_id, written_ms=context.clock.now_ms()
    )
    epoch = context.ownership.leader_epoch(remote.part)
    owner = WriterIdentity(epoch=epoch, incarnation=context.ownership.incarnation)
    raw = encode_manifest(manifest)
    metadata = build_object_metadata(row, owner)
    context.ownership.require_can_commit(remote.part, epoch)
    context.bucket.store.put(remote.manifest_key, raw, crc32c=crc32c(raw), metadata=metadata, if_none_match=True)
    context.catalog.mark_copy_finished(replace(row, manifest_bytes=len(raw)))


# --- Reads the full content of remote segments that are suspected to be corrupt, which a listing cannot detect.
# A corrupt segment is recorded as lost, like a missing one, and is uploaded again if the local file still exists.
_RECHECK_MS = 3_600_000
"""A segment that was found intact is not read again for this long, however often it is reported."""


class ContentChecker:
    """Downloads and verifies remote segments that are suspected to be corrupt.

    Runs on the event loop; the reads run in parallel on the transfer scheduler.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._stems: dict[PartitionId, dict[str, int]] = {}
        """The key stem and the base offset of each suspected segment."""
        self._verified_ms: dict[Uuid, int] = {}

    def add_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Queue every segment that overlaps offsets [start, stop) for a full read, and return their number."""
        found = self._context.catalog.in_range(part, start, stop)
        for remote in found:
            self.add(part, remote.log_key)
            self._verified_ms.pop(remote.segment_id, None)
        return len(found)

    def add(self, part: PartitionId, key: str) -> None:
        """Queue the segment to which the object *key* belongs for a full read."""
        if isinstance(parsed := self._context.bucket.keys.parse(key), SegmentObject):
            self._stems.setdefault(part, {})[key.rpartition(".")[0]] = parsed.name.base

    def list_ranges(self, part: PartitionId) -> list[Span]:
        """Return the offset ranges of the suspected segments that are loaded."""
        rows = self._read_rows(part, self._stems.get(part, {}).values())
        return merge_spans((row.remote.base, row.remote.next_base) for row in rows)

    def _read_rows(self, part: PartitionId, bases: Iterable[int]) -> Iterator[CatalogSegment]:
        catalog = self._context.catalog
        for base in sorted(set(bases)):
            if catalog.is_loaded(part, base, base + 1):
                rows = catalog.segments_between(part, base, base + 1)
                yield from (row for row in rows if row.state is CopyState.COPY_FINISHED)

    def has_suspects(self, part: PartitionId) -> bool:
        return part in self._stems

    async def check_suspects(self, part: PartitionId) -> None:
        """Read the partition's suspected segments, and its known corrupt ones again. Raises RemoteUnavailable."""
        context, now_ms = self._context, self._context.clock.monotonic_ms()
        stems = dict(self._stems.get(part, {}))
        missing = context.losses.ids(part)
        if not stems and not missing:
            return

        def needs_reading(row: CatalogSegment) -> bool:
            segment_id = row.remote.segment_id
            if row.released_ms is not None or not row.remote.size_bytes:
                return False
            is_suspect = row.remote.stem in stems and not self._is_recently_verified(segment_id, now_ms)
            return context.losses.is_corrupt(segment_id) or (is_suspect and segment_id not in missing)

        async def read(row: CatalogSegment) -> None:
            findings = await context.blocking(partial(verify_content, context.bucket, row), Priority.BACKGROUND)
            why = next((finding.reason for finding in findings if finding.verdict is Verdict.FAILURE), None)
            if why is None and context.losses.is_corrupt(row.remote.segment_id):
                if any(finding.kind is FindingKind.NOT_CHECKED for finding in findings):
                    return  # only a complete read clears a fault
                check = partial(check_object, context.bucket, context.catalog, row, ObjectKind.MANIFEST)
                why = await context.blocking(check, Priority.BACKGROUND)
            if why is None:
                self._verified_ms[row.remote.segment_id] = now_ms
            self._record(row, why)

        corrupt = [loss.base for loss in context.losses.of(part) if context.losses.is_corrupt(loss.segment_id)]
        rows = self._read_rows(part, [*stems.values(), *corrupt])
        await context.bucket.transfers.for_each(filter(needs_reading, rows), read)
        reported = self._stems.pop(part, {})
        if reported_meanwhile := {stem: base for stem, base in reported.items() if stem not in stems}:
            self._stems[part] = reported_meanwhile

    def _record(self, row: CatalogSegment, why: str | None) -> None:
        context, part = self._context, row.remote.part
        if context.losses.record_content_check(part, context.views.name_of(part), row, why):
            context.notify_broker(part)

    async def check_objects(
        self, rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo], *, is_evicting: bool
    ) -> None:
        """Check those objects of *rows* that their *listed* ETags do not confirm. See `find_unconfirmed_kinds`.

        A different object is recorded as a loss. Raises RemoteUnavailable.
        """
        await self._compare_objects(rows, listed, self._context.catalog, self._record, is_evicting=is_evicting)

    async def find_replaced(self, rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo]) -> dict[Uuid, Fault]:
        """Return the losses that `check_objects` would record before an eviction. Nothing is recorded."""
        found: dict[Uuid, Fault] = {}

        def collect(row: CatalogSegment, why: str) -> None:
            found.setdefault(row.remote.segment_id, Fault(FaultKind.DAMAGED, why))

        await self._compare_objects(rows, listed, None, collect, is_evicting=True)
        return found

    async def _compare_objects(
        self,
        rows: Iterable[CatalogSegment],
        listed: Iterable[ObjectInfo],
        catalog: Catalog | None,
        on_fault: Callable[[CatalogSegment, str], None],
        *,
        is_evicting: bool,
    ) -> None:
        """Check the objects that their ETags do not confirm, and call *on_fault* for each damaged one.

        *catalog* gets the evidence for the intact objects.
        """
        context = self._context
        etags = {info.key: info.etag for info in listed}
        unconfirmed = ((row, find_unconfirmed_kinds(row, etags, is_evicting=is_evicting)) for row in rows)

        async def compare(item: tuple[CatalogSegment, list[ObjectKind]]) -> None:
            row, kinds = item
            for kind in kinds:
                if context.losses.is_corrupt(row.remote.segment_id):
                    return
                check = partial(check_object, context.bucket, catalog, row, kind)
                if (why := await context.blocking(check, Priority.BACKGROUND)) is not None:
                    on_fault(row, why)

        await context.bucket.transfers.for_each((item for item in unconfirmed if item[1]), compare)

    def _is_recently_verified(self, segment_id: Uuid, now_ms: int) -> bool:
        seen_ms = self._verified_ms.get(segment_id)
        return seen_ms is not None and now_ms - seen_ms < _RECHECK_MS


def verify_content(bucket: Bucket, row: CatalogSegment) -> list[Finding]:
    """Verify the whole segment. Blocking. Raises RemoteUnavailable.

    Data that appears corrupt is read twice, to rule out a transfer error.
    """
    remote = row.remote
    try:
        objects = {kind: bucket.store.head(remote.stem + kind) for kind in ObjectKind}
    except NotFound as error:
        return [Finding(Verdict.FAILURE, remote.base, remote.next_base, str(error))]
    segment = SegmentToVerify(name=remote.name, stem=remote.stem, row=row, objects=objects, entry=to_head_entry(row))
    return check_segment(bucket, segment, deep=True, crc_expected=False)


# --- The daily check of all live segments, in steps of bounded size. The sweep's schedule drives it. Event loop only.
# The sweep's listing only screens the segments. It precedes the read of their rows, and may skip folders, so it proves
# no fault. Segments that look faulty, and those that it has not reached, are listed again after their rows are read.
# Only that listing records anything.
#
# A partition that is not loaded is skipped, because loading lists its segments too.
_LOG, _INDEXES, _MANIFEST = (kind.value for kind in ObjectKind)


class FullCheck:
    """Both steps advance *checked_to*, the base offset below which each partition is checked.

    They raise RemoteUnavailable in an outage. If only one partition fails, retention repeats its check and reports it.
    """

    def __init__(self, context: TiererContext, integrity: IntegrityChecker) -> None:
        self._context = context
        self._integrity = integrity

    async def check_listed(self, window: ListingWindow, checked_to: dict[PartitionId, int]) -> None:
        """Check each partition of the *window* from where its check stands to where the listing does."""
        context = self._context
        listed: dict[PartitionId, tuple[PartitionView, ListedFolder, Span]] = {}
        for folder in window.folders:
            if folder.part is not None and (view := self._find_view(folder.part)) is not None:
                start, stop = checked_to.get(view.id, 0), MAX_OFFSET if folder.is_complete else folder.bases[1]
                if start < stop:
                    listed[view.id] = view, folder, (start, stop)

        def screen() -> dict[PartitionId, Span]:
            suspects = {part: _screen(context.catalog, *listed[part]) for part in listed}
            return {part: bases for part, bases in suspects.items() if bases is not None}

        suspects = await context.blocking(screen, Priority.BACKGROUND)
        fan_out = FanOut(context)
        await fan_out.for_each(
            suspects,
            lambda part: self._integrity.check_range(part, suspects[part]),
            lambda part, error: self._postpone(part, error, suspects[part]),
        )
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to.update((part, stop) for part, (_, _, (_, stop)) in listed.items())

    async def check_unlisted(self, checked_to: dict[PartitionId, int]) -> int | None:
        """Check about one window of the remaining segments and return their number, or None if none remained."""
        context = self._context
        small: list[PartitionId] = []
        count = 0
        for part in self._iter_unchecked(checked_to):
            segments = context.catalog.count_segments(part)
            if segments <= PAGE_SEGMENTS:
                small.append(part)
                count += segments
            elif not small:
                return await self._check_next_window(part, checked_to)
            if count >= WINDOW_SEGMENTS:
                break
        if not small:
            return None
        fan_out = FanOut(context)
        await ListingPass(context, fan_out, self._check, self._postpone, Priority.BACKGROUND).run(small)
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to.update(dict.fromkeys(small, MAX_OFFSET))
        return count

    async def _check_next_window(self, part: PartitionId, checked_to: dict[PartitionId, int]) -> int:
        start, stop, count = checked_to.get(part, 0), MAX_OFFSET, 0

        async def check() -> None:
            nonlocal stop, count
            listing, end = await list_window(self._context, part, (start, MAX_OFFSET))
            await self._check(part, listing)
            stop, count = end, len(listing.rows)

        fan_out = FanOut(self._context)
        await fan_out.attempt(check, lambda error: self._postpone(part, error, (start, MAX_OFFSET)))
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to[part] = stop
        return count

    async def _check(self, part: PartitionId, listing: Listing) -> None:
        if (view := self._context.views.get(part)) is not None:
            await self._integrity.check(view, listing)
            self._integrity.schedule_repairs(part)

    def _postpone(self, part: PartitionId, error: TierdError, bases: Span = (0, MAX_OFFSET)) -> None:
        if not isinstance(error, NotLoaded):
            self._integrity.request_listing(part, bases)

    def _iter_unchecked(self, checked_to: dict[PartitionId, int]) -> Iterator[PartitionId]:
        unchecked = [part for part in self._context.views if checked_to.get(part, 0) < MAX_OFFSET]
        return filter(self._find_view, unchecked)

    def _find_view(self, part: PartitionId) -> PartitionView | None:
        view = self._context.views.get(part)
        is_tiered = view is not None and view.settings.remote_storage_enable
        return view if is_tiered and self._context.catalog.is_loaded(part) else None


def _screen(catalog: Catalog, view: PartitionView, folder: ListedFolder, bases: Span) -> Span | None:
    """Return the range of those *bases* whose objects are not in *folder* as the catalog records them. Blocking."""
    sizes = {info.key: info.size for info in folder.objects}
    first, last = MAX_OFFSET, -1
    for base, stem, log_bytes, indexes_bytes, manifest_bytes in iter_object_sizes(catalog, view.id, bases):
        manifest_size = sizes.get(stem + _MANIFEST)
        has_manifest = manifest_size is not None and manifest_bytes in (0, manifest_size)
        if not has_manifest or sizes.get(stem + _LOG) != log_bytes or sizes.get(stem + _INDEXES) != indexes_bytes:
            first, last = min(first, base), base
    if bases[1] > view.local_start:  # the ETags count too while a segment can be uploaded again
        etags = {info.key: info.etag for info in folder.objects}
        for row in catalog.committed(view.id, max(bases[0], view.local_start), bases[1]):
            is_screened = row.released_ms is None and row.remote.base >= bases[0]
            if is_screened and find_unconfirmed_kinds(row, etags, is_evicting=False):
                first, last = min(first, row.remote.base), max(last, row.remote.base)
    return (first, last + 1) if first <= last else None

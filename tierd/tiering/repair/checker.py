"""Checks that committed segments are still intact in the bucket, and starts their repair if they are not.

A check is based on a listing (see `listings.py`). A missing manifest is rewritten from the catalog where possible. Any
other fault is recorded as a loss, which blocks eviction and makes the scheduler upload the local segment again.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from tierd.archive.catalog.lost_segments import Fault, FaultKind, find_faults
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.remote.crc import crc32c
from tierd.remote.errors import ClaimLost
from tierd.remote.segment.chunk_index import plain_chunks
from tierd.remote.segment.manifest import encode_manifest
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.repair.content_check import ContentChecker
from tierd.tiering.repair.listings import Listing
from tierd.tiering.repair.remote_holes import record_remote_holes
from tierd.tiering.upload.segment_uploader import WriterIdentity, build_manifest, build_object_metadata

log = logging.getLogger(__name__)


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
        """Monotonic time of the last check of all segments of each partition."""
        self.on_attention: Callable[[PartitionId], None] = lambda part: None
        """Receives each partition that has a new suspect, or in which a check has found or cleared a loss."""

    def suspect_object(self, part: PartitionId, key: str) -> bool:
        """Record that a read found *key* missing or corrupt. Return True for the first report of this key.

        A full check is then due, which lists all objects of the partition and reads the whole segment.
        """
        self._suspects.add(part, key)
        self._make_due(part)
        is_new = key not in self._reported_keys
        self._reported_keys.add(key)
        return is_new

    def suspect_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Like `suspect_object`, for every segment that overlaps [start, stop). Return their number."""
        self._make_due(part)
        return self._suspects.add_range(part, start, stop)

    def _make_due(self, part: PartitionId) -> None:
        self._checked_ms.pop(part, None)
        self.on_attention(part)

    def next_check_ms(self, part: PartitionId) -> int | None:
        """Return the monotonic time of the partition's next full check, or None if it is due.

        It is due after startup and then daily, because evictions never check remote-only segments.
        """
        checked_ms = self._checked_ms.get(part)
        is_due = checked_ms is None or self._context.clock.monotonic_ms() - checked_ms >= DAY_MS
        return None if checked_ms is None or is_due else checked_ms + DAY_MS

    async def check_fully(self, view: PartitionView, listing: Listing) -> None:
        """Check a *listing* of all the partition's live segments, search for holes, and read the suspected segments."""
        record_remote_holes(self._context, view.id)
        await self.check(view, listing)
        await self._suspects.check_suspects(view.id)
        if not self._suspects.has_suspects(view.id):  # otherwise one was reported meanwhile
            self._checked_ms[view.id] = listing.started_ms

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
        if not self._context.losses.of(part):
            return
        rows = self._context.catalog.segments(part, CopyState.COPY_FINISHED)
        if self._context.losses.retain(part, {row.remote.segment_id for row in rows if row.released_ms is None}):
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

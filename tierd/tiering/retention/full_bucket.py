"""Frees space in a full bucket, which rejects all writes. See `manager.py` for the whole rule and its terms.

Normally a partition's head records the new log start offset before any segment is deleted, and startup claims the
bucket before it deletes anything. Both need a write, so a full bucket would stay full. This module skips those two
writes. It never deletes a segment that the limits retain, and deletes the others if all of the following holds:

- The log start offset on disk has passed the segment, and `tierd.delete.delay.ms` has elapsed.
- The bucket's newest claim is this run's, or that of the previous run with this catalog. Checking that needs no write.
- The bucket still shows the partition's end offset afterwards, in a later segment or in the head. Otherwise the last
  segment stays, because a recovery from the bucket would assign its offsets again.

Until the head is written again, readers of the bucket alone see the deleted offsets as missing. Watch mode does none of
this, because the conditional write of the head is its only fencing.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.remote.errors import BucketFull, ClaimLost
from tierd.remote.metadata import claims
from tierd.remote.metadata.heads import read_head
from tierd.remote.status.failures import Operation, is_permanent
from tierd.remote.status.views import ClaimState
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.retention import remote_deleter
from tierd.tiering.retention.manager import RetentionManager

log = logging.getLogger(__name__)


class SpaceReclaimer:
    """Deletes expired segments from a bucket that is full and rejects all writes. Event loop thread only."""

    def __init__(self, context: TiererContext, retention: RetentionManager, publisher: MetadataPublisher) -> None:
        self._context = context
        self._retention = retention
        self._publisher = publisher

    async def tick(self) -> None:
        """Delete expired segments if the bucket is full. Raises the errors of the ownership check."""
        epoch = self._find_epoch_if_full()
        if epoch is None:
            return
        if not self._context.held:
            await self._expire_without_claim()
        deleter = self._retention.deleter
        now_ms = self._context.now_ms()
        with_started = [row.remote.part for row in deleter.started_and_due()]
        parts = dict.fromkeys([*with_started, *await deleter.due_partitions(now_ms)])
        await self._for_each(parts, partial(self._reclaim, epoch=epoch))

    async def _expire_without_claim(self) -> None:
        """Apply the limits in place of regular retention, which is suspended while the claim is pending."""
        views = self._context.views
        await self._for_each(list(views), partial(self._retention.move_log_start, verify_ownership=False))
        await self._for_each(list(views), self._retention.canceller.expire_again)

    async def _for_each(self, parts: Iterable[PartitionId], work: Callable[[PartitionView], Awaitable[None]]) -> None:
        """Run *work* for the tiered *parts* in parallel, until the bucket is unreachable or has another owner."""
        context = self._context

        async def run(part: PartitionId) -> None:
            view = context.views.get(part)
            if view is None or not view.settings.remote_storage_enable or context.stopping:
                return
            try:
                if view.settings.lets_go or view.log_start:
                    await context.pages.load(part)  # without the claim, nothing loads it in the background
                await work(context.views.get(part, view))
            except ClaimLost:
                raise  # the regular ownership check, or the pending claim, finds the other owner as well
            except TierdError as error:
                log.warning("cannot free space in the bucket: %s", error, extra={"partition": str(view.name)})
                context.partition_failed(Operation.DELETE, error, part)
                if not is_permanent(error):
                    raise

        with suppress(ClaimLost, RemoteUnavailable):
            await context.bucket.transfers.for_each(parts, run)

    def _find_epoch_if_full(self) -> int | None:
        """Return the epoch whose claim must still be the newest, or None unless the bucket is known to be full."""
        context = self._context
        if not context.owns_logs:  # watch mode has no claim
            return None
        if context.claim.state is ClaimState.PENDING:
            return context.claim_status.full_bucket_epoch  # the previous run's, if a full bucket rejected the claim
        if context.held and isinstance(self._publisher.last_error, BucketFull):
            return context.claim.epoch
        return None

    async def _reclaim(self, view: PartitionView, epoch: int) -> None:
        context = self._context
        now_ms = context.now_ms()
        interrupted = self._list_interrupted(view.id, context.clock_guard.expiry_time_ms())
        await self._reclaim_rows(view, epoch, (), interrupted)
        start: int | None = 0
        while start is not None:
            deletable, start = await self._retention.deleter.read_deletable(view.id, now_ms, start)
            expired = [row for row in deletable if row.remote.size_bytes]  # an empty segment has no objects
            await self._reclaim_rows(view, epoch, expired, ())

    async def _reclaim_rows(
        self, view: PartitionView, epoch: int, expired: Sequence[CatalogSegment], interrupted: Sequence[CatalogSegment]
    ) -> None:
        context = self._context
        part = view.id
        if not expired and not interrupted:
            return
        for row in expired:
            context.drop_cached(row.remote.segment_id)
        deleted = await context.blocking(partial(self._delete, part, epoch, expired, interrupted), Priority.BACKGROUND)
        context.failures.succeeded(Operation.DELETE, part)
        if deleted:
            fields = {"partition": str(view.name), "segments": deleted}
            log.warning("the bucket is full: deleted expired segments before updating the head", extra=fields)
            context.notify_broker(part)

    def _list_interrupted(self, part: PartitionId, now_ms: int) -> list[CatalogSegment]:
        """Return the released segments whose delete was interrupted, or was refused and is due again."""
        started = self._context.catalog.segments(part, CopyState.DELETE_STARTED)
        released = [row for row in started if row.released_ms is not None]
        due = [row for row in released if row.due_ms is None or row.due_ms <= now_ms]
        return self._retention.canceller.select_unretained(due)

    def _delete(
        self, part: PartitionId, epoch: int, expired: Sequence[CatalogSegment], interrupted: Sequence[CatalogSegment]
    ) -> int:
        """Delete the *expired* segments and finish the *interrupted* deletes, unless *epoch* is fenced.

        Blocking. Returns the number of deleted segments.
        """
        context = self._context
        bucket = context.bucket
        if expired and not self._end_offset_survives(part, expired[-1]):
            expired = expired[:-1]
        claims.check_not_fenced(bucket.store, bucket.keys, epoch)
        rows = [*interrupted, *expired]
        return remote_deleter.delete_segments(bucket, context.catalog, context.refusals, rows, now_ms=context.now_ms())

    def _end_offset_survives(self, part: PartitionId, segment: CatalogSegment) -> bool:
        """Whether a later segment or the head still proves that the log extends at least to the end of *segment*."""
        bucket = self._context.bucket
        remote = segment.remote
        later = self._context.catalog.iter_views(part, remote.next_base)
        if any(other.size_bytes and other.base >= remote.next_base for other in later):
            return True
        stored = read_head(bucket.store, bucket.keys, remote.topic, part.topic_id, part.partition, omits=lambda _: True)
        return stored is not None and (stored.head.copied_to or 0) >= remote.next_base

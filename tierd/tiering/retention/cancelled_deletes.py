"""Keeps the expired segments that the current limits retain. See `manager.py` for the whole rule and its terms.

A limit can be lowered by mistake. The log start offset then moves at once, but the objects wait for the delete delay.
They must not be deleted if the limit has been raised again by then.

The catalog and the head have an *expiry record* for each partition (PROTOCOLS.md, "Deleting"). It is the range of
offsets that only a limit has deleted. Below it, the deletion is *final*, because DeleteRecords or an erasure asked for
it or its cause is unknown. Before each delete, the current limits are applied as if the log still began at the start of
the range. It therefore does not matter when or on which host a limit was changed.

    expiry.start                expired end                       expiry.stop = log start offset
    ... final | the current limits expire these too | the current limits retain these | live log ...

For example, `retention.ms` is lowered from 30 days to 1, and an hour later set to 7. The segments that are older than 7
days are deleted after the delay. Those between 1 and 7 days old are *kept*: their deletes are cancelled. They stay
below the log start offset, so only readers that include deletions get them. Each one *expires again* when it is 7 days
old, and then waits for a new delete delay.

If the objects are already deleted, an operator can *put them back*, for example from their old versions. They are
*adopted* as kept segments if they have the offsets and leader epochs that expired, and the current limits retain them.

`select_unretained` is the check that protects the objects. `cancel` records the result, for the head and the status.
"""

import logging
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from itertools import takewhile

from tierd.archive.catalog.overlap_resolution import select_put_back
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_loader import group_segments, load_row
from tierd.base.clock_verdict import TRUSTED_CLOCK, ClockVerdict
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.source_policy import SourcePolicy
from tierd.config.topic_settings import TopicSettings
from tierd.remote.metadata.expiry import Expiry
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.expired_offsets import list_restorable, read_expiry
from tierd.tiering.core.retention_policy import find_expired_end
from tierd.tiering.retention.preview import remote_only_view

log = logging.getLogger(__name__)


def _is_reversible(row: CatalogSegment, expiry: Expiry) -> bool:
    """Return whether the delete of *row* may still be cancelled.

    A refused delete may, and is recognized by its due time. An interrupted one must be completed, because its requests
    may still arrive.
    """
    if row.state is CopyState.COPY_FINISHED:  # the delete has not started
        return row.remote.next_base <= expiry.stop
    was_refused = row.released_ms is not None and row.due_ms is not None
    return was_refused and expiry.recognizes(row.remote)


class DeleteCanceller:
    """Cancels deletes, starts them again, and adopts expired objects that were put back. Event loop only."""

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._reviewed: dict[PartitionId, TopicSettings] = {}
        """The settings under which each partition was last searched for objects that were put back."""

    def forget(self, part: PartitionId) -> None:
        """Make the next `review` of the partition search the bucket."""
        self._reviewed.pop(part, None)

    def is_review_due(self, view: PartitionView) -> bool:
        """Return whether the settings have changed since the last `review`, or kept segments have expired again."""
        expiry = read_expiry(self._context.catalog, view.id)
        if expiry is None:
            return False
        return self._reviewed.get(view.id) != view.settings or self._find_expired_again(view, expiry) is not None

    def find_deadline_ms(self, view: PartitionView) -> int | None:
        """Return when the oldest kept segment exceeds the time limit, or None."""
        catalog = self._context.catalog
        limit_ms = view.settings.retention_ms
        if limit_ms is None or not view.log_start:
            return None
        kept_from = catalog.expiries.find_kept_from(view.id)
        if kept_from is None:
            return None
        oldest = catalog.oldest_above(view.id, kept_from)
        return None if oldest is None else oldest.age_anchor_ms + limit_ms + 1

    async def review(self, view: PartitionView) -> None:
        """Apply the limits of *view* to the segments below its log start offset. Raises RemoteUnavailable."""
        catalog = self._context.catalog
        part = view.id
        stored = catalog.expiries.get(part)
        if stored is None:
            return
        # After a crash, segments may still be marked as kept although their deletion has become final.
        catalog.expiries.release_kept(part, stored.start, self._context.now_ms())
        are_settings_new = self._reviewed.get(part) != view.settings
        if are_settings_new:
            self.cancel(part)
            await self._adopt(part)
            self._reviewed[part] = view.settings
        elif catalog.expiries.find_kept_from(part) is not None:
            self.cancel(part)  # a kept segment also retains those that have expired after it
        await self.expire_again(view)

    def cancel(self, part: PartitionId) -> None:
        """Cancel the pending deletes of the segments that the current limits retain."""
        catalog = self._context.catalog
        view = self._find_configured_view(part)
        if view is None:
            return
        expiry = read_expiry(catalog, part)
        if expiry is None:
            return
        # Only released segments can be kept, and a crash may have moved the log start offset without releasing them.
        catalog.release(part, expiry.stop, self._context.now_ms())
        expired_end = self._find_expired_end(view, expiry)
        count = catalog.expiries.keep(part, expired_end, expiry.stop)
        if count:
            fields = {"partition": str(view.name), "segments": count}
            log.info("keeping expired segments that the current limits retain; see --include-deleted", extra=fields)
            self._context.notify_broker(part)

    async def expire_again(self, view: PartitionView) -> None:
        """Start a new delete delay for the kept segments that have exceeded the limits of *view*."""
        context = self._context
        expiry = read_expiry(context.catalog, view.id)
        if expiry is None:
            return
        expired_end = self._find_expired_again(view, expiry)
        if expired_end is None or not await context.policies.confirm(view):
            return
        count = context.catalog.expiries.release_kept(view.id, expired_end, context.now_ms())
        if count:
            log.info("kept segments have expired again", extra={"partition": str(view.name), "segments": count})
            context.notify_broker(view.id)

    def select_unretained(self, rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
        """Return *rows* without the expired segments that the current limits retain, or whose limits are unknown."""
        by_partition: dict[PartitionId, list[CatalogSegment]] = {}
        for row in rows:
            by_partition.setdefault(row.remote.part, []).append(row)
        unretained: list[CatalogSegment] = []
        for part, partition_rows in by_partition.items():
            unretained += self._select_unretained(part, partition_rows)
        return unretained

    def _select_unretained(self, part: PartitionId, rows: list[CatalogSegment]) -> list[CatalogSegment]:
        expiry = read_expiry(self._context.catalog, part)
        if expiry is None:
            return rows  # every deletion in this partition is final
        view = self._context.views.get(part) or self._build_retired_view(part)
        reversible = [row for row in rows if _is_reversible(row, expiry)]
        # Without a view the limits are unknown, so only final deletions proceed.
        expired_end = expiry.start if view is None else self._find_expired_end(view, expiry, reversible)
        retained_ids = {row.remote.segment_id for row in reversible if row.remote.next_base > expired_end}
        return [row for row in rows if row.remote.segment_id not in retained_ids]

    def _find_configured_view(self, part: PartitionId) -> PartitionView | None:
        """Return the view whose limits decide which segments are marked as kept.

        Kafka's cleanup policy is unknown after each startup, which removes the general limits from the normal view.
        That must only suspend the deletes. Marking the segments as kept would restart their delay each time, so the
        view with all configured limits is used until the policy is known.
        """
        context = self._context
        is_unknown = context.policies.get_last_known(part.topic_id) is SourcePolicy.UNKNOWN
        views = context.views.supplied if is_unknown else context.views
        return views.get(part) or self._build_retired_view(part)

    def _build_retired_view(self, part: PartitionId) -> PartitionView | None:
        """Describe a partition that a mirror no longer fetches. Its pending deletes follow the configured limits."""
        options = self._context.options
        row = self._context.catalog.partition(part)
        if options.mirror is None or row is None:
            return None
        name = TopicPartition(row.topic, part.partition)
        settings = options.topics.resolve(row.topic)
        return remote_only_view(part, name, settings, row.log_start or 0, row.copied_to or 0)

    def _find_expired_again(self, view: PartitionView, expiry: Expiry) -> int | None:
        """Return the end of the kept segments that exceed the limits of *view*, or None if none does."""
        kept_from = self._context.catalog.expiries.find_kept_from(view.id)
        if kept_from is None:
            return None
        expired_end = self._find_expired_end(view, expiry, verdict=self._context.clock_guard.check())
        return expired_end if expired_end > kept_from else None

    def _find_expired_end(
        self,
        view: PartitionView,
        expiry: Expiry,
        others: Iterable[CatalogSegment] = (),
        verdict: ClockVerdict = TRUSTED_CLOCK,
    ) -> int:
        """Return the offset from which the limits of *view* retain the committed segments and *others*.

        A size limit counts the live segments too. A time limit needs only the expired ones, which are fewer to read.
        """
        catalog = self._context.catalog
        remote: list[SegmentView] = [row.remote.view for row in others]
        if view.settings.retention_bytes is not None:
            remote += catalog.views(view.id)
        elif view.settings.retention_ms is not None:
            remote += catalog.views(view.id, below=expiry.stop)
        return find_expired_end(view, remote, expiry, now_ms=self._context.clock.now_ms(), verdict=verdict)

    async def _adopt(self, part: PartitionId) -> None:
        """Keep the retained segments that were put back, or whose delete the bucket has refused."""
        context = self._context
        view = self._find_configured_view(part)
        if view is None:
            return
        restorable = list_restorable(context.catalog, view)
        if not restorable:
            return
        _, restorable_end = restorable[-1]
        candidates = await context.blocking(partial(self._list_put_back, view, restorable_end), Priority.BACKGROUND)
        self._keep_put_back(part, candidates)

    def _keep_put_back(self, part: PartitionId, candidates: list[CatalogSegment]) -> None:
        """Add the *candidates* that qualify to the catalog. The partition may have changed while they were listed."""
        context = self._context
        catalog = context.catalog
        view = self._find_configured_view(part)
        expiry = read_expiry(catalog, part)
        if not candidates or view is None or expiry is None or not context.ownership.owns(part):
            return
        usable = select_put_back(candidates, catalog.committed(part, 0, expiry.stop), expiry, catalog.erased.of(part))
        expired_end = self._find_expired_end(view, expiry, usable)
        retained = [row for row in usable if row.remote.next_base > expired_end]
        if not retained:
            return
        released = [replace(row, released_ms=context.now_ms()) for row in retained]
        catalog.mark_delete_finished(*released)  # removes the rows of refused deletes
        catalog.mark_copy_finished(*released)
        self.cancel(part)  # marks them as kept

    def _list_put_back(self, view: PartitionView, stop: int) -> list[CatalogSegment]:
        """Load the complete segments below *stop* that the catalog lacks, or has failed to delete. Blocking."""
        context = self._context
        store = context.bucket.store
        keys = context.bucket.keys
        in_catalog = {row.remote.segment_id for row in context.catalog.segments_between(view.id, 0, stop)}
        refused = {row.remote.segment_id for row in context.refusals.list_segments() if row.released_ms is not None}
        known_ids = in_catalog - refused

        folder = keys.partition_folder(view.name.topic, view.id.topic_id, view.id.partition)
        stop_key = keys.at_base(view.name.topic, view.id.topic_id, view.id.partition, stop)
        objects = takewhile(lambda info: info.key < stop_key, store.list(folder))
        unknown = [listed for listed in group_segments(keys, objects) if listed.name.segment_id not in known_ids]
        with context.bucket.transfers.group() as group:
            rows = group.imap(partial(load_row, store, keys, head_entries={}), unknown)
            return [row for row in rows if row is not None]

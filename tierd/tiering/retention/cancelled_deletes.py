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

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

from tierd.base.clock_guard import TRUSTED_CLOCK, ClockVerdict
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import merge_spans
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.overlap_resolution import select_put_back
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import list_partition, load_row
from tierd.reader.catalog.segment_scans import iter_ids
from tierd.remote.format.heads import Expiry
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.context.expiry_plan import as_unexpired, find_expired, list_restorable, read_expiry
from tierd.tiering.context.tierer_context import TiererContext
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
    """Cancels deletes, starts them again, and adopts expired objects that were put back. Event loop only.

    A partition that is not loaded is left as it is, and only its final deletions may proceed.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._reviewed: dict[PartitionId, TopicSettings] = {}
        """The settings under which each partition was last searched for objects that were put back."""
        self._planning = asyncio.Lock()
        """Plans of whole expiry records run one at a time, because their threads would only compete for the CPU."""

    def forget(self, part: PartitionId) -> None:
        """Make the next `review` of the partition search the bucket."""
        self._reviewed.pop(part, None)

    def is_review_due(self, view: PartitionView) -> bool:
        """Return whether the settings have changed since the last `review`, or kept segments have expired again."""
        expiry = read_expiry(self._context.catalog, view.id)
        if expiry is None or not self._context.catalog.is_loaded(view.id):
            return False
        return self._reviewed.get(view.id) != view.settings or self._has_oldest_kept_expired(view, expiry)

    def find_deadline_ms(self, view: PartitionView) -> int | None:
        """Return when the oldest kept segment exceeds the time limit, or None."""
        catalog = self._context.catalog
        limit_ms = view.settings.retention_ms
        if limit_ms is None or not view.log_start or not catalog.is_loaded(view.id):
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
        if stored is None or not catalog.is_loaded(part):
            return
        # After a crash, segments may still be marked as kept although their deletion has become final.
        catalog.expiries.release_kept(part, stored.start, self._context.now_ms())
        are_settings_new = self._reviewed.get(part) != view.settings
        if are_settings_new:
            await self.cancel(part)
            await self._adopt(part)
            self._reviewed[part] = view.settings
        elif catalog.expiries.find_kept_from(part) is not None:
            await self.cancel(part)  # a kept segment also retains those that have expired after it
        await self.expire_again(view)

    async def cancel(self, part: PartitionId) -> None:
        """Cancel the pending deletes of the segments that the current limits retain."""
        catalog = self._context.catalog
        while True:
            view, expiry = self._find_configured_view(part), read_expiry(catalog, part)
            if view is None or expiry is None or not catalog.is_loaded(part):
                return
            # Only released segments can be kept, and a crash may have moved the log start without releasing them.
            catalog.release(part, expiry.stop, self._context.now_ms())
            expired_end = await self._plan_whole_expiry(view, expiry, TRUSTED_CLOCK)
            if self._is_plan_current(view, expiry, self._find_configured_view(part)):
                break
        count = catalog.expiries.keep(part, expired_end, expiry.stop)
        if count:
            fields = {"partition": str(view.name), "segments": count}
            log.info("keeping expired segments that the current limits retain; see --include-deleted", extra=fields)
            self._context.notify_broker(part)

    async def expire_again(self, view: PartitionView) -> None:
        """Start a new delete delay for the kept segments that have exceeded the limits of *view*."""
        context = self._context
        expiry = read_expiry(context.catalog, view.id)
        if expiry is None or not context.catalog.is_loaded(view.id) or not self._has_oldest_kept_expired(view, expiry):
            return
        if not await context.policies.confirm(view):
            return
        expired_end = await self._plan_whole_expiry(view, expiry, context.clock_guard.check())
        if not self._is_plan_current(view, expiry, context.views.get(view.id)):
            return  # the review stays due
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
        expired_end = expiry.start  # if the limits or the segments are unknown, only final deletions proceed
        if reversible and view is not None and self._context.catalog.is_loaded(part):
            expired_end = self._find_expired_end(view, expiry, reversible)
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

    def _has_oldest_kept_expired(self, view: PartitionView, expiry: Expiry) -> bool:
        catalog = self._context.catalog
        if (kept_from := catalog.expiries.find_kept_from(view.id)) is None:
            return False
        kept, verdict = as_unexpired(view, kept_from, expiry.stop), self._context.clock_guard.check()
        return find_expired(catalog, kept, now_ms=verdict.now_ms, verdict=verdict, max_segments=1).segments > 0

    async def _plan_whole_expiry(self, view: PartitionView, expiry: Expiry, verdict: ClockVerdict) -> int:
        """Return the offset from which the limits of *view* retain the committed segments."""
        unexpired, now_ms = as_unexpired(view, expiry.start, expiry.stop), self._context.clock.now_ms()
        async with self._planning:
            expired = await asyncio.to_thread(
                find_expired, self._context.catalog, unexpired, now_ms=now_ms, verdict=verdict
            )
        return expired.stop

    def _is_plan_current(self, planned: PartitionView, expiry: Expiry, view: PartitionView | None) -> bool:
        """Return whether the limits and the expiry record are still those of a plan."""
        has_same_limits = view is not None and view.settings == planned.settings
        return has_same_limits and read_expiry(self._context.catalog, planned.id) == expiry

    def _find_expired_end(self, view: PartitionView, expiry: Expiry, rows: Sequence[CatalogSegment]) -> int:
        """Return the offset from which the limits of *view* retain *rows*, which count even if they are not committed.

        The plan ends with the last of them, so it reads only the older segments that are not deleted yet.
        """
        unexpired, now_ms = as_unexpired(view, expiry.start, expiry.stop), self._context.clock.now_ms()
        others = [row.remote.view for row in rows]
        enough = max((other.next_base for other in others), default=0)
        return find_expired(self._context.catalog, unexpired, others, now_ms=now_ms, enough=enough).stop

    async def _adopt(self, part: PartitionId) -> None:
        """Keep the retained segments that were put back, or whose delete the bucket has refused."""
        context = self._context
        view = self._find_configured_view(part)
        if view is None or not (restorable := list_restorable(context.catalog, view)):
            return
        _, restorable_end = restorable[-1]
        candidates = await context.blocking(partial(self._list_put_back, view, restorable_end), Priority.BACKGROUND)
        await self._keep_put_back(part, candidates)

    async def _keep_put_back(self, part: PartitionId, candidates: list[CatalogSegment]) -> None:
        """Add the *candidates* that qualify to the catalog. The partition may have changed while they were listed."""
        context = self._context
        catalog = context.catalog
        view = self._find_configured_view(part)
        expiry = read_expiry(catalog, part)
        if not candidates or view is None or expiry is None or not context.ownership.owns(part):
            return
        spans = merge_spans((row.remote.base, row.remote.next_base) for row in candidates)
        committed = {row.remote.segment_id: row for span in spans for row in catalog.committed(part, *span)}
        usable = select_put_back(candidates, list(committed.values()), expiry, catalog.erased.of(part))
        expired_end = self._find_expired_end(view, expiry, usable)
        retained = [row for row in usable if row.remote.next_base > expired_end]
        if not retained:
            return
        released = [replace(row, released_ms=context.now_ms()) for row in retained]
        catalog.mark_delete_finished(*released)  # removes the rows of refused deletes
        catalog.mark_copy_finished(*released)
        await self.cancel(part)  # marks them as kept

    def _list_put_back(self, view: PartitionView, stop: int) -> list[CatalogSegment]:
        """Load the complete segments below *stop* that the catalog lacks, or has failed to delete. Blocking."""
        context = self._context
        store = context.bucket.store
        keys = context.bucket.keys
        in_catalog = {segment_id for segment_id, _ in iter_ids(context.catalog, view.id, (0, stop))}
        refused = {row.remote.segment_id for row in context.refusals.list_segments() if row.released_ms is not None}
        known_ids = in_catalog - refused

        listed = list_partition(context.bucket, view.name.topic, view.id, stop=stop)
        unknown = [found for found in listed if found.name.segment_id not in known_ids]
        with context.bucket.transfers.group() as group:
            rows = group.imap(partial(load_row, store, keys, head_entries={}), unknown)
            return [row for row in rows if row is not None]

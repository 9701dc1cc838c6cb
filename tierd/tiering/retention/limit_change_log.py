"""Logs what a changed configuration expires, after the daemon has started and before retention applies it."""

import asyncio
import logging
import operator
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId
from tierd.status.limit_changes import describe_limit_changes
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.retention.limit_comparison import LimitComparison
from tierd.tiering.retention.previous_limits import CATALOG_KEY, decode_limits, encode_limits

log = logging.getLogger(__name__)


class LimitChangeLog:
    """Examines each partition once, and none if the configured limits are those of the previous run.

    Partitions appear over time, during a recovery or as a broker becomes their leader. Event loop only.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._previous = context.catalog.get(CATALOG_KEY)
        self._is_recorded = self._previous == encode_limits(context.options.topics)
        self._seen: set[PartitionId] = set()
        self._pending: dict[PartitionId, PartitionView] = {}
        self._reporting = asyncio.Lock()
        if not self._is_recorded:
            context.views.subscribe(self._view_changed)

    def _view_changed(self, _: PartitionView | None, view: PartitionView | None) -> None:
        if view is None or view.id in self._seen:
            return
        configured = self._context.views.supplied[view.id]
        if view.log_end and configured.settings.lets_go:
            self._pending[view.id] = configured
        if view.is_external or self._context.ownership.is_log_reconciled(view):
            self._seen.add(view.id)  # until then, it may still get the bucket's offsets and settings

    async def report(self, expiring: PartitionId | None = None) -> None:
        """Log the partitions that have appeared, and record the configuration. Call it before any records expire.

        A topic waits until all its partitions are loaded, unless records of the loaded *expiring* one are about to.
        """
        context = self._context
        if not context.held:  # the catalog may be out of date
            return
        async with self._reporting:
            self._pending = {part: view for part, view in self._pending.items() if part in context.views}
            unloaded = {part for part in self._pending if not context.catalog.is_loaded(part)}
            waiting_topics = {part.topic_id for part in unloaded}
            if expiring is not None and expiring not in unloaded:
                waiting_topics.discard(expiring.topic_id)
            ready = [part for part in self._pending if part not in unloaded and part.topic_id not in waiting_topics]
            views = [self._pending.pop(part) for part in ready]
            self._seen.update(ready)
            if views:
                await self._log_changes(views)
            if not self._is_recorded and not unloaded:
                with suppress(DiskFull):  # retention must go on, because it frees space
                    context.catalog.put(CATALOG_KEY, encode_limits(context.options.topics))
                    self._is_recorded = True

    async def _log_changes(self, views: Sequence[PartitionView]) -> None:
        context = self._context
        comparison = LimitComparison(
            catalog=context.catalog,
            before=decode_limits(self._previous),
            after=context.options.topics,
            policies=await context.policies.list_last_known() if context.options.has_source else None,
            is_watch_mode=context.options.watch is not None,
            now_ms=context.clock.now_ms(),
            read=operator.call,  # `pages.query` below loads the pages
        )
        current = [context.views.supplied.get(view.id, view) for view in views]
        try:
            changes = await context.pages.query(partial(comparison.list_changes, current))
        except (TierdError, OSError) as error:
            log.warning("cannot determine what the retention limits expire: %s; run `tierd retention`", error)
            return
        for message in describe_limit_changes(changes):
            log.warning("%s", message)

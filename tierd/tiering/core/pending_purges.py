"""The missing offsets of repartition topics of which it is not decided yet whether they are purged or lost.

Uploads wait before such a range, so the bucket never shows one, and the recovery point stays before it.
`tierd/tiering/repair/purge_check.py` makes the decisions. Event loop only, except for `list_in`.
"""

import asyncio
from contextlib import suppress

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.status_queries import list_accepted_gaps
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.config.topic_names import is_repartition_topic
from tierd.status.stored_problems import find_pending_purges
from tierd.storage.view import PartitionView
from tierd.tiering.core.partition_views import PartitionViews

MAX_PENDING_MS = 120_000
"""A range for which there is no evidence after this time is lost. An outage of the bucket does not count."""
_MAX_WAIT_S = 1.5 * MAX_PENDING_MS / 1000


class PendingPurges:
    def __init__(self, catalog: Catalog, views: PartitionViews, *, is_mirror: bool) -> None:
        self._catalog = catalog
        self._views = views
        self._is_mirror = is_mirror
        self.source_starts: dict[PartitionId, int] = {}
        """Kafka's log start offset in each partition of a repartition topic."""
        self._skips: dict[PartitionId, Span] = {}
        """In watch mode, the range that each partition's uploads are about to skip."""
        self._lost_skips: dict[PartitionId, Span] = {}
        self._found = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        views.subscribe(self._on_view_changed)

    def list_in(self, view: PartitionView) -> list[Span]:
        """Return the pending ranges of a partition, ascending."""
        if not view.settings.remote_storage_enable:
            return []
        if self._is_mirror:
            return self._select_undecided(view.name.topic, view.id, *view.lost)
        skip = self._skips.get(view.id)
        return [] if skip is None else self._select_undecided(view.name.topic, view.id, skip)

    def delays_skip(self, topic: str, part: PartitionId, span: Span) -> bool:
        """Return whether watch mode must wait for a decision before it skips *span*, and request one if so."""
        if not self._select_undecided(topic, part, span):
            self._skips.pop(part, None)
            return False
        self._skips[part] = span
        self._request_check()
        return True

    def record_loss(self, part: PartitionId, span: Span) -> None:
        """Make a pending range an ordinary gap. Raises DiskFull."""
        if self._is_mirror:
            self._catalog.never_uploaded.add(part, [span])
            self._catalog.mark_head_dirty(part)
        else:
            self._lost_skips[part] = span

    async def wait_for_pending(self) -> list[tuple[PartitionView, Span]]:
        """Return all pending ranges as soon as there is one. The caller has applied its earlier decisions."""
        while not (found := [(view, span) for view in self._views.values() for span in self.list_in(view)]):
            self._found.clear()
            self._idle.set()
            await self._found.wait()
        return found

    async def wait_for_decisions(self) -> None:
        """Wait until no range is pending, but not much longer than a decision can take."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_MAX_WAIT_S):
                await self._idle.wait()

    def _select_undecided(self, topic: str, part: PartitionId, *gaps: Span) -> list[Span]:
        if not gaps or not is_repartition_topic(topic):
            return []
        row = self._catalog.partition(part)
        decided = [*list_accepted_gaps(self._catalog, part), *self._catalog.never_uploaded.spans(part)]
        decided += filter(None, [self._lost_skips.get(part)])
        return find_pending_purges(topic, gaps, decided, None if row is None else row.copied_to)

    def _request_check(self) -> None:
        self._idle.clear()
        self._found.set()

    def _on_view_changed(self, before: PartitionView | None, view: PartitionView | None) -> None:
        if view is not None and self.list_in(view):
            self._request_check()
        elif view is None and before is not None:
            self.source_starts.pop(before.id, None)
            self._skips.pop(before.id, None)
            self._lost_skips.pop(before.id, None)

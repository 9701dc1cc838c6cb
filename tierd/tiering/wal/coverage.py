"""Collects the inputs of the release policy from the catalog and the broker's views. Event loop thread only."""

from collections.abc import Container
from dataclasses import dataclass

from tierd.archive.catalog.catalog import MAX_OFFSET
from tierd.archive.catalog.status_queries import list_accepted_gaps
from tierd.archive.catalog.topic_state import TopicState
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.wal.release_policy import Coverage, HoldReason


@dataclass(frozen=True, slots=True)
class CoverageReader:
    context: TiererContext
    retired: Container[Uuid]
    has_writer: bool

    def find(self, part: PartitionId) -> Coverage:
        view = self.context.views.get(part)
        if view is None:
            return self._find_without_log(part)
        return Coverage(self._find_stored_end(part), self._find_reason(view), self._list_lost(part, view))

    def _find_without_log(self, part: PartitionId) -> Coverage:
        catalog, end = self.context.catalog, self._find_stored_end(part)
        topic, is_dirty = catalog.topic(part.topic_id) or (None, True)
        if topic is None or topic.deleted_ms is None:
            is_retired = part.topic_id in self.retired and not is_dirty
            return Coverage(MAX_OFFSET if is_retired else end, HoldReason.OFFLINE, self._list_lost(part, None))
        if is_dirty:
            return Coverage(end)
        if self._has_delay_elapsed(topic, topic.deleted_ms):
            return Coverage(MAX_OFFSET)
        return Coverage(max(end, catalog.erased.of(part)), is_deleted=True)

    def _find_stored_end(self, part: PartitionId) -> int:
        catalog = self.context.catalog
        if (row := catalog.partition(part)) is None:
            return 0
        end = max(row.copied_to or 0, row.log_start or 0)
        if not row.head_dirty:
            return end
        stored = catalog.heads.find_written(part)
        return 0 if stored is None else min(end, max(stored.head.copied_to or 0, stored.head.log_start))

    def _find_reason(self, view: PartitionView) -> HoldReason:
        is_disabled = view.settings.remote_log_copy_disable
        if not view.settings.remote_storage_enable or (is_disabled and not self.has_writer):
            return HoldReason.NOT_ARCHIVED
        if self.context.paused is not None:
            return HoldReason.PAUSED
        return HoldReason.COPY_DISABLED if is_disabled else HoldReason.PENDING

    def _list_lost(self, part: PartitionId, view: PartitionView | None) -> list[Span]:
        catalog = self.context.catalog
        lost = [*self.context.losses.ranges(part), *catalog.never_uploaded.spans(part)]
        if view is not None:
            lost += [*view.lost, *view.unresolved]
        if not lost:
            return []
        row = catalog.partition(part)
        deleted = (0, 0 if row is None else row.log_start or 0)
        return subtract(lost, [deleted, *list_accepted_gaps(catalog, part), *catalog.purged.spans(part)])

    def _has_delay_elapsed(self, topic: TopicState, deleted_ms: int) -> bool:
        context = self.context
        delay_ms = context.options.topics.resolve(topic.topic, topic.config).tierd_delete_delay_ms
        deadline_ms = context.clock_guard.check().deadline_ms(deleted_ms, delay_ms)
        return not delay_ms or (deadline_ms is not None and deadline_ms <= context.now_ms())

"""Collects the inputs of `release_policy.py`: what the bucket has of a partition apart from the write-ahead log.

The *catalog* is the tierer's local database of segments and topics. It can be ahead of the bucket, and is lost with the
host. A change in it therefore counts only once it is written to the bucket, in the partition's *head* (the object that
lists its segments) or in the topic's file. Until then, the catalog marks the head or the topic as *dirty*.

A *view* is the broker's description of a local log. A partition without one is offline, deleted or *retired*: a mirror
has uploaded it completely, and no longer follows it.

Event loop thread only.
"""

from collections.abc import Container
from dataclasses import dataclass

from tierd.archive.catalog.segment_queries import MAX_OFFSET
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
    """Whether this run writes the WAL, and so can log records again."""

    def find(self, part: PartitionId) -> Coverage:
        view = self.context.views.get(part)
        if view is None:
            return self._find_without_log(part)
        return Coverage(
            end=self._find_stored_end(part), reason=self._find_reason(view), lost=self._list_lost(part, view)
        )

    def _find_without_log(self, part: PartitionId) -> Coverage:
        catalog = self.context.catalog
        stored_end = self._find_stored_end(part)
        topic, is_topic_dirty = catalog.topic(part.topic_id) or (None, True)
        if topic is None or topic.deleted_ms is None:
            is_retired_in_bucket = part.topic_id in self.retired and not is_topic_dirty
            end = MAX_OFFSET if is_retired_in_bucket else stored_end
            return Coverage(end=end, reason=HoldReason.OFFLINE, lost=self._list_lost(part, None))
        if is_topic_dirty:  # The bucket does not record the deletion yet, so a recovery would restore the topic.
            return Coverage(end=stored_end)
        if self._has_delete_delay_elapsed(topic, topic.deleted_ms):
            return Coverage(end=MAX_OFFSET)
        return Coverage(end=max(stored_end, catalog.erased.of(part)), is_deleted=True)

    def _find_stored_end(self, part: PartitionId) -> int:
        """Return the offset below which both the catalog and the head in the bucket account for the partition."""
        catalog = self.context.catalog
        row = catalog.partition(part)
        if row is None:
            return 0
        if not row.head_dirty:
            return row.end_offset
        written = catalog.heads.find_written(part)
        if written is None:
            return 0
        return min(row.end_offset, written.head.end_offset)

    def _find_reason(self, view: PartitionView) -> HoldReason:
        """Return why the newest records of a local log are in no segment."""
        is_copy_disabled = view.settings.remote_log_copy_disable
        if not view.settings.remote_storage_enable:
            return HoldReason.NOT_ARCHIVED
        if is_copy_disabled and not self.has_writer:  # They can be neither uploaded nor logged again.
            return HoldReason.NOT_ARCHIVED
        if self.context.paused is not None:
            return HoldReason.PAUSED
        return HoldReason.COPY_DISABLED if is_copy_disabled else HoldReason.PENDING

    def _list_lost(self, part: PartitionId, view: PartitionView | None) -> list[Span]:
        """Return the offsets that the segments or the local log have lost, unless they are no longer wanted."""
        catalog = self.context.catalog
        lost = [*self.context.losses.ranges(part), *catalog.never_uploaded.spans(part)]
        if view is not None:
            lost += [*view.lost, *view.unresolved]
        if not lost:
            return []
        row = catalog.partition(part)
        log_start = 0 if row is None else row.log_start or 0
        unwanted = [(0, log_start), *list_accepted_gaps(catalog, part), *catalog.purged.spans(part)]
        return subtract(lost, unwanted)

    def _has_delete_delay_elapsed(self, topic: TopicState, deleted_ms: int) -> bool:
        context = self.context
        delay_ms = context.options.topics.resolve(topic.topic, topic.config).tierd_delete_delay_ms
        deadline_ms = context.clock_guard.check().deadline_ms(deleted_ms, delay_ms)
        if not delay_ms:
            return True
        return deadline_ms is not None and deadline_ms <= context.now_ms()

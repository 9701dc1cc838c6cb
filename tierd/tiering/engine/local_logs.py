"""The tierer's knowledge of the broker's logs and topics in own and mirror mode. Event loop only.

The broker sends a *view*, a snapshot of a log's segments and offsets, whenever the log changes. Uploads and evictions
work only on partitions that have a view, so dropping a view stops both.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.ids import PartitionId, Uuid
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.retention.emergency_drop import EmergencyDropper
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.scheduler import UploadScheduler


@dataclass(slots=True, kw_only=True)
class LocalLogs:
    """Passes each change that the broker reports to the catalog and to the components that act on it."""

    context: TiererContext
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    retention: RetentionManager
    dropper: EmergencyDropper
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    diverged: frozenset[PartitionId] = frozenset()
    """The partitions whose local records must not be uploaded or evicted. They have no view until they are reset."""
    retired: dict[Uuid, int] = field(default_factory=dict)
    """When each topic was retired by a mirror. It stays in the bucket, but has no local logs."""

    def partition_changed(self, view: PartitionView) -> None:
        if self.awaits_reset(view):
            return
        self.dropper.pending_deletes.changed(self.context.views.get(view.id), view)
        self.context.views.put(view)
        if view.settings.remote_storage_enable:
            self.record_partition(view)
        self.scheduler.wake(view.id)
        if self.retention.detect_local_truncation(view):
            self.spawn(self.retention.apply_now(view.id))

    def awaits_reset(self, view: PartitionView) -> bool:
        """Return whether the log has diverged from the bucket, and the broker has not quarantined its records yet."""
        return view.id in self.diverged and not self.context.ownership.is_log_reconciled(view)

    def record_partition(self, view: PartitionView) -> None:
        """Bring the catalog's row of a tiered partition up to date."""
        context = self.context
        row = context.catalog.partition(view.id)
        if row is None and self._is_waiting(view.id):
            return  # a row would imply that the catalog knows the remote end offset
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            context.catalog.ensure_partition(view.id, view.name.topic, delay_ms)
        if row is None and context.held:  # startup has created a row for every head in the bucket
            self.publisher.remember(view.id, None)
        recorded_start = 0
        if row is not None and row.log_start is not None:
            recorded_start = row.log_start
        if view.log_start > recorded_start:
            self.retention.record_log_start(view.id, view.log_start)

    def _is_waiting(self, part: PartitionId) -> bool:
        run = self.context.claim_status.run
        return not self.context.held and run is not None and part in run.waiting

    def topic_changed(self, topic: TopicState) -> None:
        """Record a topic's state. For a deleted topic whose tombstone is already in the bucket, confirm that again."""
        is_dirty = self.context.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self.drop_views(topic.topic_id)
        if not is_dirty:
            self.context.local.tombstone_written(topic.topic_id)

    def drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.context.views if part.topic_id == topic_id]:
            self.dropper.pending_deletes.changed(self.context.views.remove(part), None)
            self.scheduler.forget(part)

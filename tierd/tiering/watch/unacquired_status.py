"""Status rows and `why` answers for partitions that the uploader has no view of. Event loop thread only.

These are the partitions that another broker leads, and those that this instance cannot take over, for example after a
restart while the bucket is unreachable. What the bucket has is then known only from the last scan.
"""

from dataclasses import dataclass

from tierd.base.ids import PartitionId
from tierd.remote.status.views import RemoteStatus, Waiting, WaitReason
from tierd.storage.view import SegmentView
from tierd.tiering.admin.why import Explanation
from tierd.tiering.core.context import TiererContext
from tierd.tiering.watch.pipeline import WatchPipeline
from tierd.tiering.watch.replicas import Replica


@dataclass(frozen=True, slots=True)
class UnacquiredStatus:
    context: TiererContext
    pipeline: WatchPipeline

    def list_rows(self) -> list[RemoteStatus]:
        """Return a row for each partition with unarchived records that no instance is known to be uploading."""
        replicas = (
            replica for part, replica in self.pipeline.broker.replicas.items() if part not in self.context.views
        )
        return [row for replica in replicas if self._is_responsible(replica) and (row := self._build_row(replica))]

    def explain(self, part: PartitionId) -> Explanation | None:
        """Explain why this instance does not upload the partition. None if it has nothing to upload."""
        broker = self.pipeline.broker
        if (replica := broker.replicas.get(part)) is None:
            return Explanation(reason="not leader", detail="this broker has no replica of the partition")
        if not self._is_responsible(replica):
            placement = broker.get_placement(replica)
            leader = "another broker" if placement is None else f"broker {placement.leader}"
            return Explanation(reason="not leader", detail=f"{leader} leads the partition, and its tierd archives it")
        if (row := self._build_row(replica)) is None or row.waiting is None:
            return None
        reason, detail = row.waiting.reason, row.waiting.detail
        if (first := self._first_uncopied(part)) is None:
            return Explanation(reason=reason, detail=detail)
        return Explanation(reason=reason, detail=detail, start=first.base, stop=first.next_base, bytes=first.size_bytes)

    def _is_responsible(self, replica: Replica) -> bool:
        placement = self.pipeline.broker.get_placement(replica)
        is_led_elsewhere = placement is not None and placement.leader not in (None, self.pipeline.broker.node)
        return self.pipeline.broker.is_wanted(replica) and not is_led_elsewhere

    def _build_row(self, replica: Replica) -> RemoteStatus | None:
        part, first = replica.id, self._first_uncopied(replica.id)
        ends = self.pipeline.poller.end_offsets.by_partition.get(part)
        if first is None and (ends is None or ends.high_watermark <= max(self._copied_to(part), replica.bases[0])):
            return None
        age_ms = None if first is None else max(0, self.context.clock.now_ms() - first.append_ms)
        return RemoteStatus(
            remote=self.pipeline.leadership.inventory.catalog.remote_partition(part),
            oldest_uncopied_ms=age_ms,
            oldest_unarchived_ms=age_ms,
            waiting=self._find_reason(part),
        )

    def _copied_to(self, part: PartitionId) -> int:
        row = self.pipeline.leadership.inventory.catalog.partition(part)
        return 0 if row is None else row.copied_to or 0

    def _first_uncopied(self, part: PartitionId) -> SegmentView | None:
        if (pinned := self.pipeline.pin_manager.pins.segments(part)) is None:
            return None
        copied_to = self._copied_to(part)
        return next((segment for segment in pinned.closed if segment.next_base > copied_to), None)

    def _find_reason(self, part: PartitionId) -> Waiting:
        if not self.context.held:
            return Waiting(WaitReason.CLAIM, "the archive is not open yet, so uploads are suspended")
        if (blocker := self.pipeline.leadership.blockers.get(part)) is not None:
            return Waiting(WaitReason.UNKNOWN, blocker.reason)
        detail = self.pipeline.poller.error or "this instance has not taken over the partition yet"
        return Waiting(WaitReason.UNKNOWN, detail)

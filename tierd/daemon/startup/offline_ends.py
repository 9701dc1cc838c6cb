"""Adds the known ends of the offline partitions to each cut of the write-ahead log. Event loop thread only.

The cuts continue without those partitions. If the host is lost too, they would otherwise seem to have been idle.
"""

from tierd.broker.common.cut_listener import CutDemands, CutListener
from tierd.broker.partitions.manager import PartitionManager
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.remote.wal.cut import OfflineEnd


class OfflineEnds(CutListener):
    def __init__(self, bounds: LogBoundsRecord, partitions: PartitionManager) -> None:
        self._bounds = bounds
        self._partitions = partitions

    def on_cut(self, *, is_full: bool) -> CutDemands:
        offline = self._bounds.capture_offline(self._partitions)
        topics = self._partitions.topics() if offline else ()
        tiered = (topic for topic in topics if topic.settings.remote_storage_enable and not topic.internal)
        names = {topic.id: topic.name for topic in tiered}
        archived = ((part, bounds.end) for part, bounds in offline.items() if part.topic_id in names)
        return CutDemands(offline=[OfflineEnd(part, names[part.topic_id], end) for part, end in archived])

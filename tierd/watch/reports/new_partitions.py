"""Gives a new partition its first recovery point: the time of its creation. Event loop only.

A producer may write to it before the first poll of its high watermark. It would then have none until its first upload.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
from tierd.watch.leader.leadership import earliest_append_ms
from tierd.watch.model.replicas import Replica
from tierd.watch.pipeline import WatchPipeline


@dataclass(slots=True)
class NewPartitionTracker:
    pipeline: WatchPipeline
    _started_ms: int = field(init=False)
    _seen: set[PartitionId] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._started_ms = self.pipeline.leadership.context.clock.now_ms()

    def collect(self) -> Iterator[tuple[Replica, int]]:
        """Yield each led partition that was created during this run, once, with the wall clock time of that."""
        broker, ends = self.pipeline.broker, self.pipeline.poller.end_offsets.by_partition
        self._seen &= broker.replicas.keys()
        for part in (ends.keys() & broker.replicas.keys()) - self._seen:
            self._seen.add(part)
            replica = broker.replicas[part]
            if broker.leads(replica) and not replica.bases[0]:
                with suppress(OSError):  # pinning reports the unreadable directory
                    if (created_ms := earliest_append_ms(replica, ends[part].leader_epoch)) >= self._started_ms:
                        yield replica, created_ms

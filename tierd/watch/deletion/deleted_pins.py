"""Has the last records of a deleted topic uploaded, which the cluster can no longer confirm. Event loop only.

The last leader's node uploads its log at once. The pins of any other replica wait for that node, and are uploaded only
if they are still needed then. The unconfirmed records are an unverified range, unless the leader had no in-sync
follower: otherwise they may be above the high watermark, or an election may just have discarded them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.base.ids import PartitionId
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.remote.metadata.topic_ids import read_topic_ids
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.tiering.core.context import TiererContext
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.cluster.deletion_evidence import is_deleted
from tierd.watch.pins.pin_manager import PinManager
from tierd.watch.pins.pin_store import StrandedRecords

_WAIT_ROUNDS = 2
"""How many rounds of head write and bucket scan the last leader's node has."""


@dataclass(frozen=True, slots=True)
class DeletedPins:
    context: TiererContext
    poller: ClusterPoller
    pin_manager: PinManager

    async def accept_final_log(self, part: PartitionId, *, is_replicated: bool) -> None:
        """Call this for a partition that the broker led until its deletion. Raises DiskFull, OSError."""
        if is_replicated:
            await self._record_unverified([item for item in self.pin_manager.stranded.records if item.part == part])
        await self.poller.run_in_thread(partial(self.pin_manager.vouch_for_final_log, part))

    async def accept_remaining(self, *, waits: bool = True) -> None:
        """Find the other stranded pins of deleted topics. Raises TierdError, OSError."""
        candidates = self.pin_manager.stranded.list_leaderless(_WAIT_ROUNDS if waits else 0)
        deleted = await self.select_deleted({item.part: item.topic for item in candidates})
        records = [item for item in candidates if item.part in deleted]
        await self._record_unverified(records)
        for item in records:
            await self.poller.run_in_thread(partial(self.pin_manager.vouch_for_partition, item.part))

    async def select_deleted(self, topics: Mapping[PartitionId, str]) -> set[PartitionId]:
        """Return the partitions whose topic the cluster reports as deleted. Raises the bucket's errors."""
        if not topics or self.poller.error is not None:
            return set()
        try:
            lookup = await self.poller.run_in_thread(partial(self.poller.cluster.look_up_topics, set(topics.values())))
        except ClusterUnavailable:
            return set()  # the poller reports it
        if lookup.cluster_id != self.pin_manager.log_dirs.cluster_id:
            return set()  # the archiver of Kafka's metadata reports it
        bucket, deleted = self.context.bucket, set()
        for part, topic in topics.items():
            assigned, _ = await self.context.blocking(partial(read_topic_ids, bucket.store, bucket.keys, topic))
            if is_deleted(part.topic_id, assigned, lookup):
                deleted.add(part)
        return deleted

    async def _record_unverified(self, records: Sequence[StrandedRecords]) -> None:
        reason = UnverifiedReason.UNKNOWN_END
        await self.context.unverified.record_all(
            UnverifiedOffsets(item.topic, item.part, item.start, None, reason) for item in records
        )

"""Writes transaction markers (commit or abort) to user topics and to `__consumer_offsets`."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.broker.common.error_codes import error_code_for
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.cut_rules import CommitMarkerTracker
from tierd.broker.transactions.ports import FINAL_MARKER_CODES, Marker
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.errors import AppendRefused, StorageFailed
from tierd.wire.errors import ErrorCode

log = logging.getLogger(__name__)

_MARKERS_PER_YIELD = 64

_Appended = tuple[ErrorCode, Awaitable[None] | None]
"""The error code, and a flush to await if the topic's settings require one."""
_NOT_READY: _Appended = (ErrorCode.NOT_LEADER_OR_FOLLOWER, None)  # As in Kafka while the groups are loading.


class PendingOffsetCommits(Protocol):
    """The group coordinator's side of transactions that commit offsets."""

    async def ready(self, partition: int) -> bool:
        """Load the partition of `__consumer_offsets` if necessary. Return False if that is not possible now."""

    def ended(self, partition: int, producer_id: int, *, commit: bool) -> None:
        """Make the transaction's offsets visible, or discard them. It is called after the marker is written."""


class MarkerWriter:
    """Appends commit and abort markers to partitions, implementing `MarkerChannel`. Event loop thread only."""

    def __init__(
        self,
        partitions: PartitionManager,
        clock: Clock,
        commits: GroupCommitter,
        offsets: PendingOffsetCommits,
        *,
        appended: Callable[[Partition], None],
        tracker: CommitMarkerTracker | None = None,
    ) -> None:
        """There is a *tracker* if there is a write-ahead log."""
        self._tracker = tracker
        self._partitions = partitions
        self._clock = clock
        self._commits = commits
        self._offsets = offsets
        self._appended = appended

    async def write(self, marker: Marker, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, ErrorCode]:
        """Append *marker* to each partition, wait for any required flush, and return the error codes."""
        if self._tracker is not None and marker.commit:
            results = await self._append_at_once(marker, partitions, self._tracker)
        else:
            results = {}
            async for name in iter_yielding(partitions, _MARKERS_PER_YIELD):
                results[name] = self._append(name, marker) if await self._load(name) else _NOT_READY
        codes = {name: code for name, (code, _) in results.items()}
        for name, (_, durable) in results.items():
            try:
                if durable is not None:
                    await durable
            except StorageFailed as error:
                codes[name] = error_code_for(error)
        return codes

    async def _load(self, name: TopicPartition) -> bool:
        """Load the groups that the marker affects, and return whether it can be appended."""
        return name.topic != OFFSETS_TOPIC or await self._offsets.ready(name.partition)

    async def _append_at_once(
        self, marker: Marker, partitions: Iterable[TopicPartition], tracker: CommitMarkerTracker
    ) -> dict[TopicPartition, _Appended]:
        """Append COMMIT markers without yielding, so that no cut falls between them.

        A cut can show that a partition lacks its marker, but not that group offsets do. So those must succeed first.
        """
        results = dict.fromkeys(sorted(partitions, key=lambda name: name.topic != OFFSETS_TOPIC), _NOT_READY)
        are_loaded = [await self._load(name) for name in results]
        for name in results if all(are_loaded) else ():
            code, _ = results[name] = self._append(name, marker)
            if name.topic == OFFSETS_TOPIC and code not in FINAL_MARKER_CODES:
                break
        if marker.from_local_coordinator:
            missing = [name for name, (code, _) in results.items() if code not in FINAL_MARKER_CODES]
            tracker.set_missing(marker.producer_id, missing)
        return results

    def _append(self, name: TopicPartition, marker: Marker) -> _Appended:
        partition = self._partitions.serving(name.topic, name.partition)
        if partition is None:
            return self._partitions.missing_error(name.topic, name.partition), None
        local_log = partition.log
        stable_before = local_log.decided_end
        try:
            wrote = local_log.end_transaction(
                *marker[:3],
                commit=marker.commit,
                now_ms=self._clock.now_ms(),
                raised=marker.epoch_bumped,
                decided=marker.from_local_coordinator,
            )
        except AppendRefused as error:
            log.warning("cannot write transaction marker", extra={"partition": str(partition), "why": str(error)})
            return error_code_for(error), None
        except (TierdError, OSError) as error:
            return self._partitions.handle_error(partition, error, "cannot write transaction marker"), None
        if self._tracker is not None and marker.commit:
            self._tracker.add_marker(partition, stable_before, is_required=marker.is_required)
        if wrote and name.topic == OFFSETS_TOPIC:
            self._offsets.ended(name.partition, marker.producer_id, commit=marker.commit)
        if wrote:
            self._appended(partition)
        return ErrorCode.NONE, self._commits.wait(partition) if local_log.commit_due else None

"""Polls the Kafka cluster for the leaders and end offsets of the local replicas. Event loop only."""

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.retry import GracePeriod
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.storage.format import file_names
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory
from tierd.tiering.upload.batch_validator import read_log_end
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.cluster_client import ClusterClient
from tierd.watch.kafka_checkpoints import (
    applicable_ends,
    ends_from_checkpoints,
    read_high_watermark_files,
    stat_high_watermark_files,
)
from tierd.watch.model.replicas import EndOffsets, Replica, Subscription

log = logging.getLogger(__name__)
ActiveSegmentStat = tuple[int, int, int]
"""The base offset, size and mtime of an active segment."""
_CHECKPOINT_DELAY_MS = 1_000
"""The time allowed for Kafka to read the high watermarks before it writes their checkpoint."""


class _ActiveSegment(NamedTuple):
    base: int
    path: str
    settled: ActiveSegmentStat | None = None
    """A state for which the end offsets are known."""


def stat_active_segments(segments: Mapping[PartitionId, _ActiveSegment]) -> dict[PartitionId, ActiveSegmentStat]:
    """Return the base offset, size and mtime of each active segment that has changed since it was last settled.

    Blocking. An unreadable segment counts as changed, with a size of -1.
    """
    stats: dict[PartitionId, ActiveSegmentStat] = {}
    for part, (base, path, settled) in segments.items():
        try:
            stat = os.stat(path)
        except OSError:
            stats[part] = (base, -1, 0)
            continue
        if (current := (base, stat.st_size, stat.st_mtime_ns)) != settled:
            stats[part] = current
    return stats


def read_log_ends(segments: Mapping[PartitionId, _ActiveSegment]) -> dict[PartitionId, int]:
    """Return the offset after the last batch of each segment. Blocking. An unreadable one is omitted."""
    ends: dict[PartitionId, int] = {}
    for part, (base, path, _) in segments.items():
        with suppress(OSError):
            ends[part] = read_log_end(Path(path).parent, base)
    return ends


@dataclass(slots=True)
class EndOffsetCache:
    """The last known end offsets, and the state of each active segment when they were queried."""

    by_partition: dict[PartitionId, EndOffsets] = field(default_factory=dict)
    new_epochs: set[PartitionId] = field(default_factory=set)
    """The partitions whose leader epoch changed after the metadata was requested, which may name the wrong leader."""
    on_change: Callable[..., None] = lambda *_: None
    """Receives the partitions whose end offsets have changed."""
    _queried: dict[PartitionId, tuple[ActiveSegmentStat, bool]] = field(default_factory=dict)
    """The flag is true if the segment was unchanged between the last two queries, and all of it was stable."""

    def due(self, stats: Mapping[PartitionId, ActiveSegmentStat]) -> set[PartitionId]:
        """Return the partitions to query. The end offsets lag, so queries continue until they reach the log's end."""
        return {part for part, mark in stats.items() if self._queried.get(part) != (mark, True)}

    def find_quiet(self, stats: Mapping[PartitionId, ActiveSegmentStat]) -> set[PartitionId]:
        """Return the due partitions that have not been written to since their last query."""
        return {part for part, mark in stats.items() if self._queried.get(part) == (mark, False)}

    def record_response(
        self,
        stats: Mapping[PartitionId, ActiveSegmentStat],
        ends: Mapping[PartitionId, EndOffsets],
        log_ends: Mapping[PartitionId, int],
    ) -> None:
        """Store the end offsets that a query returned, and the state of the active segments at that query.

        *stats*, and the *log_ends* of the quiet partitions, must have been taken before the query. A partition without
        a response stays due.
        """
        for part in self.due(stats) & ends.keys():
            is_stable = stats[part][1] >= 0 and part in log_ends and log_ends[part] <= ends[part].last_stable
            self._queried[part] = (stats[part], is_stable)
        self.update(ends)

    def update(self, ends: Mapping[PartitionId, EndOffsets]) -> dict[PartitionId, EndOffsets]:
        """Store and return the end offsets that are newer than the known ones. Responses can arrive out of order."""
        known = self.by_partition
        newer = {
            part: new for part, new in ends.items() if part not in known or _sort_key(new) > _sort_key(known[part])
        }
        self.new_epochs.update(
            part for part, new in newer.items() if part not in known or known[part].leader_epoch != new.leader_epoch
        )
        self.by_partition.update(newer)
        self.on_change(*newer)
        return newer

    def forget(self, part: PartitionId) -> None:
        self.by_partition.pop(part, None)
        self._queried.pop(part, None)
        self.new_epochs.discard(part)


def _sort_key(ends: EndOffsets) -> tuple[int, int, int, int]:
    return ends.leader_epoch, ends.last_stable, ends.high_watermark, ends.log_start


@dataclass(slots=True)
class ClusterPoller:
    """Polls the Kafka cluster for topic metadata and end offsets, and updates `broker.topics` and `end_offsets`.

    Calls of `refresh_metadata` and `poll_written` must not overlap.
    """

    broker: BrokerState
    cluster: ClusterClient
    threads: Executor
    """Separate from the threads that wait for the bucket."""
    clock: Clock
    history: HighWatermarkHistory = field(default_factory=HighWatermarkHistory)
    unanswered: Collection[PartitionId] = ()
    """The replicas that have been written to, and for which the last `poll_written` got no end offsets."""
    end_offsets: EndOffsetCache = field(default_factory=EndOffsetCache)
    error: str | None = None
    """Why the last poll failed, or None."""
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    _failing: GracePeriod = field(init=False)
    _changes: Subscription = field(init=False)
    _active: dict[PartitionId, _ActiveSegment] = field(default_factory=dict)
    _checkpoints: list[bytes] | None = None
    _doubtful: dict[PartitionId, str] = field(default_factory=dict)
    """The topic of each replica that suggests that the cached topic settings are out of date."""
    _led_ms: Mapping[PartitionId, int] = field(default_factory=dict)
    _confirming: asyncio.Lock = field(default_factory=asyncio.Lock)
    _replicas_at_refresh: object = None
    refreshed_ms: int = 0
    """The monotonic time at which the current metadata was requested."""

    def __post_init__(self) -> None:
        self._changes = self.broker.changes.subscribe()
        self.end_offsets.on_change = self.broker.changes.mark
        self._failing = GracePeriod(self.clock)

    @property
    def lasting_error(self) -> str | None:
        """`error`, unless a restart of the cluster still explains it. It does not if no poll has ever succeeded."""
        has_responded = self._replicas_at_refresh is not None
        return None if has_responded and not self._failing.is_over else self.error

    @property
    def needs_metadata(self) -> bool:
        """Whether the last refresh failed, or replicas have since been added or removed."""
        return self.error is not None or self.broker.last_scan.replicas.by_topic is not self._replicas_at_refresh

    async def refresh_metadata(self, pinned_topics: Iterable[str] = ()) -> None:
        """Update `broker.topics` for the topics on disk and *pinned_topics*, or set `error`."""
        self._apply_changes()
        started_ms = self.clock.monotonic_ms()
        replicas, stale = self.broker.last_scan.replicas, set(self._doubtful.values())
        on_disk: dict[str, Uuid | None] = dict.fromkeys(pinned_topics)
        on_disk |= {topic: replicas.by_id[parts[-1]].kafka_topic_id for topic, parts in replicas.by_topic.items()}
        known = self.end_offsets.by_partition
        epochs = {part: known[part].leader_epoch for part in self.end_offsets.new_epochs}
        try:
            self.broker.set_topics(await self.run_in_thread(lambda: self.cluster.topics(on_disk, stale)))
        except ClusterUnavailable as error:
            self.error = f"cannot refresh partition leaders; using the last known ones: {error}"
            self._failing.start()
            if self.lasting_error and (times := self._log_throttle.failed("cluster")) is not None:
                log.warning("%s", self.error, extra={"times": times})
            return
        self.error, self._replicas_at_refresh, self.refreshed_ms = None, replicas.by_topic, started_ms
        self._failing.reset()
        self._log_throttle.well("cluster")
        self.end_offsets.new_epochs -= {part for part, epoch in epochs.items() if known[part].leader_epoch == epoch}

    async def poll_written(
        self, extra_partitions: set[PartitionId], scanned_ms: int, *, trust_checkpoints: bool = False
    ) -> None:
        """Query the end offsets of the replicas that are being written, and of *extra_partitions*.

        *scanned_ms* is the monotonic time of the last scan of all directories. With *trust_checkpoints*, new writes are
        looked for only if Kafka has checkpointed a new high watermark.
        """
        self._apply_changes()
        cache = self.end_offsets
        stats, checked_ms = await self.run_in_thread(lambda: self._find_written(trust_checkpoints))
        for part in stats:
            self.history.end_idle(part)
        quiet = {part: self._active[part] for part in cache.find_quiet(stats)}
        log_ends = await self.run_in_thread(lambda: read_log_ends(quiet)) if quiet else {}
        queried = cache.due(stats)
        ends = await self._ends(queried | extra_partitions)
        cache.record_response(stats, ends, log_ends)
        unanswered = {part for part in queried - ends.keys() if stats[part][1]}
        self.broker.changes.mark(*unanswered.symmetric_difference(self.unanswered))
        self.unanswered, settled = unanswered, stats.keys() - cache.due(stats)
        for part, stat in stats.items():
            self._active[part] = self._active[part]._replace(settled=stat if part in settled else None)
        # The high watermark cannot pass the end of an in-sync replica's log.
        idle = (replica.id for replica in self._replicas(settled) if self.broker.is_in_sync(replica))
        self.history.confirm_idle(idle, min(checked_ms, scanned_ms, self.refreshed_ms))

    def _find_written(self, trust_checkpoints: bool) -> tuple[dict[PartitionId, ActiveSegmentStat], int]:
        """Return the changed active segments, and a monotonic time at which all others were unchanged. Blocking."""
        log_dirs, started_ms = self.broker.last_scan.seen, self.clock.monotonic_ms()
        age_ms = self.clock.now_ms() - stat_high_watermark_files(log_dirs)
        before, self._checkpoints = self._checkpoints, read_high_watermark_files(log_dirs)
        if trust_checkpoints and before is not None and before == self._checkpoints:
            unsettled = {part: item for part, item in self._active.items() if item.settled is None}
            return stat_active_segments(unsettled), started_ms - max(0, age_ms) - _CHECKPOINT_DELAY_MS
        return stat_active_segments(self._active), started_ms

    def _apply_changes(self) -> None:
        with self._changes.take() as parts:
            for part in parts:
                self._doubtful.pop(part, None)
                self.history.end_idle(part)
                if (replica := self.broker.replicas.get(part)) is None:
                    self._active.pop(part, None)
                    self.end_offsets.forget(part)
                    self.history.forget(part)
                    continue
                base = replica.bases[-1]
                self._active[part] = _ActiveSegment(base, f"{replica.directory}/{file_names.log_file(base)}")
                # Without a topic id, only a new directory shows that a topic was created again with other settings.
                if replica.is_provisional:
                    self._doubtful[part] = replica.name.topic

    async def confirm_led(self) -> Mapping[PartitionId, int]:
        """Return the last monotonic time at which the broker is known to have led each of its partitions.

        If one has in-sync followers, another broker must agree, because a follower may have taken over. The same holds
        for a topic's first partition, whose time also dates the partition count. Calls must not overlap.
        """
        broker, led, started_ms = self.broker, self.broker.find_led(), self.clock.monotonic_ms()
        placements = ((replica.name, broker.get_placement(replica)) for replica in led)
        doubtful = {name for name, placement in placements if placement and placement.in_sync - {broker.node}}
        if self.cluster.has_peers:
            doubtful.update(replica.name for replica in led if not replica.id.partition)
        doubtful = await self.find_unconfirmed(doubtful)
        times_ms = {item.id: self._led_ms.get(item.id) if item.name in doubtful else started_ms for item in led}
        self._led_ms = {part: time_ms for part, time_ms in times_ms.items() if time_ms is not None}
        return self._led_ms

    async def find_unconfirmed(self, led: set[TopicPartition]) -> set[TopicPartition]:
        """Return those of the partitions for which no other broker agrees that this one is their leader."""
        if not led or self.error is not None:
            return led
        async with self._confirming:
            return led - await self.run_in_thread(lambda: self.cluster.confirm_led(self.broker.node))

    async def poll_changed_ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        """Query the end offsets of *parts*, and return those that have advanced."""
        return self.end_offsets.update(await self._ends(parts))

    async def _ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        if not (replicas := list(filter(self.broker.is_current, self._replicas(parts)))):
            return {}
        names, started_ms = [replica.name for replica in replicas], self.clock.monotonic_ms()
        ends = await self.run_in_thread(lambda: applicable_ends(replicas, self.cluster.ends(names)))
        for part, offsets in ends.items():
            self.history.record_from_leader(part, offsets.high_watermark, started_ms, offsets.leader_epoch)
        return ends

    def _replicas(self, parts: Iterable[PartitionId]) -> Iterable[Replica]:
        return filter(None, map(self.broker.replicas.get, parts))

    async def read_local_ends(self, parts: Iterable[PartitionId]) -> None:
        """Read the end offsets from the broker's own files for the partitions that have no reachable leader."""
        replicas = [replica for replica in self._replicas(parts) if self.error or self.broker.is_leaderless(replica.id)]
        if replicas:
            self.end_offsets.update(await self.run_in_thread(lambda: ends_from_checkpoints(replicas)))

    async def run_in_thread[Result](self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self.threads, work)

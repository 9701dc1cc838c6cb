"""Reads the final end offset of each replica that Kafka removes because its topic is deleted. Event loop only.

Kafka keeps the renamed directory only for `file.delete.delay.ms`, so this needs no bucket, and the results are saved
in the catalog until a head has them.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import NO_ID, PartitionId, TopicPartition
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import read_topic_ids
from tierd.remote.format.views import EpochStart
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.batch_validator import read_log_end
from tierd.watch.cluster.cluster_client import TopicLookup, is_deleted
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.replicas import Placement, Replica, Subscription
from tierd.watch.pins.pin_manager import PinManager
from tierd.watch.pins.pin_store import StrandedRecords

# --- Has the last records of a deleted topic uploaded, which the cluster can no longer confirm. Event loop only.
# The last leader's node uploads its log at once. The pins of any other replica wait for that node, and are uploaded
# only if they are still needed then. The unconfirmed records are an unverified range, unless the leader had no in-sync
# follower: otherwise they may be above the high watermark, or an election may just have discarded them.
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


# --- Checks with another broker that the watched broker's replicas are in sync, and lead if they seem to.
# A broker that is cut off from its cluster keeps listing itself as in sync, whether it leads or follows. Event loop
# only.
_MAX_DELAY_MS = 10_000
"""How much longer than the interval of the checks a confirmation is valid."""


@dataclass(slots=True)
class InSyncCheck:
    poller: ClusterPoller
    interval_ms: int
    _confirmed_ms: dict[PartitionId, int] = field(default_factory=dict)
    """The monotonic time of each confirmation. It stays when the cluster no longer lists the partition."""

    def is_confirmed(self, part: PartitionId) -> bool:
        confirmed_ms = self._confirmed_ms.get(part)
        oldest_ms = self.poller.clock.monotonic_ms() - self.interval_ms - _MAX_DELAY_MS
        return confirmed_ms is not None and confirmed_ms >= oldest_ms

    async def run_once(self) -> None:
        """Call this after each refresh of the metadata. Calls must not overlap."""
        poller = self.poller
        started_ms = poller.clock.monotonic_ms()
        replicas = list(filter(self._is_replicated, poller.broker.replicas.values()))
        if not replicas:
            return
        placements = await self._fetch_placements({replica.name.topic for replica in replicas})
        if placements is None:
            self._confirmed_ms.clear()
            return
        times_ms = {part: time_ms for part, time_ms in self._confirmed_ms.items() if self.is_confirmed(part)}
        joined = []
        for replica in replicas:
            placement = placements.get(replica.name.topic, {}).get(replica.id.partition)
            if placement is None or placement.leader is None:  # a deletion begins by removing either
                continue
            is_replaced = poller.broker.leads(replica) and placement.leader != poller.broker.node
            if is_replaced or poller.broker.node not in placement.in_sync:
                times_ms.pop(replica.id, None)
            elif replica.id in times_ms:
                times_ms[replica.id] = started_ms
            else:
                joined.append(replica)
        self._confirmed_ms = times_ms
        if joined:
            existing = await poller.run_in_thread(partial(_list_existing, joined))
            self._confirmed_ms |= dict.fromkeys(existing, started_ms)

    def _is_replicated(self, replica: Replica) -> bool:
        placement = self.poller.broker.get_placement(replica)
        return placement is not None and bool(placement.in_sync - {self.poller.broker.node})

    async def _fetch_placements(self, topics: set[str]) -> Mapping[str, Mapping[int, Placement]] | None:
        """Return another broker's view, or None. That needs no request if the last metadata came from one."""
        poller = self.poller
        if poller.error is not None:
            return None
        if poller.cluster.responder not in (None, poller.broker.node):
            return {name: topic.partitions for name, topic in poller.broker.topics.items()}
        return await poller.run_in_thread(partial(poller.cluster.fetch_peer_placements, poller.broker.node, topics))


def _list_existing(replicas: Iterable[Replica]) -> list[PartitionId]:
    """Metadata has only names, so it says nothing of a replica whose topic has been replaced. Blocking."""
    existing = []
    for replica in replicas:
        with suppress(CorruptFile, OSError):
            if replica.is_same_topic():
                existing.append(replica.id)
    return existing


# --- The removed replicas and their final logs.
_CATALOG_KEY = "final_logs"
_METADATA_LAG_MS = 5_000
"""How long another broker may still list a deleted topic. If it does after that, the replica was reassigned."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalLog:
    """A replica as Kafka deleted it. The field names are those of the catalog."""

    topic: str
    topic_id: Id
    partition: int
    start: int
    stop: int
    """0 if the topic was left out, so that none of its records is expected."""
    epochs: tuple[EpochStart, ...]
    was_in_sync: bool
    """False if that is unknown, because tierd was stopped, the cluster was unreachable or the broker isolated."""
    was_leader: bool = False
    """Only the leader's log proves the end, because a follower may have fallen out of sync since the last poll."""
    left_out_to: int = 0
    """The log end offset if the topic was left out."""

    @property
    def name(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True)
class _Saved:
    logs: tuple[FinalLog, ...]


_SAVED = DocumentCodec(_Saved)


class _LastState(NamedTuple):
    is_in_sync: bool
    is_archived: bool
    is_replicated: bool
    """Whether another broker was in sync, and could have taken over."""
    is_leader: bool
    leader_epoch: int | None

    def has_led_to(self, stop: int, epochs: Sequence[EpochStart]) -> bool:
        """Return whether the broker led the partition, and has no record that it may have fetched from a successor."""
        last_epoch = epoch_at(epochs, stop - 1)
        has_later_epoch = last_epoch is not None and self.leader_epoch is not None and last_epoch > self.leader_epoch
        return self.is_leader and not (self.is_replicated and has_later_epoch)


class _Removal(NamedTuple):
    replica: Replica
    log: FinalLog
    seen_ms: int
    is_replicated: bool


@dataclass(slots=True)
class RemovedReplicas:
    context: TiererContext
    poller: ClusterPoller
    pin_manager: PinManager
    in_sync: InSyncCheck
    deleted_pins: DeletedPins
    deleted: dict[PartitionId, FinalLog] = field(default_factory=dict)
    """The logs of deleted topics, until `forget`."""
    _changes: Subscription = field(init=False)
    _states: dict[PartitionId, _LastState] = field(default_factory=dict)
    _has_failed: bool = False
    """Whether the cluster has been unreachable since `_states` were updated."""
    _read: set[Path] = field(default_factory=set)
    _undecided: dict[PartitionId, _Removal] = field(default_factory=dict)
    """The replicas that may have been reassigned instead."""

    def __post_init__(self) -> None:
        self._changes = self.poller.broker.changes.subscribe()
        if (text := self.context.catalog.get(_CATALOG_KEY)) is not None:
            with suppress(CorruptFile):  # their ends then count as unknown
                self.deleted = {log.part: log for log in _SAVED.parse(text.encode(), _CATALOG_KEY).logs}

    def list_pending(self) -> set[PartitionId]:
        """Return the partitions whose end this node has seen, or may have."""
        removed = self.poller.broker.last_scan.replicas.removed
        return {*self.deleted, *self._undecided, *(item.id for item in removed if item.directory not in self._read)}

    async def observe(self) -> None:
        """Call this after each poll of the cluster. Calls must not overlap. Raises DiskFull."""
        self._update_states()
        removed = self.poller.broker.last_scan.replicas.removed
        for replica in removed:
            state = self._states.get(replica.id)
            is_known = replica.directory in self._read or replica.id in self.deleted  # also from an earlier run
            if not is_known and not replica.is_provisional and (not state or state.is_in_sync):
                with suppress(OSError):  # Kafka has deleted the files, so the end is unknown
                    log = await self.poller.run_in_thread(partial(self._read_log, replica, state))
                    now_ms, is_replicated = self.context.clock.monotonic_ms(), not state or state.is_replicated
                    self._undecided[replica.id] = _Removal(replica, log, now_ms, is_replicated)
            self._states.pop(replica.id, None)
        self._read = {replica.directory for replica in removed}
        if self._undecided and self.poller.error is None:
            with suppress(ClusterUnavailable):
                await self._decide()

    async def forget(self, parts: list[PartitionId]) -> None:
        """Raises DiskFull."""
        for part in parts:
            del self.deleted[part]
        await self._save()

    def _update_states(self) -> None:
        broker = self.poller.broker
        if self.poller.error is not None:
            self._states.clear()
            self._has_failed = True
            return
        with self._changes.take() as parts:
            if self._has_failed:
                parts.update(broker.replicas)
            for replica in filter(None, map(broker.replicas.get, parts)):
                placement = broker.get_placement(replica)
                if placement is not None and placement.leader is not None:  # a deletion begins by removing either
                    ends = self.poller.end_offsets.by_partition.get(replica.id)
                    self._states[replica.id] = _LastState(
                        is_in_sync=broker.node in placement.in_sync,
                        is_archived=broker.needs_pins(replica),
                        is_replicated=len(placement.in_sync) > 1,
                        is_leader=placement.leader == broker.node,
                        leader_epoch=None if ends is None else ends.leader_epoch,
                    )
        self._has_failed = False

    def _read_log(self, replica: Replica, state: _LastState | None) -> FinalLog:
        """Describe the final log of a removed replica. Blocking. Raises OSError."""
        pins = self.pin_manager.pins
        stop = read_log_end(replica.directory, replica.bases[-1])
        pinned = pins.segments(replica.id)
        first_base = replica.bases[0] if pinned is None else min(replica.bases[0], pinned.closed[0].base)
        epochs = pins.restore_epochs(replica.id, read_epochs(replica.directory))
        is_left_out = state is not None and not state.is_archived
        return FinalLog(
            topic=replica.name.topic,
            topic_id=replica.id.topic_id,
            partition=replica.id.partition,
            start=max(first_base, pins.first_starts.of(replica.id)),
            stop=0 if is_left_out else stop,
            left_out_to=stop if is_left_out else 0,
            epochs=tuple(epochs),
            was_in_sync=state is not None and (self.in_sync.is_confirmed(replica.id) or not state.is_replicated),
            was_leader=state is not None and state.has_led_to(stop, epochs),
        )

    async def _decide(self) -> None:
        names = {removal.log.topic for removal in self._undecided.values()}
        started_ms = self.context.clock.monotonic_ms()
        lookup = await self.poller.run_in_thread(partial(self.poller.cluster.look_up_topics, names))
        deleted = {part: item.log for part, item in self._undecided.items() if self._is_deleted(item.replica, lookup)}
        for part, log in deleted.items():
            with suppress(OSError):  # `DeletedPins.accept_remaining` then finds the pins
                if log.left_out_to:
                    await self.poller.run_in_thread(partial(self.pin_manager.release_unconfirmed, part))
                elif log.was_leader:
                    await self.deleted_pins.accept_final_log(part, is_replicated=self._undecided[part].is_replicated)
        self.deleted |= deleted
        self._undecided = {
            part: item
            for part, item in self._undecided.items()
            if part not in deleted and started_ms - item.seen_ms < _METADATA_LAG_MS
        }
        if deleted:
            await self._save()

    def _is_deleted(self, replica: Replica, lookup: TopicLookup) -> bool:
        if replica.name.topic not in lookup.topic_ids:
            return False
        current_id = lookup.topic_ids[replica.name.topic]
        if current_id is None or (current_id != NO_ID and replica.kafka_topic_id is not None):
            return current_id is None or current_id != replica.kafka_topic_id
        local = self.poller.broker.last_scan.replicas.by_topic.get(replica.name.topic, ())
        return any(part.topic_id != replica.id.topic_id for part in local)  # only a directory shows a reused name

    async def _save(self) -> None:
        text = _SAVED.encode(_Saved(tuple(self.deleted.values()))).decode()
        await asyncio.to_thread(self.context.catalog.put, _CATALOG_KEY, text)

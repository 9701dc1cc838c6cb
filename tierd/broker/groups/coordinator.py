"""The group coordinator: holds groups and offsets in memory, persists them to `__consumer_offsets` and runs timers.

Each partition of the topic is loaded on first use. Its groups are unavailable until then, or if it cannot be read.
Every change is written to the log before the response is sent.
"""

import asyncio
import heapq
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.broker.common.ports import Handler, partition_of
from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import Action, GroupLimits, GroupRecord, JoinRequest, Persist
from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.broker.groups.consumer.records import Row, diff_records
from tierd.broker.groups.consumer.state_machine import ConsumerState
from tierd.broker.groups.log_replay import GroupReplay, encode_group
from tierd.broker.groups.shard import (
    Commits,
    CoordinatorNotAvailable,
    GroupMemory,
    GroupRecordTooLarge,
    Shard,
    commit_bytes,
    offsets_bytes,
    offsets_growth_bytes,
)
from tierd.broker.network.connection import CloseQuietly
from tierd.broker.topics.internal_topic import InternalTopic, LazyLoader, replay_partition
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.offset_records import CommitKey, encode_commit, encode_commit_key, encode_group_key
from tierd.protocol.primitives import RequestHeader
from tierd.storage.errors import ProducerFenced, StorageFailed
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record

log = logging.getLogger(__name__)

_IDLE_SWEEP_INTERVAL_MS = 1_000
_IDLE_SWEEP_MAX_GROUPS = 500
"""Maximum number of idle groups deleted from one shard in one pass."""
_MIN_RECORD_BYTES = 41
"""Minimum size of an offset commit record, excluding the group id."""


class GroupCoordinator:
    """The group coordinator: persists groups and offsets, and carries out the actions of the group state machines.

    It holds one `Shard` for each loaded partition of `__consumer_offsets`. Event loop thread only.
    """

    def __init__(
        self, offsets: InternalTopic, clock: Clock, *, limits: GroupLimits | None = None, legacy_values: bool = False
    ) -> None:
        """If *legacy_values* is set, write record versions that a ZooKeeper-mode Kafka can load."""
        self._legacy_values = legacy_values
        self.limits = limits or GroupLimits()
        self._next_idle_sweep_ms = 0
        self.memory = GroupMemory(self.limits, self._delete_idle_groups)
        self.on_loaded: Callable[[Shard], None] = lambda shard: None
        """Called after a shard has been loaded."""
        self.on_offsets_changed: Callable[[Shard, str, Iterable[tuple[str, int]]], None] = lambda *_: None
        self.revision = 0
        """The number of changes of committed offsets in this run."""
        self.outdated_partitions: frozenset[int] = frozenset()
        """The partitions of `__consumer_offsets` that await their backup from the bucket. Their groups are unavailable,
        because a consumer would start at the wrong offset, and its commit would then replace the right one."""
        self._log = offsets
        self._clock = clock
        self._shards = LazyLoader(self._load, clock)
        self._timers: TimerQueue[tuple[Shard, ClassicGroup]] = TimerQueue(self.now_ms, self.run_due)

    @property
    def max_batch_bytes(self) -> int:
        return self._log.max_batch_bytes

    def now_ms(self) -> int:
        """Return the monotonic time, which is used for deadlines."""
        return self._clock.monotonic_ms()

    def wall_ms(self) -> int:
        """Return the wall-clock time, which is used in records."""
        return self._clock.now_ms()

    def is_outdated(self, group_id: str) -> bool:
        """Return whether the bucket, which has not been read yet, may have later offsets of the group."""
        count = self._log.count()
        return bool(self.outdated_partitions) and (
            not count or partition_of(group_id, count) in self.outdated_partitions
        )

    async def shard(self, group_id: str) -> Shard:
        """Return the state of the `__consumer_offsets` partition that holds *group_id*, loading it if necessary.

        Raise CoordinatorNotAvailable on failure.
        """
        try:
            partitions = await self._log.ensure()
        except (TierdError, OSError) as error:
            raise CoordinatorNotAvailable(f"{OFFSETS_TOPIC}: {error}") from error
        index = partition_of(group_id, partitions)
        if index in self.outdated_partitions:
            raise CoordinatorNotAvailable(f"{OFFSETS_TOPIC}-{index} is outdated, and the bucket has not been read yet")
        shard = await self._shards.get(index)
        if (reason := shard.damaged.get(group_id)) is not None:
            raise CoordinatorNotAvailable(f"{OFFSETS_TOPIC}-{shard.index}: {reason}")
        return shard

    async def load(self, index: int) -> Shard:
        """Return the groups and offsets of `__consumer_offsets` partition *index*, loading them if necessary.

        Raise CoordinatorNotAvailable on failure.
        """
        return await self._shards.get(index)

    async def try_load(self, index: int) -> Shard | None:
        """Like `load`, but return None on failure."""
        with suppress(CoordinatorNotAvailable):
            return await self.load(index)
        return None

    def loaded(self, index: int) -> Shard | None:
        """Return the groups and offsets of `__consumer_offsets` partition *index* if they are already loaded."""
        return self._shards.ready.get(index)

    def loaded_group_ids(self) -> list[str]:
        """Return the ids of the groups in the partitions that are already loaded."""
        return [group_id for shard in self._shards.ready.values() for group_id in shard.group_ids()]

    async def load_all(self) -> list[Shard]:
        """Load and return the state of every `__consumer_offsets` partition. There is none until the topic exists."""
        return [await self._shards.get(index) for index in range(self._log.count() or 0)]

    async def _load(self, index: int) -> Shard:
        replay = GroupReplay(f"{OFFSETS_TOPIC}-{index}")
        try:
            await replay_partition(self._log, index, replay, "groups")
        except (TierdError, OSError) as error:
            log.error("cannot load groups", extra={"partition": replay.where, "error": str(error)})
            raise CoordinatorNotAvailable(f"{replay.where}: {error}") from error
        for reason in replay.errors:
            log.error("cannot decode group record", extra={"partition": replay.where, "error": reason})
        shard = Shard(index, pending=replay.pending, damaged=replay.drop_damaged())
        pending = replay.pending.commits()
        self.memory.held_bytes += sum(commit_bytes(key.topic, commit) for key, commit in pending)
        for key, commit in replay.commits.items():
            shard.commits.setdefault(key.group, {})[key.topic, key.partition] = commit
        for group_id, commits in shard.commits.items():
            self.memory.held_bytes += offsets_growth_bytes(group_id, None, commits)
        for group_id, record in replay.groups.items():
            self.schedule(shard, self._restore_group(shard, group_id, record))
        for group_id, state in replay.consumers.groups.items():
            consumers = shard.consumers[group_id] = self.consumer_group(group_id, state)
            self.memory.recount(consumers)
        self.on_loaded(shard)
        if replay.groups or replay.commits:
            log_fields = {"partition": replay.where, "groups": len(replay.groups), "offsets": len(replay.commits)}
            log.info("groups loaded", extra=log_fields)
        return shard

    def _restore_group(self, shard: Shard, group_id: str, record: GroupRecord) -> ClassicGroup:
        group = shard.groups[group_id] = ClassicGroup(group_id, self.limits)
        group.load(record, self.now_ms())
        self.memory.recount(group)
        return group

    # groups

    def install_downgraded(self, shard: Shard, group_id: str, record: GroupRecord, *, stable: bool) -> None:
        """Install and persist a classic group downgraded from the consumer protocol. Rebalance unless *stable*."""
        group = self._restore_group(shard, group_id, record)
        self.execute(shard, group, [] if stable else group.force_rebalance(self.now_ms()))

    def admit(self, shard: Shard, group_id: str, request: JoinRequest) -> ClassicGroup:
        """Return the group that *request* wants to join, creating and persisting it if it is new.

        Raise GroupRecordTooLarge or GroupMemoryFull if the member would exceed a limit, or CoordinatorNotAvailable.
        """
        group = shard.groups.get(group_id)
        is_new = group is None
        if group is None:
            group = ClassicGroup(group_id, self.limits)
            self.memory.recount(group)
        try:
            self._reserve_for_member(group, request)
            if is_new:
                self._write_group(shard, group, group.to_record())
        except TierdError:
            if is_new:
                self.memory.held_bytes -= group.counted_bytes
            raise
        shard.groups[group_id] = group
        return group

    def _reserve_for_member(self, group: ClassicGroup, request: JoinRequest) -> None:
        max_bytes = self._log.max_batch_bytes
        growth_bytes = group.growth_bytes(request)
        # The memory estimate is an upper bound on the record size, so compute the latter only if the former is over.
        if group.counted_bytes + growth_bytes > max_bytes and (size := group.record_bytes(request)) > max_bytes:
            raise _too_large(f"a group record of {size} bytes", max_bytes)
        self.memory.reserve(growth_bytes, group.id)
        group.counted_bytes += growth_bytes

    def _delete_idle_groups(self, keep_id: str) -> None:
        """Delete groups without members or offsets, as Kafka eventually does. The rate and count are limited."""
        now_ms = self.now_ms()
        if now_ms < self._next_idle_sweep_ms:
            return
        self._next_idle_sweep_ms = now_ms + _IDLE_SWEEP_INTERVAL_MS
        for shard in self._shards.ready.values():
            idle = (group for group in shard.groups.values() if group.is_idle and not shard.has_offsets(group.id))
            to_delete = list(itertools.islice((group for group in idle if group.id != keep_id), _IDLE_SWEEP_MAX_GROUPS))
            self.delete(shard, (), [group.id for group in to_delete])

    def remove_all_members(self, shard: Shard) -> None:
        """Remove the members of all classic groups, as if they had left."""
        for group in shard.groups.values():
            for member in list(group.members.values()):
                _, actions = group.leave(member.id, member.instance_id, self.now_ms())
                self.execute(shard, group, actions)

    def consumer_group(self, group_id: str, state: ConsumerState) -> ConsumerGroup:
        """Create a KIP-848 group object without persisting it."""
        session_ms = self.limits.consumer_session_ms
        return ConsumerGroup(group_id, state, session_ms=session_ms, now_ms=self.now_ms(), wall_ms=self.wall_ms())

    def execute(self, shard: Shard, group: ClassicGroup, actions: Sequence[Action]) -> None:
        """Carry out *actions* in order. If persisting the group fails, the responses after it become errors."""
        failed: ErrorCode | None = None
        for action in actions:
            if isinstance(action, Persist):
                failed = self._persist(shard, group, action) or failed
            else:
                assert isinstance(action.ticket, asyncio.Future)
                if not action.ticket.done():
                    action.ticket.set_result(action.result if failed is None else action.as_error(failed))
        if failed is not None:  # the new state was not persisted
            self.execute(shard, group, group.force_rebalance(self.now_ms()))
        self.schedule(shard, group)

    def _persist(self, shard: Shard, group: ClassicGroup, action: Persist) -> ErrorCode | None:
        """Write the group record. On failure, return the error code that Kafka would send."""
        try:
            self._write_group(shard, group, action.group, self._log.max_batch_bytes)
        except (CoordinatorNotAvailable, GroupRecordTooLarge) as error:
            log.warning("cannot persist group metadata", extra={"group": group.id, "error": str(error)})
            too_large = isinstance(error, GroupRecordTooLarge)
            return ErrorCode.UNKNOWN_SERVER_ERROR if too_large else ErrorCode.COORDINATOR_NOT_AVAILABLE
        self.memory.recount(group)
        return None

    def commit(self, shard: Shard, group_id: str, commits: Commits) -> None:
        """Write offsets, then make them visible. On any of the `groups.errors` exceptions, none is committed."""
        self.check_offset_count(group_id, len(commits))
        growth_bytes = offsets_growth_bytes(group_id, shard.commits.get(group_id), commits)
        self.memory.reserve(growth_bytes, group_id)
        try:
            base_offset = self.write(shard, self.commit_rows(group_id, commits), self.max_batch_bytes)
        except CoordinatorNotAvailable, GroupRecordTooLarge:
            self.memory.held_bytes -= growth_bytes
            raise
        offsets = shard.commits.setdefault(group_id, {})
        for record_offset, (tp, commit) in enumerate(commits.items(), base_offset):
            offsets[tp] = replace(commit, record_offset=record_offset)
        self.note_change(shard, group_id, commits)

    def note_change(self, shard: Shard, group_id: str, partitions: Iterable[tuple[str, int]]) -> None:
        """Call this after setting or removing the group's offsets of these *partitions* in `shard.commits`."""
        self.revision += 1
        self.on_offsets_changed(shard, group_id, partitions)

    def check_offset_count(self, group_id: str, count: int) -> None:
        """Raise GroupRecordTooLarge if *count* offsets cannot fit in one batch even at their minimum size."""
        if count * (_MIN_RECORD_BYTES + len(group_id)) > self.max_batch_bytes:
            raise _too_large(f"a commit of {count} offsets", self.max_batch_bytes)

    async def delete_topic_offsets(self, topic: str, topic_id: Uuid) -> int:
        """Delete the offsets of a deleted topic and return their number. May raise CoordinatorNotAvailable.

        Offsets of a newer topic with the same name are kept.
        """
        dropped = 0
        for shard in await self.load_all():
            keys = shard.offsets_of_topic(topic, topic_id)
            self.delete(shard, keys)
            dropped += len(keys)
        return dropped

    def delete(self, shard: Shard, offsets: Collection[CommitKey], groups: Collection[str] = ()) -> None:
        """Write tombstones for offsets and groups, then unload them. On CoordinatorNotAvailable, all are kept."""
        classic = [shard.groups[group_id] for group_id in groups if group_id in shard.groups]
        rows: list[Row] = [(encode_commit_key(key), None) for key in offsets]
        rows += [(encode_group_key(group.id), None) for group in classic]
        consumers = [shard.consumers[group_id] for group_id in groups if group_id in shard.consumers]
        for consumer_group in consumers:
            rows += diff_records(consumer_group.id, consumer_group.state, None)
        if rows:
            self.write(shard, rows)
        for key in offsets:
            self._drop(shard, key)
        for group in classic:
            self.unload(shard, group)
        for consumer_group in consumers:
            self.unload(shard, consumer_group)

    def unload(
        self, shard: Shard, group: ClassicGroup | ConsumerGroup, error: ErrorCode = ErrorCode.COORDINATOR_NOT_AVAILABLE
    ) -> None:
        """Remove a group from memory after its tombstone was written. Its waiting requests fail with *error*."""
        if isinstance(group, ClassicGroup):
            self.execute(shard, group, group.mark_dead(error))
            del shard.groups[group.id]
        else:
            del shard.consumers[group.id]
        self.memory.held_bytes -= group.counted_bytes

    def _drop(self, shard: Shard, key: CommitKey) -> None:
        """Remove an offset from memory, including pending transactional commits, which would otherwise restore it."""
        commits = shard.commits.get(key.group, {})
        known = commits.pop((key.topic, key.partition), None)
        self.note_change(shard, key.group, [(key.topic, key.partition)])
        if known is not None and not commits:
            del shard.commits[key.group]
            self.memory.held_bytes -= offsets_bytes(key.group)
        for commit in (known, *shard.pending.drop(key)):
            self.memory.held_bytes -= 0 if commit is None else commit_bytes(key.topic, commit)

    def commit_rows(self, group_id: str, commits: Commits) -> list[Row]:
        return [
            (encode_commit_key(CommitKey(group_id, *tp)), encode_commit(commit, legacy=self._legacy_values))
            for tp, commit in commits.items()
        ]

    def _write_group(
        self, shard: Shard, group: ClassicGroup, record: GroupRecord, max_bytes: int | None = None
    ) -> None:
        group.changed_ms = now_ms = self._clock.now_ms()
        self.write(shard, [(encode_group_key(group.id), encode_group(record, now_ms))], max_bytes)

    def write(
        self, shard: Shard, rows: Iterable[Row], max_bytes: int | None = None, producer: tuple[int, int] | None = None
    ) -> int:
        """Append *rows* as one batch, in the transaction of *producer* (id, epoch) if given; return its base offset.

        Raise GroupRecordTooLarge if the batch exceeds *max_bytes*, ProducerFenced or CoordinatorNotAvailable.
        """
        now_ms = self._clock.now_ms()
        records = [Record(offset, now_ms, key, value) for offset, (key, value) in enumerate(rows)]
        producer_id, epoch = producer or (-1, -1)
        bits = 0 if producer is None else TRANSACTIONAL
        # Base sequence 0 is what Kafka's coordinator writes.
        batch = encode_batch(records, base_sequence=0, producer_id=producer_id, producer_epoch=epoch, attributes=bits)
        if max_bytes is not None and len(batch) > max_bytes:
            raise _too_large(f"a batch of {len(batch)} bytes", max_bytes)
        try:
            self._log.append(shard.index, batch)
            return self._log.end(shard.index) - len(records)
        except ProducerFenced:
            raise
        except (TierdError, OSError) as error:
            raise CoordinatorNotAvailable(f"{OFFSETS_TOPIC}-{shard.index}: {error}") from error

    # timers

    def run_due(self) -> None:
        """Call `tick` on every classic group whose deadline has passed."""
        now_ms = self.now_ms()
        for due_ms, (shard, group) in self._timers.due(now_ms):
            if due_ms == group.scheduled_ms:
                group.scheduled_ms = None
            if group.wake_ms is not None and group.wake_ms <= now_ms:
                self.execute(shard, group, group.tick(now_ms))
                self.memory.recount(group)
            else:
                self.schedule(shard, group)

    def close(self) -> None:
        """Stop the timers. Waiting requests end when their connections are closed."""
        self._timers.close()
        self._shards.close()

    def schedule(self, shard: Shard, group: ClassicGroup) -> None:
        """Schedule the group's next tick. Call this after anything that may have moved its deadlines."""
        wake_ms = group.wake_ms
        if wake_ms is None or (group.scheduled_ms is not None and group.scheduled_ms <= wake_ms):
            return
        group.scheduled_ms = wake_ms
        self._timers.set(wake_ms, (shard, group))


def _too_large(subject: str, max_bytes: int) -> GroupRecordTooLarge:
    return GroupRecordTooLarge(f"{subject} exceeds max.message.bytes ({max_bytes}) of {OFFSETS_TOPIC}")


# --- A queue of deadlines that uses a single event loop timer, however many entries it has.
class TimerQueue[Item]:
    """A queue of deadlines that shares one event loop timer. Event loop thread only.

    Entries cannot be cancelled; the caller ignores stale ones when they are due.
    """

    def __init__(self, now_ms: Callable[[], int], on_due: Callable[[], None]) -> None:
        """*on_due* is called when the earliest deadline passes, and must exhaust `due`."""
        self._now_ms = now_ms
        self._on_due = on_due
        self._heap: list[tuple[int, int, Item]] = []
        self._order = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def set(self, at_ms: int, item: Item) -> None:
        heapq.heappush(self._heap, (at_ms, next(self._order), item))
        if self._heap[0][0] == at_ms:
            self._schedule()

    def due(self, now_ms: int) -> Iterator[tuple[int, Item]]:
        """Remove and yield each due (deadline, item), earliest first, then set the timer for the next deadline."""
        while self._heap and self._heap[0][0] <= now_ms:
            at_ms, _, item = heapq.heappop(self._heap)
            yield at_ms, item
        self._schedule()

    def close(self) -> None:
        self._heap.clear()
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._heap:
            delay_ms = max(self._heap[0][0] - self._now_ms(), 1)
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._on_due)


def with_durable_appends(table: Mapping[ApiKey, Handler], topic: InternalTopic) -> dict[ApiKey, Handler]:
    """Wrap each handler so that it responds only once its appends are durable. A disk error closes the connection."""

    def wrap(handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Mapping[str, object]:
            fields = await handler(header, request)
            try:
                await topic.wait_durable()
            except StorageFailed as error:
                raise CloseQuietly from error
            return fields

        return handle

    return {key: wrap(handler) for key, handler in table.items()}

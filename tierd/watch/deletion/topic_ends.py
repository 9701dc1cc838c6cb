"""Accounts for the last records of the topics that Kafka has deleted (remote/PROTOCOLS.md, "The end of a topic").

A node that saw a partition's final log records its end in the head. Offsets below it that no node uploads become a
gap. Unless the leader's node saw it, the later offsets are an unverified range. Event loop only.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.inventory.recovery_time import find_recorded_end_ms
from tierd.remote.errors import ClaimLost
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import Head, HeadFields, read_head, update_head
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import is_displaced, read_topic, read_topic_ids
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.source_rules import EndVerdict, judge_end
from tierd.tiering.snapshots.metadata_archiver import list_missed_ends
from tierd.watch.cluster.cluster_client import TopicLookup, is_deleted, is_superseded
from tierd.watch.deletion.removed_replicas import FinalLog, RemovedReplicas
from tierd.watch.leader.leadership import LeadershipManager
from tierd.watch.model.head_coverage import (
    begins_after,
    describe_expired_end,
    describe_first_head,
    find_doubtful,
    find_last_record,
    is_continued,
)
from tierd.watch.model.replicas import FirstUpload

log = logging.getLogger(__name__)

_WAIT_ROUNDS = 5
"""How many rounds of head write and bucket scan another node has to upload its pins or to record an end."""
_SUBJECT = "deleted topics"


class _AbsentTopic(NamedTuple):
    name: str
    topic_id: Uuid
    heads: list[HeadSummary]
    """Empty if it has only a topic file."""


class _Candidates(NamedTuple):
    short: Mapping[PartitionId, HeadSummary]
    """The partitions whose archive ends before their log did."""
    absent: Mapping[Uuid, _AbsentTopic]
    """The topics that may have been deleted."""


@dataclass(slots=True)
class TopicEnds:
    context: TiererContext
    removed: RemovedReplicas
    leadership: LeadershipManager
    list_first_uploads: Callable[[], Sequence[FirstUpload]]
    """See `GapFillScheduler`."""
    _marked: set[PartitionId] = field(default_factory=set)
    """Those of the first uploads whose head records the deletion."""
    _since_ms: dict[Hashable, int] = field(default_factory=dict)
    """The monotonic time since which each partition has lacked its last offsets, or each topic has seemed deleted."""
    _existing: set[Uuid] = field(default_factory=set)
    """The topics that seemed deleted, but were not at the last check."""
    _settled: set[Uuid] = field(default_factory=set)
    """The deleted topics that need no further check."""
    _written: dict[PartitionId, Head] = field(default_factory=dict)
    """The heads to which this node has added an end that no scan of the bucket has shown yet."""
    _candidates: tuple[object, _Candidates] | None = None
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)

    async def run_once(self) -> None:
        accept_pins = self.removed.deleted_pins.accept_remaining
        await self._attempt(self._record_final_logs, accept_pins, self._mark_first_uploads, self._check_heads)

    async def accept_pins_now(self) -> None:
        """Accept the remaining pins of deleted topics now.

        This is for `tierd copy`, which does not wait for the last leader's node.
        """
        await self._attempt(partial(self.removed.deleted_pins.accept_remaining, waits=False))

    async def _attempt(self, *steps: Callable[[], Awaitable[None]]) -> None:
        context = self.context
        if not context.held or context.paused is not None:
            return
        try:
            async with self._lock:
                for step in steps:
                    await step()
        except (TierdError, OSError) as error:
            context.failures.failed(Operation.MAINTENANCE, error, _SUBJECT)
            if (times := self._log_throttle.failed(_SUBJECT)) is not None:
                log.warning("cannot record the end of a deleted topic: %s", error, extra={"times": times})
        else:
            context.failures.succeeded(Operation.MAINTENANCE, _SUBJECT)

    def list_failures(self) -> Iterator[Failure]:
        """Report the last offsets that this node, their last leader, cannot upload, until they become a gap."""
        scanned = self.leadership.inventory.heads
        for part in [part for part in self._written if part in scanned and scanned[part].ended_at is not None]:
            del self._written[part]
        heads: dict[PartitionId, HeadFields] = {**self._find_candidates().short, **self._written}
        replicas, pending = self.removed.poller.broker.replicas, self.removed.list_pending()
        for part, head in heads.items():
            has_pins = self.removed.pin_manager.pins.has_pins(part)  # they are uploaded, or reported as stranded
            may_get_pins = part in replicas or part in pending  # another node saw the end first
            tail = head.find_deleted_tail(head.end_offset)
            if tail is not None and head.node == self.context.node and not has_pins and not may_get_pins:
                error = (
                    f"Kafka deleted the topic before offsets {tail[0]} to {tail[1] - 1} were uploaded, and this node "
                    "has no pins of them; they become a gap unless another node uploads them"
                )
                yield Failure(
                    operation=Operation.ARCHIVE, error=error, topic=head.topic, partition=head.partition, offsets=tail
                )

    # --- ends that this node has seen --------------------------------------------------------------------------------
    async def _record_final_logs(self) -> None:
        async def record(final: FinalLog) -> None:
            head = await self.context.blocking(partial(self._record_final_log, final))
            if head is not None and _is_short(head):
                self._written[final.part] = replace(head, entries=())

        if logs := list(self.removed.deleted.values()):
            at_once = self.leadership.inventory.count_at_once(final.part for final in logs)
            await self.context.bucket.transfers.for_each(logs, record, at_once)
            await self.removed.forget([final.part for final in logs])

    def _record_final_log(self, final: FinalLog) -> Head | None:
        """Return the head if it has got an end. Blocking."""
        head = self._read_head(final.name, final.part)
        if head is not None:
            if head.node is None or head.erased_all:
                return None
            self._check_history(head, final)
            self._check_left_out(head, final)
        if not final.was_in_sync:  # another broker may have led the partition, and had more records
            return None
        if head is not None or final.stop or self._is_in_bucket(final):
            start = min(final.start, final.stop)
            change = partial(_with_end, final.stop, is_final=final.was_leader)
            return self._update_head(final.name, final.part, change, head, start)
        return None

    def _is_in_bucket(self, final: FinalLog) -> bool:
        """Even an empty topic needs its end, or its last recovery point would hold back all others. Blocking."""
        store, keys = self.context.bucket.store, self.context.bucket.keys
        prefixes = keys.topic_file(final.topic, final.topic_id), keys.heads_folder(final.topic, final.topic_id)
        return any(True for prefix in prefixes for _ in store.list(prefix))

    def _check_left_out(self, head: Head, final: FinalLog) -> None:
        """A topic with a head was selected once, and may have had records that were not uploaded by then."""
        if head.end_offset < final.left_out_to:
            reason = UnverifiedReason.ARCHIVING_STOPPED
            offsets = UnverifiedOffsets(final.topic, final.part, head.end_offset, final.left_out_to, reason)
            self.context.unverified.store_now(offsets)

    def _check_history(self, head: Head, final: FinalLog) -> None:
        """Record an unverified range if the final log may not continue the archive.

        No leader will compare the archive with the log after an election since the head was written.
        """
        last = describe_expired_end(head) or find_last_record(head.entries)
        if last is None or not final.epochs or final.epochs[-1].epoch <= max(head.epoch, last.epoch):
            return
        span = find_doubtful(head.entries, final.epochs, last.offset + 1)
        is_election_hidden = begins_after(final.epochs, last) and final.stop > last.offset + 1
        if span is not None and (is_election_hidden or not is_continued(final.epochs, last)):
            offsets = UnverifiedOffsets(final.topic, final.part, *span, UnverifiedReason.CONTINUITY)
            self.context.unverified.store_now(offsets)

    # --- ends that are not archived, or that no node has seen --------------------------------------------------------
    async def _mark_first_uploads(self) -> None:
        """Record a deletion before pins are uploaded as a topic's first records, which would block every recovery."""
        uploads = {upload.part: upload for upload in self.list_first_uploads()}
        self._marked &= uploads.keys()
        unmarked = {part: upload.name.topic for part, upload in uploads.items() if part not in self._marked}
        for part in sorted(await self.removed.deleted_pins.select_deleted(unmarked)):
            name, _, start = uploads[part]
            await self.context.blocking(partial(self._update_head, name, part, _with_open_end, None, start))
            self._marked.add(part)

    async def _check_heads(self) -> None:
        context = self.context
        short, absent = self._find_candidates()
        now_ms = context.clock.monotonic_ms()
        self._since_ms = {key: self._since_ms.get(key, now_ms) for key in (*short, *absent)}
        self._existing &= absent.keys()
        waited_ms = now_ms - self._wait_ms
        for part in [part for part in short if self._since_ms[part] <= waited_ms]:
            name = TopicPartition(short[part].topic, part.partition)
            await context.blocking(partial(self._update_head, name, part, _with_gap_at_end))
            self._since_ms[part] = now_ms
            self.leadership.rearranged.set()
        due = {key: found for key, found in absent.items() if self._is_due(found, waited_ms)}
        if due:
            await self._check_absent(due, waited_ms)

    def _find_candidates(self) -> _Candidates:
        """The result is reused until a scan of the bucket, the cluster's metadata or the replicas change."""
        heads, poller = self.leadership.inventory.heads, self.removed.poller
        replicas = poller.broker.last_scan.replicas
        is_current = poller.error is None and not replicas.failed and not self.removed.pin_manager.log_dirs.unusable
        archived = self.leadership.inventory.topics.keys()
        inputs = heads, archived, poller.cluster.led_by, replicas.by_topic, self.removed.list_pending(), is_current
        if self._candidates is None or self._candidates[0] != inputs:
            short = {part: head for part, head in heads.items() if _is_short(head)}
            self._candidates = inputs, _Candidates(short, self._find_absent(heads) if is_current else {})
        return self._candidates[1]

    def _find_absent(self, heads: Mapping[PartitionId, HeadSummary]) -> dict[Uuid, _AbsentTopic]:
        """Return the archived topics that the cluster does not list, or whose name has several ids."""
        poller = self.removed.poller
        broker = poller.broker
        names = {topic_id: topic.original_name for topic_id, topic in self.leadership.inventory.topics.items()}
        names |= {part.topic_id: head.topic for part, head in heads.items()}
        skipped = self._settled | {part.topic_id for part in (*broker.replicas, *self.removed.list_pending())}
        candidates = {
            topic_id: _AbsentTopic(name, topic_id, [])
            for topic_id, name in names.items()
            if topic_id not in skipped and not is_displaced(name, topic_id) and broker.is_selected(name)
        }
        if not candidates:
            return candidates
        for part, head in heads.items():
            if part.topic_id in candidates:
                candidates[part.topic_id].heads.append(head)
        listed = {name.topic for led in poller.cluster.led_by.values() for name in led}
        ids = {name: {part.topic_id for part in parts} for name, parts in broker.last_scan.replicas.by_topic.items()}
        for topic_id, name in names.items():
            ids.setdefault(name, set()).add(topic_id)
        return {key: item for key, item in candidates.items() if item.name not in listed or len(ids[item.name]) > 1}

    def _is_due(self, topic: _AbsentTopic, waited_ms: int) -> bool:
        """The last leader need not wait for other nodes, but one scan can miss a directory that is being renamed."""
        awaits_leader = not topic.heads or any(h.node != self.context.node or h.may_end_later for h in topic.heads)
        if topic.topic_id in self._existing or awaits_leader:
            return self._since_ms[topic.topic_id] <= waited_ms
        return self._since_ms[topic.topic_id] < self.removed.pin_manager.scanned_ms

    async def _check_absent(self, topics: Mapping[Uuid, _AbsentTopic], waited_ms: int) -> None:
        context, poller = self.context, self.removed.poller
        names = {topic.name for topic in topics.values()}
        try:
            lookup = await poller.run_in_thread(partial(poller.cluster.look_up_topics, names))
        except ClusterUnavailable:
            return  # the poller reports it
        if lookup.cluster_id != self.removed.pin_manager.log_dirs.cluster_id:
            return  # the archiver of Kafka's metadata reports it
        doubtful = [key for key, topic in topics.items() if lookup.topic_ids.get(topic.name) != key]
        read = partial(read_kafka_topic_settings, context.bucket.store, context.bucket.keys)
        snapshot = await context.blocking(read) if doubtful else None
        settings = {} if snapshot is None else snapshot.by_id()

        async def check(topic_id: Uuid) -> None:
            has_waited = self._since_ms[topic_id] <= waited_ms
            settle = partial(self._settle, topics[topic_id], settings.get(topic_id), lookup, has_waited=has_waited)
            if await context.blocking(settle):
                self._settled.add(topic_id)
                self._candidates = None
                self.leadership.rearranged.set()

        parts = (PartitionId(key, head.partition) for key in doubtful for head in topics[key].heads)
        await context.bucket.transfers.for_each(doubtful, check, self.leadership.inventory.count_at_once(parts))
        self._existing |= topics.keys() - self._settled
        self._since_ms.update(dict.fromkeys(topics, context.clock.monotonic_ms()))

    def _settle(
        self,
        absent: _AbsentTopic,
        settings: KafkaTopicSettings | None,
        lookup: TopicLookup,
        *,
        has_waited: bool,
    ) -> bool:
        """Report the partitions whose end no leader has recorded. Blocking.

        Return False if the topic may still exist, or a leader still has time to record an end.
        """
        bucket, (topic, topic_id, heads) = self.context.bucket, absent
        assigned, _ = read_topic_ids(bucket.store, bucket.keys, topic)
        if is_deleted(topic_id, assigned, lookup):
            reason = UnverifiedReason.UNKNOWN_END
        elif is_superseded(topic_id, assigned):
            reason = UnverifiedReason.UNRECOGNIZED_LOG
        else:
            return False
        if any(head.erased_all for head in heads) or self._predates_scope(heads, settings):
            return True
        ended = {head.partition for head in heads if _has_final_end(head)}
        for number in sorted(set(range(self._count_partitions(absent, settings))) - ended):
            name, part = TopicPartition(topic, number), PartitionId(topic_id, number)
            head = self._read_head(name, part)
            end = 0 if head is None else _judge(head, self._find_pinned_end(head)).unverified_from
            if end is None:
                continue
            if head is not None and head.may_end_later and not has_waited:
                return False
            self.context.unverified.store_now(UnverifiedOffsets(topic, part, end, None, reason))
            if head is None or head.node is not None:
                self._update_head(name, part, partial(_with_end, end, is_final=True), head, 0)
        return True

    def _find_pinned_end(self, head: Head) -> int:
        """Return the end of this node's confirmed pins. Only a head of watch mode makes a gap if they get lost."""
        pins = self.removed.pin_manager.pins
        confirmed = {} if head.node is None else pins.last_confirmed(PartitionId(head.topic_id, head.partition))
        return max((offset + 1 for offset, _ in confirmed.values()), default=0)

    def _predates_scope(self, heads: Sequence[HeadSummary], settings: KafkaTopicSettings | None) -> bool:
        """Return whether the topic was deleted under an earlier release, which did not record ends."""
        if heads and self.leadership.scope.is_complete and all(head.node is None for head in heads):
            return False  # it was imported before any node ran
        created_ms = self.leadership.scope.created_ms
        if settings is None:
            return bool(heads) and all(head.updated_ms < created_ms for head in heads)
        return settings.deleted_ms is not None and settings.deleted_ms < created_ms

    async def record_missed(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """Report the deleted topics without a head, whose brokers had no running tierd. Raises DiskFull."""
        broker, waited_ms = self.removed.poller.broker, self.context.clock.now_ms() - self._wait_ms
        deleted = (
            topic
            for topic in topics
            if topic.deleted_ms is not None and self.leadership.scope.created_ms <= topic.deleted_ms <= waited_ms
        )
        archived = {part.topic_id for part in self.leadership.inventory.heads}
        missed = list_missed_ends(filter(broker.would_archive, deleted), archived.__contains__)
        await self.context.unverified.record_all(missed)

    @property
    def _wait_ms(self) -> int:
        return _WAIT_ROUNDS * self.context.options.remote.round_ms

    # --- blocking ----------------------------------------------------------------------------------------------------
    def _count_partitions(self, topic: _AbsentTopic, settings: KafkaTopicSettings | None) -> int:
        bucket, counts = self.context.bucket, [1, *(head.partition + 1 for head in topic.heads)]
        with suppress(CorruptFile):
            if (file := read_topic(bucket.store, bucket.keys, topic.name, topic.topic_id)) is not None:
                counts.append(min(file.partitions, MAX_PARTITIONS))
        return max(*counts, 0 if settings is None else min(settings.partitions, MAX_PARTITIONS))

    def _read_head(self, name: TopicPartition, part: PartitionId) -> Head | None:
        bucket = self.context.bucket
        stored = read_head(bucket.store, bucket.keys, name.topic, part.topic_id, part.partition)
        return None if stored is None else stored.head

    def _update_head(
        self,
        name: TopicPartition,
        part: PartitionId,
        change: Callable[[Head], Head],
        known: Head | None = None,
        first_offset: int | None = None,
    ) -> Head:
        """Apply *change* under the head's epoch and node. With a *first_offset*, a missing head is created."""
        context = self.context
        if known is None and first_offset is not None:
            start = self.leadership.scope.choose_log_start(name, part, first_offset)
            known = describe_first_head(name, part, context.node, start)

        def changed(current: Head | None) -> Head:
            head = current or known
            if head is None or head.node is None:
                raise ClaimLost(f"{name}: the partition's head was deleted, or was not written in watch mode")
            if (new := change(head)) == current:
                return new
            now_ms = context.clock.now_ms()
            ended_ms = find_recorded_end_ms(None, [head]) or now_ms
            return replace(new, incarnation=Uuid(os.urandom(16)), updated_ms=now_ms, ended_ms=ended_ms)

        store, keys = context.bucket.store, context.bucket.keys
        return update_head(
            store, keys, changed, topic=name.topic, topic_id=part.topic_id, partition=part.partition
        ).head


def _judge(head: HeadFields, pinned_to: int) -> EndVerdict:
    seen_to = max(head.ended_at or 0, pinned_to)
    return judge_end(archived_to=head.end_offset, seen_to=seen_to, is_confirmed=_has_final_end(head))


def _is_short(head: HeadFields) -> bool:
    """Return whether the archive ends before the log did."""
    is_expected = head.node is not None and not head.erased_all
    return is_expected and (head.ended_at or 0) > head.end_offset


def _has_final_end(head: HeadFields) -> bool:
    return head.ended_at is not None and not head.may_end_later


def _with_end(end: int, head: Head, *, is_final: bool) -> Head:
    may_end_later = not is_final and not _has_final_end(head)
    return replace(head, ended_at=max(end, head.ended_at or 0), may_end_later=may_end_later)


def _with_open_end(head: Head) -> Head:
    """Record the deletion, but no end beyond the archived one."""
    return head if head.ended_at is not None else _with_end(head.end_offset, head, is_final=False)


def _with_gap_at_end(head: Head) -> Head:
    return replace(head, copied_to=head.ended_at) if _is_short(head) else head

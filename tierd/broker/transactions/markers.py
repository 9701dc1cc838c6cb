"""Writes transaction markers, and keeps transactions atomic in the write-ahead log."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span
from tierd.broker.common.error_codes import error_code_for
from tierd.broker.common.ports import CutDemands, CutListener, RemoteTier
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.ports import BUCKET_WAIT_S, FINAL_MARKER_CODES, Marker
from tierd.broker.transactions.state_machine import TransactionError
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.protocol.codes import ErrorCode
from tierd.storage.errors import AppendRefused, StorageFailed

log = logging.getLogger(__name__)


# --- Keeps transactions atomic in the bucket when there is a write-ahead log (WAL).
# `tiering/wal/writer.py` explains cuts. The bucket does not have the transaction coordinator's state, so a recovery
# treats a transaction as committed in each partition where it finds a COMMIT marker, and aborts it in the others. It
# must therefore never find only some of a transaction's COMMIT markers without noticing. These events threaten that:
#
# 1. A cut falls between two markers. `MarkerWriter` prevents this by appending all of them in one turn of the
#    event loop.
# 2. A marker cannot be appended, or the previous run has ended between two markers. The first cut waits for an attempt
#    to complete the decided transactions. Each cut then lists the partitions that still lack a marker as *incomplete*.
#    Their state has a `log_end` above `logged_end`, so a recovery reports that offsets had not reached the bucket.
# 3. A segment with one of the markers is uploaded before any cut has the others. Each marker therefore sets its log's
#    `uncut_start`, which holds back the segments from there on until a cut that follows the marker is confirmed.
# 4. A cut leaves out a participant's batches as a backlog. This is allowed by default, and reported as in case 2.
#
# `CommitMarkerTracker` handles cases 2 and 3. `BucketTransactions` adds the promise for a transaction in which any
# partition has `tierd.acks.durability=bucket`. Its commit is decided only when no participant has a backlog, the next
# cut must include all its markers, and EndTxn succeeds only when they are confirmed.
#
# See also "Durability" in storage/ENGINE.md.
class CommitMarkerTracker(CutListener):
    """Reports missing COMMIT markers to each cut, and holds segments back until a cut has passed their markers.

    Event loop thread only.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier,
        bucket: BucketCommitter,
        resume: Callable[[], Awaitable[bool]],
    ) -> None:
        """*resume* is `TransactionCoordinator.resume`."""
        self._partitions = partitions
        self._tier = tier
        self._bucket = bucket
        self._resume = resume
        self._has_resumed = False
        """Whether the coordinator has loaded all transactions of earlier runs, and tried to write their markers."""
        self._missing: dict[int, Collection[TopicPartition]] = {}
        """The partitions that lack the COMMIT marker of a decided transaction, by producer id."""
        self._held = {partition: None for partition in partitions if partition.log.uncut_start is not None}
        """The partitions whose `uncut_start` is set."""
        self._starts_since_cut: dict[Partition, int] = {}
        """For each partition with a marker after the last cut, its `uncut_start` once that cut is confirmed."""
        self._starts_since_confirmed: dict[Partition, int] = {}
        """The same for the markers after the last confirmed cut."""

    def add_marker(self, partition: Partition, stable_before: int, *, is_required: bool) -> None:
        """Record a COMMIT marker. Its transaction starts at or after the offset *stable_before*.

        With *is_required*, the next cut must include the marker, even if the partition has a backlog.
        """
        if is_required and _is_in_cuts(partition):
            self._bucket.request(partition, is_required=True)
        self._starts_since_cut.setdefault(partition, stable_before)
        self._starts_since_confirmed.setdefault(partition, stable_before)
        if not partition.tiered:
            return
        self._held[partition] = None
        if partition.log.uncut_start is None:
            partition.log.uncut_start = stable_before

    def set_missing(self, producer_id: int, names: Collection[TopicPartition]) -> None:
        """Record which partitions still lack the producer's COMMIT marker after an attempt to write it."""
        if names:
            self._missing[producer_id] = names
        else:
            self._missing.pop(producer_id, None)

    def list_tails(self) -> Iterator[tuple[PartitionId, Span]]:
        """Yield the offsets of each log's transactions that are open, or committed after the last confirmed cut."""
        for partition in self._partitions:
            end = partition.log.log_end
            if partition in self._starts_since_confirmed or partition.log.first_open is not None:
                yield partition.id, (self._starts_since_confirmed.get(partition, end), end)

    async def prepare_cut(self) -> None:
        if not self._has_resumed:
            self._has_resumed = await self._resume()

    def on_cut(self, *, is_full: bool) -> CutDemands:
        self._starts_since_cut = {}
        incomplete = [*self._list_missing_markers(), *self._list_unknown_outcomes()]
        return CutDemands(incomplete=frozenset(incomplete))

    def _list_missing_markers(self) -> Iterator[PartitionId]:
        for names in self._missing.values():
            for name in names:
                topic = self._partitions.topic(name.topic)
                if topic is not None and topic.settings.remote_storage_enable:
                    yield PartitionId(topic.id, name.partition)

    def _list_unknown_outcomes(self) -> Iterator[PartitionId]:
        """Until the coordinator has resumed, a transaction that an earlier run has left open may be committed."""
        if self._has_resumed:
            return
        for partition in self._partitions:
            if partition.tiered and partition.log.decided_end < partition.log.loaded_end:
                yield partition.id

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: object) -> None:
        """Let the segments be uploaded, except for those with a transaction whose marker came after the cut."""
        for partition in self._held:
            partition.log.uncut_start = self._starts_since_cut.get(partition)
            if partition.needs_notification:
                partition.notify_tierer(self._tier)
        self._held = {partition: None for partition in self._held if partition in self._starts_since_cut}
        self._starts_since_confirmed = dict(self._starts_since_cut)


class BucketTransactions:
    """The steps that `tierd.acks.durability=bucket` adds to a transaction if any of its partitions has it.

    Its methods raise TransactionError. Event loop thread only.
    """

    def __init__(self, partitions: PartitionManager, commits: GroupCommitter, bucket: BucketCommitter) -> None:
        self._partitions = partitions
        self._commits = commits
        self._bucket = bucket

    def applies_to(self, names: Iterable[TopicPartition]) -> bool:
        topics = (self._partitions.topic(name.topic) for name in names)
        return any(topic is not None and topic.settings.waits_for_bucket for topic in topics)

    async def prepare_commit(self, names: Collection[TopicPartition]) -> None:
        """Make sure that one cut can have the whole transaction. Called before the decision, which is irrevocable."""
        participants = self._find_participants(names)
        _require_archived(participants)
        with_backlog = [partition for partition in participants if self._bucket.is_behind(partition)]
        await self._wait_for_cut(with_backlog)
        await self._flush(participants)

    async def confirm(self, names: Collection[TopicPartition], *, is_commit: bool) -> None:
        """Wait until the markers, which are appended by now, are confirmed in the bucket."""
        participants = self._find_participants(names)
        if is_commit:
            awaited = [partition for partition in participants if _is_in_cuts(partition)]
        else:  # A recovery aborts the transaction wherever its marker is missing.
            awaited = [partition for partition in participants if partition.log.waits_for_bucket]
        await self._wait_for_cut(awaited)

    async def _flush(self, participants: Iterable[Partition]) -> None:
        """The decision is fsynced, so a power failure must not leave it without some of the records."""
        unflushed = (partition for partition in participants if partition.log.durable_end < partition.log.log_end)
        try:
            await asyncio.gather(*map(self._commits.wait, unflushed))
        except StorageFailed as error:
            raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error)) from error

    def _find_participants(self, names: Iterable[TopicPartition]) -> list[Partition]:
        """Return the partitions that are not deleted. Raise TransactionError if one is offline."""
        found = []
        for name in sorted(names):
            if (partition := self._partitions.get(name.topic, name.partition)) is not None:
                found.append(partition)
            elif self._partitions.is_offline(name):
                raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"{name} is offline")
        return found

    async def _wait_for_cut(self, partitions: Iterable[Partition]) -> None:
        """Wait until *partitions* are confirmed up to their current ends. A deleted one does not matter."""
        ends = {partition: self._bucket.request(partition) for partition in partitions}
        failures = await self._bucket.wait(ends, BUCKET_WAIT_S)
        for partition, error in failures.items():
            if not partition.deleted:
                raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"{partition}: {error}")


def _is_in_cuts(partition: Partition) -> bool:
    """A cut has the batches of archived partitions, and the group offsets of the internal `__consumer_offsets`."""
    return partition.internal or partition.tiered


def _require_archived(participants: Iterable[Partition]) -> None:
    for partition in participants:
        if not _is_in_cuts(partition):
            reason = f"{partition} is not archived, but another participant has tierd.acks.durability=bucket"
            log.warning("refusing to commit a transaction: %s; set remote.storage.enable=true", reason)
            raise TransactionError(ErrorCode.POLICY_VIOLATION, reason)


# --- Writes transaction markers (commit or abort) to user topics and to `__consumer_offsets`.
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
    """Appends commit and abort markers to partitions. Event loop thread only."""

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
        """Append *marker* to each partition, wait for any required flush, and return the error codes.

        The coordinator repeats the call after a crash, and for the codes that are not in `FINAL_MARKER_CODES`.
        """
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

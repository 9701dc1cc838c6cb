"""Reads `__consumer_offsets`, and turns its batches into the ranges of the commit history."""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from crc32c import crc32c

from tierd.base.clock import Instant
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import NO_ID
from tierd.config.source_cluster import is_archived_by_name
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.topic_settings import DAY_MS
from tierd.kafka_client.source_cluster import (
    FetchPosition,
    OffsetKind,
    RequestFailed,
    SourceCluster,
    SourcePartition,
    TopicMetadata,
)
from tierd.protocol.codes import ErrorCode
from tierd.reader.listing.commit_history import PartitionHistory
from tierd.reader.segments.transactions import TransactionOutcome, read_marker
from tierd.remote.format.commit_history import (
    HANGING_AFTER_MS,
    LOG_START,
    CommitBatch,
    CommitRange,
    CommittedOffset,
    Entry,
    Position,
    TransactionMarker,
    count_rows,
)
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader, check_crc
from tierd.storage.format.records import iter_records

if TYPE_CHECKING:
    from tierd.protocol.offset_records import CommitKey

# --- The interface through which each mode reads `__consumer_offsets`.
PARTITION_READ_BYTES: Final = 1 << 20
READ_BYTES: Final = 4 << 20


class OffsetsTopicDenied(TierdError):
    """The message names the missing permission."""


class LogEnd(NamedTuple):
    high_watermark: int
    leader_epoch: int | None


@dataclass(frozen=True, slots=True)
class OffsetsTopicState:
    partition_count: int = 0
    assigned: Collection[int] = ()
    """The partitions that this instance should follow."""
    ends: Mapping[int, LogEnd] = field(default_factory=dict)
    """Of those whose leader has responded."""


class OffsetsTopicSource(Protocol):
    """Calls run on the event loop and do not overlap. They raise TierdError or OSError."""

    async def describe(self) -> OffsetsTopicState: ...

    async def read(self, offsets: Mapping[int, int]) -> Mapping[int, memoryview]:
        """Return whole batches by partition, from the first one that ends after its offset.

        The partitions are read in the given order until `READ_BYTES` is reached, so any of them may be absent.
        """

    async def confirm_leaders(self) -> Collection[int]:
        """Return the partitions whose leader has not been replaced since before the last `describe`.

        A broker that is cut off from its cluster keeps reporting its last high watermark, so another one must agree.
        """

    def close(self) -> None: ...


# --- Applies Kafka's rules to the entries of one partition of `__consumer_offsets`. Pure.
# A transactional batch takes effect with its producer's next marker, if that is a commit. Of the offsets in effect for
# a group and partition, the one whose batch is last in the log wins, wherever its marker is.
OffsetKey = tuple[str, str, int]
"""The group, topic and partition."""

_KEEP_TOMBSTONES_MS = 2 * DAY_MS


class Commit(NamedTuple):
    batch: CommitBatch
    marker: TransactionMarker | None
    """None for a batch without a transaction, or of an open one."""

    @property
    def is_transactional(self) -> bool:
        return self.batch.producer_id is not None

    @property
    def is_open(self) -> bool:
        return self.is_transactional and self.marker is None

    @property
    def is_aborted(self) -> bool:
        return self.marker is not None and not self.marker.is_commit


def iter_newest_first(entries: Sequence[Entry]) -> Iterator[Commit]:
    next_markers: dict[int | None, TransactionMarker] = {}
    for entry in reversed(entries):
        if isinstance(entry, TransactionMarker):
            next_markers[entry.producer_id] = entry
        else:
            yield Commit(entry, next_markers.get(entry.producer_id))


def compact(entries: Sequence[Entry]) -> list[Entry]:
    """Keep only the offsets that are in effect, with their markers, and those that may still take effect."""
    kept: dict[int, Entry] = {}
    decided: set[OffsetKey] = set()
    for commit in iter_newest_first(entries):
        if commit.is_aborted:
            continue
        batch, marker = commit
        latest = {item[:3]: item for item in batch.offsets if item[:3] not in decided}
        if not commit.is_open:
            decided.update(latest)
        keeps_tombstones = entries[-1].time_ms - batch.time_ms < _KEEP_TOMBSTONES_MS
        if offsets := tuple(item for item in latest.values() if item.offset is not None or keeps_tombstones):
            kept[batch.base_offset] = batch._replace(offsets=offsets)
            if marker is not None:
                kept[marker.base_offset] = marker
    return [kept[offset] for offset in sorted(kept)]


# --- Turns the batches of one partition of `__consumer_offsets` into the ranges of the commit history. No I/O.
# The history continues while the offsets are contiguous. A hole means that Kafka has compacted records before they were
# read, perhaps with their tombstones and markers. The log is then read again from its start, and the history continues
# with a checkpoint. That must wait for a high watermark that was requested after the last hole was read, because only
# then has every removed record been superseded.
@dataclass(frozen=True, slots=True)
class CommitFilter:
    """Selects the offsets of the archived topics."""

    include: tuple[str, ...]
    exclude: tuple[str, ...]
    keeps_epochs: bool
    """False for a mirror, which stamps its own leader epochs on the batches."""


class FollowedPartition:
    """Use it from one thread at a time."""

    def __init__(self, number: int, selection: CommitFilter, archived: PartitionHistory) -> None:
        self.number = number
        self.selection = selection
        self._where = f"{OFFSETS_TOPIC}-{number}"
        self._patterns = json.dumps([selection.include, selection.exclude]).encode()
        self._verified_end: LogEnd | None = None
        """The last end whose leader is known to have the batch before `position`."""
        self._reset(archived)

    def _reset(self, history: PartitionHistory) -> None:
        self.position = history.stop
        self.is_loading = False
        """Whether compaction may have removed offsets whose successors have not been read yet."""
        self.has_checkpoint = False
        self.unwritten_rows = 0
        self._written: Position | None = history.stop
        """Where `_unwritten` starts, or None if the bucket has no history up to there."""
        self._reached: tuple[LogEnd, Instant] | None = None
        """The last end that the reads have reached, and when it was requested."""
        self._compacted = compact(history.entries)
        self._unwritten: list[Entry] = []
        self._plain_offsets: dict[OffsetKey, CommittedOffset] = {}

    # --- reading -----------------------------------------------------------------------------------------------------
    def find_read_offset(self, end: LogEnd) -> int | None:
        """Return where to read next, or None at *end*. After an election, the last batch is read again."""
        if end.high_watermark < self.position.offset:
            return None
        if not self._is_verified(end):
            return self.position.offset - 1
        return self.position.offset if self.position.offset < end.high_watermark else None

    def has_reached(self, end: LogEnd) -> bool:
        return self.position.offset == end.high_watermark and self._is_verified(end) and not self.is_loading

    def record_reached(self, end: LogEnd, requested_at: Instant) -> None:
        self._reached = end, requested_at

    def find_complete_at(self, current: LogEnd) -> Instant | None:
        """Return the last time before which it has all entries, even if it is behind the *current* end again.

        Only the current leader can be confirmed, so the end of an earlier one proves nothing.
        """
        if self._reached is None:
            return None
        end, requested_at = self._reached
        return requested_at if end.leader_epoch == current.leader_epoch else None

    def _is_verified(self, end: LogEnd) -> bool:
        has_same_leader = self._verified_end is not None and self._verified_end.leader_epoch == end.leader_epoch
        return has_same_leader or self.position == LOG_START

    def apply(self, records: memoryview, end: LogEnd) -> None:
        """Add the batches that were read at `find_read_offset`, after *end* was requested. Raises CorruptFile."""
        if end.high_watermark < self.position.offset:
            return self._start_over(is_loading=False)
        has_hole = False
        for at, header in iter_batches(records, self._where):
            if not self._is_verified(end):
                if self._position_after(header) != self.position:
                    return self._start_over(is_loading=False)
                self._verified_end = end
                continue
            is_of_later_leader = end.leader_epoch is not None and header.leader_epoch > end.leader_epoch
            if header.next_offset > end.high_watermark or is_of_later_leader:
                break
            has_hole |= header.count != header.next_offset - self.position.offset
            if has_hole and not self.is_loading:
                return self._start_over(is_loading=True)
            self._append(header, records[at : at + header.size_bytes])
            self._verified_end = end
        if self.is_loading:
            self._compact()
            self.is_loading = has_hole or self.position.offset < end.high_watermark
        return None

    def _start_over(self, *, is_loading: bool) -> None:
        self._reset(PartitionHistory((), 0, LOG_START))
        if is_loading:
            self.is_loading, self._written = True, None

    def _position_after(self, header: BatchHeader) -> Position:
        return Position(header.next_offset, crc32c(self._patterns, header.crc))

    def _append(self, header: BatchHeader, batch: memoryview) -> None:
        if not check_crc(batch, 0, len(batch)):
            raise CorruptFile(self._where, 0, f"the CRC of the batch at offset {header.base_offset} is wrong")
        entry = self._decode_marker(header, batch) if header.control else self._decode_commits(header, batch)
        if entry is not None:
            self._unwritten.append(entry)
            self.unwritten_rows += count_rows([entry])
        self.position = self._position_after(header)

    def _decode_marker(self, header: BatchHeader, batch: memoryview) -> TransactionMarker | None:
        if (outcome := read_marker(header, batch).outcome) is TransactionOutcome.UNKNOWN:
            return None
        producer = header.producer_id, header.producer_epoch
        return TransactionMarker(
            header.base_offset, header.max_timestamp_ms, *producer, outcome is TransactionOutcome.COMMITTED
        )

    def _decode_commits(self, header: BatchHeader, batch: memoryview) -> CommitBatch | None:
        """Omit the offsets that an idle consumer commits again and again."""
        changed = []
        for item in list(self._decode_offsets(header, batch)):
            previous = self._plain_offsets.pop(item[:3], None)
            if header.transactional or item != previous:
                changed.append(item)
            if not header.transactional and item.offset is not None:
                self._plain_offsets[item[:3]] = item
        if not changed:
            return None
        producer = header.producer_id if header.transactional else None, header.producer_epoch
        return CommitBatch(header.base_offset, header.max_timestamp_ms, *producer, tuple(changed))

    def _decode_offsets(self, header: BatchHeader, batch: memoryview) -> Iterator[CommittedOffset]:
        from tierd.protocol.offset_records import decode_commit

        for record in iter_records(batch, header, self._where):
            if not record.key or (key := _select_key(record.key, self.selection)) is None:
                continue
            value = None if record.value is None else decode_commit(record.value, self._where)
            if value is None or value.offset < 0:
                yield CommittedOffset(*key, None)
            else:
                epoch = value.leader_epoch if self.selection.keeps_epochs else None
                yield CommittedOffset(*key, value.offset, epoch, value.metadata)

    # --- writing -----------------------------------------------------------------------------------------------------
    @property
    def stored_position(self) -> Position | None:
        """A position in the bucket's history after which nothing relevant has been read, if there is one."""
        return None if self._unwritten else self._written

    @property
    def awaits_checkpoint(self) -> bool:
        """Whether no range can connect its entries with the bucket's history."""
        return self._written is None and not self.is_loading

    def list_ranges(self, *, with_checkpoint: bool) -> Iterator[CommitRange]:
        """Yield what the bucket lacks. Call `record_written` once it is stored."""
        if self._written not in (None, self.position):
            yield CommitRange(self.number, self._written, self.position, tuple(self._unwritten))
        if with_checkpoint and self.position != LOG_START:
            yield CommitRange(self.number, None, self.position, compact([*self._compacted, *self._unwritten]))

    def record_written(self, *, with_checkpoint: bool) -> None:
        self._written = self.position
        self.has_checkpoint |= with_checkpoint
        self._compact()

    def _compact(self) -> None:
        if self._unwritten:
            self._compacted = compact([*self._compacted, *self._unwritten])
        self._unwritten, self.unwritten_rows = [], 0

    def find_hanging_groups(self, now_ms: int) -> set[str]:
        """Return the groups whose latest written offsets belong to a transaction that should have ended."""
        pending = (commit.batch for commit in iter_newest_first(self._compacted) if commit.is_open)
        return {item.group for batch in pending if now_ms - batch.time_ms > HANGING_AFTER_MS for item in batch.offsets}


@lru_cache(maxsize=16_384)
def _select_key(raw: bytes, selection: CommitFilter) -> CommitKey | None:
    from tierd.protocol.offset_records import CommitKey, decode_key

    key = decode_key(raw, OFFSETS_TOPIC)
    if isinstance(key, CommitKey) and is_archived_by_name(key.topic, selection.include, selection.exclude):
        return key
    return None


# --- Reads `__consumer_offsets` as a client, for mirror mode. Its connections are separate from those of the records.
_ABSENT = TopicMetadata(NO_ID, {})


class FetchedOffsetsTopic:
    """Implements `OffsetsTopicSource`. A broker that fails affects only the partitions that it leads."""

    def __init__(self, properties: Mapping[str, str], get_cluster_id: Callable[[], str | None]) -> None:
        self._properties = properties
        self._client: SourceCluster | None = None
        self._get_cluster_id = get_cluster_id
        self._topic = _ABSENT

    @property
    def _cluster(self) -> SourceCluster:
        assert self._client is not None, "describe() creates it"
        return self._client

    def change_properties(self, properties: Mapping[str, str]) -> None:
        self._properties = properties
        if self._client is not None:
            self._client.change_properties(properties)

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    async def describe(self) -> OffsetsTopicState:
        if self._client is None:
            properties = self._properties
            self._client = await asyncio.to_thread(_create_client, properties)
            if self._properties is not properties:
                self._client.change_properties(self._properties)
        metadata = await self._cluster.fetch_metadata([OFFSETS_TOPIC])
        if metadata.cluster_id != self._get_cluster_id():
            raise RequestFailed(f"another cluster responded: {metadata.cluster_id}")
        self._topic = metadata.topics.get(OFFSETS_TOPIC, _ABSENT)
        _check_permission(self._topic.error)
        partitions = self._topic.partitions
        queries = (self._list_offsets(OffsetKind.HIGH_WATERMARK, *led) for led in self._by_leader(partitions).items())
        ends = {
            number: LogEnd(offset, partitions[number].leader_epoch)
            for offsets in await asyncio.gather(*queries)
            for number, offset in offsets.items()
        }
        return OffsetsTopicState(len(partitions), partitions.keys(), ends)

    async def read(self, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        found: dict[int, memoryview] = {}
        for leader, numbers in self._by_leader(offsets).items():
            with suppress(RequestFailed):
                found |= await self._fetch(leader, {number: offsets[number] for number in numbers})
        return found

    async def confirm_leaders(self) -> set[int]:
        views: dict[int, TopicMetadata] = {}
        confirmed = set()
        for number, partition in self._topic.partitions.items():
            follower = min(set(partition.in_sync) - {partition.leader}, default=None)
            if follower is not None and follower not in views:
                views[follower] = await self._fetch_view(follower)
            seen = partition if follower is None else views[follower].partitions.get(number)
            if seen is not None and (seen.leader, seen.leader_epoch) == (partition.leader, partition.leader_epoch):
                confirmed.add(number)
        if len(confirmed) < len(self._topic.partitions):
            self._cluster.switch_metadata_server()
        return confirmed

    async def _fetch_view(self, broker_id: int) -> TopicMetadata:
        try:
            metadata = await self._cluster.fetch_topics(broker_id, [OFFSETS_TOPIC])
        except RequestFailed:
            return _ABSENT
        return metadata.topics.get(OFFSETS_TOPIC, _ABSENT)

    async def _fetch(self, leader: int, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        positions = {
            self._name(n): (FetchPosition(offset, self._topic.partitions[n].leader_epoch), PARTITION_READ_BYTES)
            for n, offset in offsets.items()
        }
        result = await self._cluster.probe(leader, positions, 0, READ_BYTES)
        found, out_of_range = {}, []
        for part, fetched in result.partitions.items():
            _check_permission(fetched.error)
            if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
                out_of_range.append(part.partition)
            elif not fetched.error:
                found[part.partition] = fetched.records
        starts = await self._list_offsets(OffsetKind.LOG_START, leader, out_of_range) if out_of_range else {}
        if later := {number: start for number, start in starts.items() if start > offsets[number]}:
            found |= await self._fetch(leader, later)
        return found

    async def _list_offsets(self, kind: OffsetKind, leader: int, numbers: Iterable[int]) -> dict[int, int]:
        epochs = {self._name(number): self._topic.partitions[number].leader_epoch for number in numbers}
        try:
            results = await self._cluster.list_offsets(leader, kind, epochs)
        except RequestFailed:
            self._cluster.avoid_metadata_servers([leader])
            return {}
        return {part.partition: at.offset for part, at in results.items() if at.offset is not None and not at.error}

    def _by_leader(self, numbers: Iterable[int]) -> dict[int, list[int]]:
        led = defaultdict(list)
        for number in numbers:
            if (leader := self._topic.partitions[number].leader) is not None:
                led[leader].append(number)
        return led

    def _name(self, number: int) -> SourcePartition:
        return SourcePartition(OFFSETS_TOPIC, self._topic.topic_id, number)


def _create_client(properties: Mapping[str, str]) -> SourceCluster:
    from tierd.kafka_client.batch_client import BatchClient  # loads kio, which the tierer starts without

    return BatchClient(properties)


def _check_permission(error: int) -> None:
    if error == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
        raise OffsetsTopicDenied(f"the Kafka user in mirror.client lacks the Read permission on {OFFSETS_TOPIC}")

"""Turns the batches of one partition of `__consumer_offsets` into the ranges of the commit history. No I/O.

The history continues while the offsets are contiguous. A hole means that Kafka has compacted records before they were
read, perhaps with their tombstones and markers. The log is then read again from its start, and the history continues
with a checkpoint. That must wait for a high watermark that was requested after the last hole was read, because only
then has every removed record been superseded.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from crc32c import crc32c

from tierd.archive.listing.commit_history import PartitionHistory
from tierd.archive.segments.transaction_history import TransactionOutcome, read_marker
from tierd.base.errors import CorruptFile
from tierd.base.instant import Instant
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.watch import is_archived_by_name
from tierd.remote.metadata.commit_coverage import HANGING_AFTER_MS
from tierd.remote.metadata.commit_files import (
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
from tierd.tiering.commit_history.entries import OffsetKey, compact, iter_newest_first
from tierd.tiering.commit_history.source import LogEnd
from tierd.wire.offset_records import CommitKey, decode_commit, decode_key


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
    key = decode_key(raw, OFFSETS_TOPIC)
    if isinstance(key, CommitKey) and is_archived_by_name(key.topic, selection.include, selection.exclude):
        return key
    return None

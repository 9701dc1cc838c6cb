"""The local log of one partition: its offsets, append, read, roll and removal of old segments.

Invariant: log_start <= local_start <= last_stable <= high_watermark <= log_end. `local_start` is above `log_start` when
older segments exist only in the bucket. The high watermark lags if the topic exposes only records that are durable, or
confirmed to be in the bucket.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import ClassVar

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import OffsetOutOfRange, ReadOnly, StorageFailed, TransactionRefused
from tierd.storage.format.batch import ControlType, assign_offset_and_epoch, encode_control_batch
from tierd.storage.format.batch_header import CONTROL, TRANSACTIONAL, BatchHeader, parse_header
from tierd.storage.format.batch_walk import IndexedRun
from tierd.storage.format.metadata_files import EpochEntry
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.log.batch_validation import RecordValidator, check_batch, validate_records
from tierd.storage.log.empty_batches import without_empty_batches
from tierd.storage.log.flush import LogDurability
from tierd.storage.log.log_compaction import LogCompaction
from tierd.storage.log.remote_seed import SeedFiles, reset_log
from tierd.storage.log.roll import AppendResult, apply_timestamp_type, must_roll, new_segment, write_batch
from tierd.storage.log.time_lookup import OffsetAndTimestamp, Search, TimeLookup
from tierd.storage.recovery.lazy_validation import validate_closed_segment
from tierd.storage.recovery.log_loader import LoadedLog
from tierd.storage.retention import active_has_expired
from tierd.storage.segment.log_reader import LogReader, SegmentsChanged
from tierd.storage.segment.segment import Segment, remove_files
from tierd.storage.state.fetched_outcomes import FetchedOutcomes, end_mirroring
from tierd.storage.state.offset_gaps import Gap, GapTracker
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.state.quarantine import LogContext
from tierd.storage.state.segment_inventory import add_to_inventory, write_inventory
from tierd.storage.view import (
    EMPTY_SLICE,
    AbortedTxn,
    AcceptedGap,
    ComparedSegment,
    LogSlice,
    PartitionView,
    SegmentView,
    TimestampOffset,
)

log = logging.getLogger(__name__)

_NO_EPOCH = -1
_CHECKED_AFTER_ERROR = 64
"""A failed read has the files of this many segments checked."""


class Log:
    """The local log of one partition: its segments, offsets, producer state and leader epochs.

    Use it only on the event loop; the jobs that it returns for other threads do not touch its state. Assigning
    `settings` takes effect immediately. Its parts `durability`, `integrity` and `compaction` flush, check and
    compact its files.
    """

    _has_own_files: ClassVar[bool] = True
    """False for a view of the bucket or of a broker's files, to which no flush setting applies."""

    # CPython shares the keys of at most 30 attributes. Without slots, each log would have a dictionary of 1.5 KB.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_begun",
        "_context",
        "_epoch_cache",
        "_gaps",
        "_is_inventory_stale",
        "_outcomes",
        "_producers",
        "_reader",
        "_segments",
        "_settings",
        "_snapshots",
        "_stable",
        "_time_lookup",
        "_txn_inventory",
        "_wait_for_flush",
        "_where",
        "commits",
        "compaction",
        "confirmed_end",
        "directory",
        "durability",
        "durable_end",
        "failed",
        "forgetful",
        "high_watermark",
        "integrity",
        "last_stable",
        "leader_epoch",
        "loaded_end",
        "local_start",
        "log_end",
        "log_start",
        "name",
        "read_only",
        "start_known",
        "topic_id",
        "uncut_start",
        "waits_for_bucket",
    )  # fmt: skip

    def __init__(
        self, context: LogContext, name: TopicPartition, topic_id: Uuid, directory: Path, settings: TopicSettings,
        loaded: LoadedLog,
    ) -> None:  # fmt: skip
        from tierd.storage.log.log_integrity import LogIntegrity

        self._context = context
        self.name = name
        self.topic_id = topic_id
        self.directory = directory
        self._apply_settings(settings)
        self._segments = loaded.segments
        self._producers = loaded.producers
        self._epoch_cache = loaded.lineage
        self._reader = LogReader(self._segments, context.indexes, self._validate_segment)
        self._time_lookup = TimeLookup(self._segments, context.indexes, self._reader)
        self.durability = LogDurability(self, self._segments, loaded.recovery_point)
        gap_file = context.set_aside.gap_file(name, topic_id, directory)
        self._gaps = GapTracker(gap_file, loaded.log_start, loaded.log_end)
        self.integrity = LogIntegrity(self, self._segments, self._gaps, loaded.cuts)
        self._outcomes: FetchedOutcomes | None = None
        self.forgetful = loaded.forgetful
        """Whether the producer state or leader epochs below `local_start` are missing; see `restore_from_seed`."""
        latest = self._epoch_cache.latest
        self.leader_epoch = _NO_EPOCH if latest is None else latest
        self._load_offsets(loaded)
        self._where = str(name)
        self._snapshots = loaded.snapshots
        self._txn_inventory = loaded.listed
        self.compaction = LogCompaction(self)
        self.failed: str | None = None
        """Why appends are rejected after a write or flush with an unknown outcome."""
        self.read_only: str | None = None
        """Why the log is read-only, or None if it is writable."""
        self._begun = False
        self._is_inventory_stale = loaded.is_inventory_stale
        self.integrity.validate_now(loaded.suspects)

    def _load_offsets(self, loaded: LoadedLog) -> None:
        self.confirmed_end = 0
        """A successor is known to find the offsets below this in the bucket. It advances only on request."""
        self.uncut_start: int | None = None
        """Records from this offset on may have a COMMIT marker that no cut of the write-ahead log has passed."""
        self.durable_end = loaded.recovery_point
        """The offset below which all batches are flushed or in the commit journal."""
        self.log_start = loaded.log_start
        self.start_known = loaded.start_known
        """False if the checkpoint entry was lost and the bucket has not been consulted yet. Meanwhile the offset is
        left out of the checkpoint, because the next startup would trust it."""
        self.log_end = loaded.log_end
        self.loaded_end = loaded.log_end
        """The log end offset before the first append of this run."""
        self.local_start = max(self._segments.first.base, self.log_start)
        self.high_watermark = max(self.recovery_point, self.local_start)
        self._update_last_stable()
        is_flushed = self.recovery_point >= self.log_end  # otherwise a marker may not be durable, and a flush is due
        self.last_stable = self._stable if is_flushed else self.local_start
        if is_flushed:
            self.durability.reset_durable_end()
        self._update_visible_offsets()

    def __repr__(self) -> str:
        return f"Log({self.directory}, [{self.log_start}, {self.log_end}), local from {self.local_start})"

    @property
    def gaps(self) -> tuple[Gap, ...]:
        """The offset ranges that were lost between intact segments. Reads skip them."""
        return self._gaps.within(self.log_start, self.log_end)

    @property
    def settings(self) -> TopicSettings:
        return self._settings

    @settings.setter
    def settings(self, settings: TopicSettings) -> None:
        self._apply_settings(settings)
        self._update_visible_offsets()
        if not self.waits_for_bucket and self.durable_end >= self.log_end:  # no commit would expose the records
            self.high_watermark, self.last_stable = self.log_end, self._stable

    def _apply_settings(self, settings: TopicSettings) -> None:
        self._settings = settings
        self._wait_for_flush = settings.visible_when_durable and self._has_own_files
        self.commits = self._wait_for_flush or settings.flush_messages is not None
        """Whether a producer may have to wait for a commit after an append."""
        self.waits_for_bucket = settings.waits_for_bucket

    @property
    def health(self) -> DirectoryHealth | None:
        """That of its data directory, or None for a log that is only read."""
        return self._context.health

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """Return the offset at which a remote read from *offset*, which is below `local_start`, must stop."""
        return min(self.local_start, self.last_stable) if committed else self.local_start

    @property
    def may_lag(self) -> bool:
        """Whether another broker may have records of this partition beyond `log_end`."""
        return False

    @property
    def recovery_point(self) -> int:
        """The offset below which all batches are flushed in their segments."""
        return self.durability.point

    @property
    def commit_due(self) -> bool:
        """Whether the topic's settings require a commit after an append."""
        if self._wait_for_flush:
            return True
        messages = self._settings.flush_messages
        return messages is not None and self.log_end - self.durable_end >= messages

    @property
    def decided_end(self) -> int:
        """The last stable offset once all appends are durable."""
        return self._stable

    @property
    def uploadable_end(self) -> int:
        """The last stable offset for uploads. It cannot wait for the bucket, which gets a backlog in segments."""
        return self._stable if self.waits_for_bucket else self.last_stable

    @property
    def has_transactions(self) -> bool:
        """Whether a known producer has an open transaction or has ended one."""
        return self.first_open is not None or any(
            one.coordinator_epoch is not None for one in self._producers.producers
        )

    @property
    def may_have_lower_watermark(self) -> bool:
        """Whether consumers may have seen a higher high watermark before the restart."""
        return self.waits_for_bucket and self.high_watermark < min(self.loaded_end, self.log_end)

    def _update_last_stable(self) -> None:
        oldest = self._producers.first_open
        self._stable = self.log_end if oldest is None else min(max(oldest[0], self.log_start), self.log_end)

    def _update_visible_offsets(self) -> None:
        """Advance the high watermark and last stable offset, unless they advance only with a commit or a cut."""
        if not self._wait_for_flush:
            self.high_watermark = self.log_end
            self.last_stable = self._stable
        else:
            self.high_watermark = max(self.high_watermark, self.local_start)
            self.last_stable = max(self.last_stable, self.local_start)

    @property
    def epochs(self) -> tuple[EpochEntry, ...]:
        return self._epoch_cache.entries

    def epoch_at(self, offset: int) -> int | None:
        return self._epoch_cache.epoch_at(offset)

    def epoch_end(self, epoch: int) -> tuple[int, int] | None:
        """Return the largest leader epoch <= *epoch* and its end offset, or None if there is none."""
        return self._epoch_cache.end_of(epoch, self.log_end)

    @property
    def largest_producer_id(self) -> int | None:
        """The largest producer id in the log. Newly allocated ids must be larger."""
        return self._producers.largest_id

    @property
    def first_open(self) -> tuple[int, int] | None:
        """(first offset, producer id) of the oldest open transaction, or None."""
        return self._producers.first_open

    @property
    def pinned_by(self) -> str | None:
        """A description of the open transaction that holds back the last stable offset."""
        oldest = self.first_open
        return None if oldest is None else f"producer {oldest[1]} has had a transaction open since offset {oldest[0]}"

    def in_transaction(self, producer_id: int, epoch: int) -> bool:
        """Return whether the producer has an open transaction here in exactly this epoch."""
        return self._producers.in_transaction(producer_id, epoch)

    def knows_producer(self, producer_id: int) -> bool:
        return self._producers.knows(producer_id)

    @property
    def producers(self) -> list[ProducerEntry]:
        return self._producers.entries()

    def load_producers_before(self, offset: int) -> tuple[int, ProducerStateManager]:
        """Return the base offset of a segment at or before *offset*, and the producer state there. Raises OSError."""
        for at in range(self._segments.find(offset), -1, -1):
            base = self._segments[at].base
            if (producers := self._snapshots.at(base, seen_ms=0)) is not None:
                return base, producers
        return self._segments.first.base, ProducerStateManager()

    def allow_sequence_gaps(self, lost_from: int) -> None:
        """Accept that batches may have been lost at offset *lost_from*. Call it after `begin`."""
        self._producers.allow_sequence_gaps(lost_from)

    @property
    def allows_sequence_gaps(self) -> bool:
        """Whether a producer has yet to append its first batch after a possible loss."""
        return self._producers.allows_sequence_gaps

    @property
    def start_must_be_kept(self) -> bool:
        """Whether the log start offset must be checkpointed: it is inside a segment, or the topic is uploaded."""
        if not self.start_known:
            return False
        return self._settings.remote_storage_enable or self.log_start > self._segments.first.base

    @property
    def size_bytes(self) -> int:
        """The total size of the local segments, without indexes and preallocated space."""
        return sum(segment.size_bytes for segment in self._segments)

    @property
    def segment_count(self) -> int:
        return len(self._segments)

    def closed(self) -> tuple[SegmentView, ...]:
        """Return the closed segments, oldest first. Raises OSError."""
        views = []
        for segment, next_base in self._segments.ranges():
            if segment.view is None:
                segment.view = _segment_view(segment, next_base)
            views.append(segment.view)
        return tuple(views)

    def view(self) -> PartitionView:
        """Return the complete partition state that the tierer needs for planning. Raises OSError."""
        active = self._segments.active
        return PartitionView(
            name=self.name,
            id=PartitionId(self.topic_id, self.name.partition),
            directory=self.directory,
            settings=self.settings,
            log_start=self.log_start,
            local_start=self.local_start,
            log_end=self.log_end,
            last_stable=self.uploadable_end,
            confirmed_stable=self.last_stable if self.waits_for_bucket else None,
            uncut_start=self.uncut_start,
            is_start_known=self.start_known,
            recovery_point=self.recovery_point,
            leader_epoch=self.leader_epoch,
            closed=self.closed(),
            active_base=active.base,
            active_bytes=active.size_bytes,
            active_append_ms=active.first_append_ms,
            pinned_by=self.pinned_by,
            cleaned_to=self.compaction.cleaned_to,
            erased_keys_to=self.compaction.erased_keys_to,
            cleaning=self.compaction.running,
            lost=tuple(lost for gap in self.gaps for lost in uncovered(self.found_gaps, *gap)),
            undecided=self.undecided_ranges,
            accepted=self.accepted_gaps,
            txn_index_crcs=self._txn_inventory.list_crcs(self._segments),
            reserved_end=self.reserved_end,
            unresolved=tuple(gap for gap in self.found_gaps if gap[1] > self.log_start),
        )

    # -- reading --

    def read(self, offset: int, max_bytes: int, *, committed: bool) -> LogSlice:
        """Return complete batches, starting with the one that contains or follows *offset*.

        The first batch is returned even if it exceeds *max_bytes*. The slice is empty if nothing is readable yet, and
        must be released after sending. Raises OffsetOutOfRange, RepairInProgress, CorruptFile, OSError.
        """
        end = self.log_end
        if not self.local_start <= offset <= end:
            raise OffsetOutOfRange(offset, self.local_start, end)
        stop = self.last_stable if committed else self.high_watermark
        while offset >= self.local_start and not self._is_in_unresolved_gap(offset):
            first, last = self._gaps.pass_by(offset, stop) if self._gaps else (offset, stop)
            try:
                found = self._reader.read(first, max_bytes, last, end, committed=committed)
            except SegmentsChanged:  # happens at most once per segment
                continue
            except FileNotFoundError, CorruptFile:
                at = self._segments.find(first)
                suspects = self._segments.closed[at : at + _CHECKED_AFTER_ERROR]
                if self.integrity.check_files(suspects):
                    continue
                for segment in suspects:  # An open descriptor would keep the damage after the file is replaced.
                    segment.handle.drop()
                raise
            if found.length and offset < self.compaction.erased_keys_to:
                return without_empty_batches(found)
            if found.length or last == stop:
                return found
            offset = last  # compaction has removed everything up to the next gap
        return EMPTY_SLICE  # the next read of this offset goes to the bucket

    def _is_in_unresolved_gap(self, offset: int) -> bool:
        """Return whether *offset* is in a local gap that has not been compared with the bucket yet."""
        if not self._gaps or self.integrity.on_loss is None:
            return False
        return any(start <= offset < stop for start, stop in self._gaps.found)

    @property
    def found_gaps(self) -> tuple[Gap, ...]:
        """The local gaps that have not been compared with the bucket yet."""
        return self._gaps.found

    @property
    def accepted_gaps(self) -> tuple[AcceptedGap, ...]:
        """The losses that were accepted before the log was archived. Later acceptances are only in the bucket."""
        return self._gaps.accepted

    @property
    def undecided_ranges(self) -> tuple[Gap, ...]:
        """See `RecordedGaps.undecided`."""
        return self._gaps.undecided

    def accept_gaps(self, gaps: Iterable[AcceptedGap]) -> None:
        """Durably add to `accepted_gaps`. Raises DiskFull, OSError."""
        self._gaps.accept(gaps)

    @property
    def reserved_end(self) -> int:
        """The offset below which offsets are known to have been assigned, even if the log has lost their records."""
        return self._gaps.reserved_end

    def _validate_segment(self, at: int) -> bool:
        """Validate the closed segment with index *at* before its first use; see `validate_closed_segment`."""
        return validate_closed_segment(
            self._context, self.name, self._segments, self._gaps, at, self.integrity.on_repaired
        )

    def batches(self, start: int | None = None, stop: int | None = None) -> Iterator[tuple[BatchHeader, bytes]]:
        """Yield the local batches in offsets [start, stop), oldest first. Raises CorruptFile, OSError."""
        begin = max(self.local_start, start or 0)
        return self._reader.batches(begin, self.log_end if stop is None else min(stop, self.log_end))

    def aborted(self, start: int, stop: int) -> tuple[AbortedTxn, ...]:
        """Return the aborted transactions that overlap offsets [start, stop), according to the local indexes."""
        return self._reader.aborted(start, stop)

    def by_time(self, timestamp_ms: int, *, committed: bool = False) -> Search[TimestampOffset | None]:
        """Search for the first visible local record whose timestamp is at least *timestamp_ms*."""
        stop = self.last_stable if committed else self.high_watermark
        return self._with_leader_epoch(self._time_lookup.first_at(timestamp_ms, self.local_start, stop))

    def largest_timestamp(self, *, committed: bool = False) -> Search[TimestampOffset | None]:
        """Search for the earliest visible local record that has the largest timestamp."""
        stop = self.last_stable if committed else self.high_watermark
        return self._with_leader_epoch(self._time_lookup.largest(self.local_start, stop))

    def _with_leader_epoch(self, search: Search[OffsetAndTimestamp | None]) -> Search[TimestampOffset | None]:
        record = yield from search
        if record is None:
            return None
        return TimestampOffset(record[0], record[1], self._epoch_cache.epoch_at(record[0]))

    # -- startup --

    def begin(
        self,
        epoch: int,
        first_append: int,
        seed: SeedFiles | None = None,
        *,
        over: bool = False,
        assigned_end: int = 0,
        compared: Sequence[ComparedSegment] = (),
    ) -> None:
        """Durably enter leader epoch *epoch*. This is required before the first append.

        *first_append* is the remote end offset. If the local log ends below it, or has diverged from the bucket
        (*over*), it restarts empty there with the state in *seed*. Its batches are quarantined, unless *compared* shows
        that the bucket has them. Offsets that were assigned but are neither local nor remote become a gap, including
        those below *assigned_end*. Raises EpochRefused, DiskFull, OSError.
        """
        first_append = max(first_append, self.log_start)
        if over or is_internal(self.name.topic):  # no client keeps positions in an internal topic
            self._gaps.cancel_reserved()
        if over or first_append > self.log_end:
            reset_log(self, first_append, seed, over=over, compared=compared)
        if assigned_end > self.log_end and not is_internal(self.name.topic):
            self._gaps.reserve(assigned_end)
        if self._is_inventory_stale:
            write_inventory(self._context.disk, self.directory, self._segments.ranges())
            self._is_inventory_stale = False
        if self._gaps.reserved_end > self.log_end:
            self._skip_lost_offsets()
        self._delete_segments_below(self.log_start)  # segments whose deletion a power failure undid
        self._epoch_cache.enter(epoch, self.log_end)
        self.leader_epoch = epoch
        self._begun = True

    def _skip_lost_offsets(self) -> None:
        """Start a segment after the lost offsets. Consumers may have seen them, so they are never assigned again."""
        end = self._gaps.reserved_end
        # Recovery has removed the empty segments in this range, and keeps any that it finds in a recorded gap. If a
        # power failure brought them back, their snapshots would add the lost batches to the producer state.
        self._context.disk.fsync_dir(self.directory)
        self._gaps.lose_reserved(self.log_end)
        log.error("offsets are lost", extra={"partition": self._where, "start": self.log_end, "stop": end})
        self._continue_at(end)

    def _continue_at(self, offset: int) -> None:
        """Start a segment at *offset*, which is above the log end offset."""
        active = self._segments.active
        if not active.size_bytes:  # It stands for the skipped offsets, so retention must count their age from now.
            active.append_ms = self._context.clock.now_ms()
        self._roll_to(offset)
        self.log_end = offset
        self._update_last_stable()
        self._update_visible_offsets()

    # -- appending --

    def append(
        self,
        records: memoryview,
        *,
        now_ms: int,
        internal: bool = False,
        in_transaction: bool = False,
        looking: RecordValidator = validate_records,
    ) -> AppendResult:
        """Append the single batch in *records*, assigning its offset and leader epoch in place.

        *internal* marks a batch from tierd itself, whose sequence numbers are ignored. *in_transaction* means that the
        coordinator has added this partition to the producer's transaction. *looking* validates a client's records.
        Raises AppendRefused, DiskFull, StorageFailed and the errors of *looking*; the batch is then not in the log.
        """
        settings = self._settings
        header = check_batch(records, settings, now_ms, internal=internal, where=self._where, looking=looking)
        if internal:
            self._producers.check_epoch(header)
        elif header.attributes & TRANSACTIONAL and not (in_transaction and header.producer_id >= 0):
            raise TransactionRefused(f"producer {header.producer_id} has no transaction that includes this partition")
        elif header.producer_id >= 0:
            duplicate = self._producers.check(header)
            if duplicate is not None:
                return AppendResult(duplicate.first_offset, duplicate.last_offset + 1, duplicate.timestamp_ms, True)
        self._check_appendable(header.size_bytes, internal=internal)
        batch = records if records.nbytes == header.size_bytes else records[: header.size_bytes]
        log_append_time_ms = apply_timestamp_type(batch, header, settings, now_ms)
        base = self.log_end
        if must_roll(self._segments.active, header, base, settings):
            self._roll_for_append(base)
        active = self._segments.active
        assign_offset_and_epoch(batch, 0, base, self.leader_epoch)
        header.base_offset = base
        self._write(active, batch)
        active.note(header, now_ms, settings.index_interval_bytes)
        self.log_end = header.next_offset
        if header.producer_id >= 0:
            self._update_producer_state(header, batch, active, now_ms)
        elif self._producers.first_open is None:
            self._stable = self.log_end
        if not self._wait_for_flush:
            self.high_watermark = self.log_end
            self.last_stable = self._stable
        return AppendResult(base, self.log_end, log_append_time_ms)

    def _append_fetched(self, batches: memoryview, headers: Sequence[BatchHeader]) -> None:
        """Append validated batches that fit the active segment, at their own offsets; see `MirrorAppender`."""
        active, now_ms, position = self._segments.active, self._context.clock.now_ms(), 0
        for header in headers:
            assign_offset_and_epoch(batches, position, header.base_offset, self.leader_epoch)
            position += header.size_bytes
        self._write(active, batches)
        active.note_all(headers, now_ms, self._settings.index_interval_bytes)
        if any(header.attributes & TRANSACTIONAL for header in headers):
            position = 0
            for header in headers:
                if header.attributes & CONTROL:
                    self._update_producer_state(header, batches[position:][: header.size_bytes], active, now_ms)
                elif header.producer_id >= 0:
                    self._producers.update(header, now_ms)
                position += header.size_bytes
        else:  # Earlier batches matter only for duplicate detection, and startup reads them from the log.
            for header in {header.producer_id: header for header in headers if header.producer_id >= 0}.values():
                self._producers.update(header, now_ms)
        self.log_end = headers[-1].next_offset
        self._update_last_stable()
        self._update_visible_offsets()

    def _append_plain_run(self, batches: memoryview, run: IndexedRun) -> None:
        """Like `_append_fetched`, for batches that were prepared for the end of the active segment."""
        active, now_ms = self._segments.active, self._context.clock.now_ms()
        self._write(active, batches)
        active.note_run(run, now_ms)
        for position in run.producer_batches:
            self._producers.update(parse_header(batches, position), now_ms)
        self.log_end = run.next_offset
        self._update_last_stable()
        self._update_visible_offsets()

    def end_transaction(
        self,
        producer_id: int,
        epoch: int,
        coordinator_epoch: int,
        *,
        commit: bool,
        now_ms: int,
        raised: bool = False,
        decided: bool = False,
    ) -> bool:
        """Append a commit or abort marker. Return False if the log already has it.

        *raised* means that ending the transaction bumped the producer epoch, which fences the old one. *decided* means
        that the caller is the only coordinator, so a higher coordinator epoch left by an admin tool is adopted. Raises
        ProducerFenced, CoordinatorFenced, DiskFull, StorageFailed.
        """
        if decided:
            coordinator_epoch = max(coordinator_epoch, self._producers.coordinator_epoch(producer_id))
        if not self._producers.check_marker(producer_id, epoch, coordinator_epoch, raised=raised):
            return False
        marker = encode_control_batch(
            0,
            ControlType.COMMIT if commit else ControlType.ABORT,
            producer_id=producer_id,
            producer_epoch=epoch,
            timestamp_ms=now_ms,
            coordinator_epoch=coordinator_epoch,
        )
        self.append(memoryview(bytearray(marker)), now_ms=now_ms, internal=True)
        return True

    def _check_appendable(self, size_bytes: int, *, internal: bool) -> None:
        if not self.integrity.is_active_checked:
            self.integrity.is_active_checked = self._begun
            self.integrity.check_active_file()
        if self.failed is not None:
            raise StorageFailed(f"{self.failed}; restart to recover from the disk")
        if self.read_only is not None:
            raise ReadOnly(self.read_only)
        if not self._begun:
            reason = "the leader epoch is not initialized; check that the bucket is reachable"
            raise StorageFailed(f"cannot append to {self.directory}: {reason}")
        self._context.reserve.take(size_bytes, internal=internal)

    def _write(self, active: Segment, batch: memoryview) -> None:
        try:
            write_batch(active, batch)
        except StorageFailed as error:
            self.failed = str(error)
            raise
        except (DiskFull, OSError) as error:
            self._note_refusal(error, batch.nbytes)
            raise

    def _roll_for_append(self, base: int) -> None:
        try:
            self._roll_to(base)
        except (DiskFull, OSError) as error:
            self._note_refusal(error, 0)
            raise

    def _note_refusal(self, error: DiskFull | OSError, size_bytes: int) -> None:
        self.integrity.check_active_file()
        if self.failed is None:
            self._context.reserve.note_failure(error, size_bytes)

    def _update_producer_state(self, header: BatchHeader, batch: memoryview, active: Segment, now_ms: int) -> None:
        entry = aborted_entry(apply_batch(self._producers, header, batch, now_ms))
        if entry is not None:
            active.note_aborted(entry)
        self._update_last_stable()

    def roll(self) -> bool:
        """Start a new segment, or return False if the active one is empty or the log has failed. Readers keep their
        descriptors. After DiskFull or OSError the old segment is still active."""
        self.integrity.check_active_file()
        if not self._segments.active.size_bytes or self.failed is not None:
            return False
        self._roll_to(self.log_end)
        return True

    def _roll_to(self, base: int) -> None:
        """Start a new segment at *base*. Its files and the producer snapshot are written first, so that the old segment
        stays intact and active after DiskFull or OSError."""
        self.integrity.check_active_file()
        if self.failed is not None:
            raise StorageFailed(f"{self.failed}; restart to recover from the disk")
        active, disk, indexes = self._segments.active, self._context.disk, self._context.indexes
        segment = new_segment(active, base, self._context.fds, disk, self._settings)
        try:
            self._snapshots.write(base, self._producers)
            active.seal(disk)
        except DiskFull, OSError:
            remove_files(segment, disk)
            raise
        aborted = active.aborted
        active.close()
        if active.loaded is not None:
            indexes.keep(active, active.loaded)
        if aborted is not None and active.has_txn_index:
            indexes.keep_aborted(active, aborted)
        self._segments.append(segment)
        add_to_inventory(disk, active.directory, active, base)

    def maybe_roll(self, now_ms: int) -> bool:
        """Roll if the first append to the active segment was more than `segment.ms` ago."""
        first_ms, segment_ms = self._segments.active.first_append_ms, self._settings.roll_ms
        if first_ms is None or segment_ms is None or now_ms - first_ms <= segment_ms:
            return False
        return self.roll()

    @property
    def active_first_append_ms(self) -> int | None:
        """The wall clock time of the first append to the active segment; None while it is empty."""
        return self._segments.active.first_append_ms

    def active_view(self) -> SegmentView | None:
        """Return a view of the active segment, or None while it is empty. Raises OSError."""
        active = self._segments.active
        return _segment_view(active, self.log_end) if active.size_bytes else None

    def roll_if_expired(self, now_ms: int, copied_to: int | None, *, tiered: bool) -> bool:
        """Roll if time retention has expired the active segment. Raises DiskFull, OSError."""
        segment = None if self.read_only is not None or not self._begun else self.active_view()
        if segment is None:
            return False
        return active_has_expired(self.view(), segment, copied_to, tiered=tiered, now_ms=now_ms) and self.roll()

    def expire_producers(self, now_ms: int, after_ms: int) -> int:
        """Remove producers without an open transaction that were idle for *after_ms*, and return their number."""
        return self._producers.expire(now_ms, after_ms)

    # -- confirmation by the bucket --

    def confirm(self, end: int, stable: int | None) -> None:
        """Record that the bucket has all offsets below *end*. *stable* is the `decided_end` there, if it is known."""
        self.confirmed_end = max(self.confirmed_end, end)
        if self.waits_for_bucket:
            self._expose(end, stable)

    def restore_watermark(self, checkpointed: int) -> None:
        """Hide the records that may not have reached the bucket before the restart. Call it right after loading."""
        if self.waits_for_bucket:
            self.high_watermark = self.last_stable = self.local_start
            end = min(checkpointed, self.durable_end)
            self._expose(end, self._stable if end >= self.log_end else None)

    def _expose(self, end: int, stable: int | None) -> None:
        self.high_watermark = max(self.high_watermark, min(end, self.log_end))
        if stable is not None:
            self.last_stable = max(self.last_stable, min(stable, self.high_watermark))
        elif not self.has_transactions:
            self.last_stable = self.high_watermark

    # -- removing segments --

    def move_log_start(self, offset: int) -> int:
        """Durably advance the log start offset to *offset*, then delete the segments below it. Return it."""
        offset = min(offset, self.log_end)
        if offset > self.log_start:
            self.durability.flush_snapshot_for(offset)
            self._context.persist_start(self.name, offset)  # after DiskFull nothing has changed
            self.start_moved(offset)()
        return self.log_start

    def _checkpoint_log_start(self) -> None:
        if self.start_known:
            self._context.persist_start(self.name, self.log_start)

    def start_moved(self, offset: int) -> Callable[[], None]:
        """Apply a new log start offset that is already checkpointed, and delete the closed segments below it. Return a
        function that saves the truncated leader epochs in any thread. Both raise DiskFull, OSError."""
        self.log_start = offset
        self.start_known = True
        self._delete_segments_below(offset)
        self._update_last_stable()
        self._update_visible_offsets()
        return self._epoch_cache.saving() if self._epoch_cache.cut_start(offset) else lambda: None

    def evict(self, local_start: int) -> int:
        """Delete the closed segments that end at or below *local_start*, and return the new local start offset. The log
        start offset is checkpointed first. Unflushed segments and those of open transactions are kept."""
        self._checkpoint_log_start()
        self._delete_segments_below(min(local_start, self.recovery_point, self.last_stable))
        return self.local_start

    def _delete_segments_below(self, offset: int) -> None:
        removed = self._segments.below(offset)
        if removed:
            self.durability.flush_snapshot_for(offset)  # usually a thread has already done this
            write_inventory(self._context.disk, self.directory, islice(self._segments.ranges(), len(removed), None))
            self._segments.drop(len(removed))
            for segment in removed:
                self._context.indexes.forget(segment)
                self._snapshots.forget(segment.base)
            self._context.trash.throw(removed, self._settings.file_delete_delay_ms)
        self.local_start = max(self._segments.first.base, self.log_start)

    # -- moving to another data directory --

    def active_log(self) -> tuple[str, int]:
        """Return the file name of the active segment and the number of valid bytes in it."""
        active = self._segments.active
        return active.handle.path.name, active.size_bytes

    def settle_files(self) -> None:
        """Write the buffered index entries, so that the files can be copied. Raises DiskFull, OSError."""
        self._segments.active.write_indexes(self._context.disk, trim=False)

    def rehome(self, context: LogContext, directory: Path) -> None:
        """Switch to the durable copy of the files in *directory*. Outstanding slices keep the old files open."""
        for segment in self._segments:
            self._context.indexes.forget(segment)
            segment.rehome(directory, context.fds, context.disk)
        self._snapshots.rehome(directory, context.disk)
        self._epoch_cache.rehome(directory, context.disk)
        self._gaps.rehome(directory, context.disk)
        self._context, self.directory = context, directory
        self._reader = LogReader(self._segments, context.indexes, self._validate_segment)
        self._time_lookup = TimeLookup(self._segments, context.indexes, self._reader)
        self.durability.rehome()
        if not self.waits_for_bucket:
            self.high_watermark, self.last_stable = self.log_end, self._stable

    def _load_outcomes(self) -> FetchedOutcomes:
        """Return the stored outcomes of a mirrored log. Any other log becomes one. Raises DiskFull, OSError."""
        if self._outcomes is None:
            still_open = self._producers._open.items()
            self._outcomes = FetchedOutcomes(self.directory, self._context.disk, self.log_end, still_open)
        return self._outcomes

    def mark_mirrored(self) -> None:
        """Durably make this a mirrored log, which fetches a lost end again, and records a gap if its source no longer
        has those offsets. Raises DiskFull, OSError."""
        self._load_outcomes().add(self.directory, self._context.disk, {})
        self._gaps.cancel_reserved()

    def end_mirroring(self) -> None:
        """Turn a mirrored log into an ordinary one. Its transactions must be durably ended. Raises OSError."""
        self._outcomes = None
        end_mirroring(self.directory, self._context.disk)

    def forget(self) -> None:
        """Remove the log's transaction index inventory, because the partition is being deleted."""
        self._txn_inventory.forget()

    def close(self) -> None:
        """Close the files. Outstanding slices keep their descriptors."""
        for segment in self._segments:
            segment.gone = True
            self._context.indexes.forget(segment)
            segment.handle.drop()


def _segment_view(segment: Segment, next_base: int) -> SegmentView:
    largest = segment.largest_timestamp()
    return SegmentView(
        base=segment.base,
        next_base=next_base,
        size_bytes=segment.size_bytes,
        largest_timestamp_ms=None if largest is None else largest[0],
        append_ms=segment.append_ms,
        first_append_ms=segment.first_append_ms,
    )

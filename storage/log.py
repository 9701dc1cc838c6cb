"""One partition's local log: appends and rolls, what becomes durable, what leaves.

Offsets ascend: log_start <= local_start <= last_stable <= high_watermark <= log_end. The local part begins later than
the log when older segments are in the bucket only; the high watermark lags where readers see only what is on the disk.
"""

import logging
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.spans import uncovered
from tierd.config.resolve import is_internal
from tierd.config.topic import TopicSettings
from tierd.storage.appending import Appended, stamp, write_whole
from tierd.storage.batch import BatchHeader, ControlType, encode_control_batch, patch
from tierd.storage.compaction.of_log import Compaction
from tierd.storage.context import LogContext
from tierd.storage.epochs import EpochEntry
from tierd.storage.errors import OffsetOutOfRange, ReadOnly, StorageFailed, TransactionRefused
from tierd.storage.flush import Durability, FlushJob, flush_due
from tierd.storage.gaps import Gap, Gaps
from tierd.storage.header import TRANSACTIONAL
from tierd.storage.healing import SeedFiles, memory_of, recall, restart_empty, set_aside
from tierd.storage.loader import LoadedLog
from tierd.storage.log_read import LogReader, SegmentsChanged
from tierd.storage.look import Looking, look_at
from tierd.storage.recovery import Cut
from tierd.storage.replay import aborted_entry, take_in
from tierd.storage.retention import active_has_expired
from tierd.storage.roll import must_roll, roll_segments
from tierd.storage.segment import Segment
from tierd.storage.segments import Segments
from tierd.storage.settling import settle
from tierd.storage.snapshot import ProducerEntry
from tierd.storage.timelookup import Found, Search, TimeLookup
from tierd.storage.validate import check_batch
from tierd.storage.view import EMPTY_SLICE, AbortedTxn, LogSlice, PartitionView, SegmentView, TimestampOffset

log = logging.getLogger(__name__)

_NO_EPOCH = -1


class Log:
    """See the module; `log.Log` is what changes it. `settings` may be assigned at any time and hold from then on."""

    def __init__(
        self, context: LogContext, name: TopicPartition, topic_id: Uuid, directory: Path, settings: TopicSettings,
        loaded: LoadedLog,
    ) -> None:  # fmt: skip
        self._context = context
        self.name = name
        self.topic_id = topic_id
        self.directory = directory
        self._settings = settings
        self._gated = settings.visible_when_durable
        self.commits = self._gated or settings.flush_messages is not None
        """Whether an append may have to wait for the disk."""
        self._segments = loaded.segments
        self._producers = loaded.producers
        self._lineage = loaded.lineage
        self._reader = LogReader(self._segments, context.indexes, self._settle)
        self._times = TimeLookup(self._segments, context.indexes, self._reader)
        # A flush of the active segment may have come so far, and the segment closed after it: of that one only batches
        # are known to be on the disk. Below the first segment when those that lay there went before they were flushed.
        before = max(loaded.recovery_point - 1, 0)
        sealed = min(self._segments[self._segments.find(before)].base, before)
        now_ms = context.clock.monotonic_ms()
        self._durable = Durability(loaded.recovery_point, sealed, now_ms, directory.parent)
        self._gaps = Gaps(context.set_aside.gap_file(name, topic_id), loaded.log_start, loaded.log_end)
        self.cuts: list[Cut] = loaded.cuts
        """What recovery took out of it at this start."""
        self.on_loss: Callable[[], None] | None = None
        """Told when offsets are found lost after the start, to judge them (`judge_gaps`)."""
        self.forgetful = loaded.forgetful
        """Producers and epochs of batches that have left the disk are not known; `recall` tells of them."""
        latest = self._lineage.latest
        self.leader_epoch = _NO_EPOCH if latest is None else latest
        self.log_start = loaded.log_start
        self.start_known = loaded.start_known
        """False: a checkpoint that listed it was lost, and nobody has asked the bucket yet. None lists it meanwhile: a
        later start would believe that."""
        self.log_end = loaded.log_end
        self.local_start = max(self._segments.first.base, self.log_start)
        self.high_watermark = max(self.recovery_point, self.local_start)
        """Readers see what lies below."""
        self.last_stable = self.local_start
        self._find_last_stable()
        self._show()
        self._where = str(name)
        self._snapshots = loaded.snapshots
        self._listed = loaded.listed
        self.compaction = Compaction(self, self._segments, self._snapshots, context, lambda: self._producers)
        self.failed: str | None = None
        """Why the log takes no more appends, after a write or flush whose outcome is unknown."""
        self.read_only: str | None = None
        """Why it is there for reading alone; None: it is not."""
        self._begun = False

    def __repr__(self) -> str:
        return f"Log({self.directory}, [{self.log_start}, {self.log_end}), local from {self.local_start})"

    @property
    def gaps(self) -> tuple[Gap, ...]:
        """Offsets [start, stop) that a start has found lost between good segments: readers go on behind them."""
        return self._gaps.within(self.log_start, self.log_end)

    @property
    def settings(self) -> TopicSettings:
        return self._settings

    @settings.setter
    def settings(self, settings: TopicSettings) -> None:
        self._settings = settings
        self._gated = settings.visible_when_durable
        self.commits = self._gated or settings.flush_messages is not None
        self._show()

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """A reader at *offset*, below local start, is sent to the bucket up to here."""
        return min(self.local_start, self.last_stable) if committed else self.local_start

    @property
    def may_lag(self) -> bool:
        """Whether the partition may go on behind `log_end`, elsewhere."""
        return False

    @property
    def recovery_point(self) -> int:
        """All below it is on the disk."""
        return self._durable.point

    @property
    def sealed(self) -> int:
        """Closed segments below it are on the disk with all their files."""
        return self._durable.sealed

    @property
    def commit_due(self) -> bool:
        """Whether what has been appended must be flushed now, as far as anybody waits for it. Ask only if `commits`."""
        messages = self._settings.flush_messages
        return self._gated or (messages is not None and self.log_end - self._durable.point >= messages)

    def _find_last_stable(self) -> None:
        oldest = self._producers.first_open
        self._stable = self.log_end if oldest is None else min(max(oldest[0], self.log_start), self.log_end)

    def _show(self) -> None:
        """Let readers see all that there is, unless they have to wait for the disk (`flushed`)."""
        if not self._gated:
            self.high_watermark = self.log_end
            self.last_stable = self._stable
        else:
            self.high_watermark = max(self.high_watermark, self.local_start)
            self.last_stable = max(self.last_stable, self.local_start)

    @property
    def epochs(self) -> tuple[EpochEntry, ...]:
        return self._lineage.entries

    def epoch_at(self, offset: int) -> int | None:
        """The leader epoch that holds *offset*."""
        return self._lineage.epoch_at(offset)

    def epoch_end(self, epoch: int) -> tuple[int, int] | None:
        """(largest epoch <= *epoch* in the log, offset where it ends); None when all are larger."""
        return self._lineage.end_of(epoch, self.log_end)

    @property
    def largest_producer_id(self) -> int | None:
        """The largest producer id that the log knows of; ids given out must be above it."""
        return self._producers.largest_id

    @property
    def first_open(self) -> tuple[int, int] | None:
        """(first offset, producer id) of the oldest open transaction, or None."""
        return self._producers.first_open

    @property
    def pinned_by(self) -> str | None:
        """In words, whose transaction holds back the last stable offset."""
        oldest = self.first_open
        return None if oldest is None else f"producer {oldest[1]} has had a transaction open since offset {oldest[0]}"

    def in_transaction(self, producer_id: int, epoch: int) -> bool:
        """Whether exactly this producer has a transaction open here."""
        return self._producers.in_transaction(producer_id, epoch)

    def knows_producer(self, producer_id: int) -> bool:
        return self._producers.knows(producer_id)

    @property
    def producers(self) -> list[ProducerEntry]:
        """What the log remembers of each producer."""
        return self._producers.entries()

    @property
    def start_must_be_kept(self) -> bool:
        """Whether the checkpoint must list log start: in a tiered partition, or where no segment begins there."""
        if not self.start_known:
            return False
        return self._settings.remote_storage_enable or self.log_start > self._segments.first.base

    @property
    def size_bytes(self) -> int:
        """Bytes of batches on the local disk."""
        return sum(segment.size_bytes for segment in self._segments)

    def closed(self) -> tuple[SegmentView, ...]:
        """The closed segments, oldest first."""
        return closed_views(self._segments)

    def view(self) -> PartitionView:
        """The whole state, as the tierer plans with it. Raises OSError."""
        return partition_view(self, self._segments, self.pinned_by)

    # -- reading --

    def read(self, offset: int, max_bytes: int, *, committed: bool) -> LogSlice:
        """Whole batches from the first whose last offset is at or above *offset*; release the slice once sent.

        The first batch comes even above *max_bytes*. Empty at the end of what may be read. Raises OffsetOutOfRange
        outside [local_start, log_end], Repairing, CorruptFile, OSError.
        """
        end = self.log_end
        if not self.local_start <= offset <= end:
            raise OffsetOutOfRange(offset, self.local_start, end)
        stop = self.last_stable if committed else self.high_watermark
        while offset >= self.local_start and not self._is_judged_on(offset):
            first, last = self._gaps.pass_by(offset, stop) if self._gaps else (offset, stop)
            try:
                found = self._reader.read(first, max_bytes, last, end, committed=committed)
            except SegmentsChanged:  # each segment is settled once
                continue
            if found.length or last == stop:
                return found
            offset = last  # compaction has removed everything up to the next gap
        return EMPTY_SLICE  # the bucket has it, the next read goes there

    def _is_judged_on(self, offset: int) -> bool:
        """Whether it is still to be found out if the bucket has *offset*, which the disk has lost."""
        if not self._gaps or self.on_loss is None:
            return False
        return any(start <= offset < stop for start, stop in self._gaps.found)

    @property
    def found_gaps(self) -> tuple[Gap, ...]:
        """Offsets that the disk has lost, of which nobody has said yet whether the bucket has them."""
        return self._gaps.found

    @property
    def reserved_end(self) -> int:
        """See `PartitionView.reserved_end`."""
        return self._gaps.reserved_end

    def _settle(self, at: int) -> bool:
        """Look at closed segment number *at* before its first use; whether all is as it was. Raises Repairing,
        CorruptFile, DiskFull, OSError."""
        return settle(self._context, self.name, self._segments, self._gaps, at, self._settled)

    def settled(self, base: int) -> bool:
        """Whether the closed segment at *base* is as its files say; it is put right else. Raises as `_settle`."""
        return self._reader.is_settled(self._segments.find(base))

    def _settled(self, cut: Cut | None, lost: Gap | None) -> None:
        if cut is not None:
            self.cuts.append(cut)
        if lost is not None and self.on_loss is not None:
            self.on_loss()

    @property
    def repairing(self) -> bool:
        """Whether a thread puts files of it right."""
        return self._context.repairs.busy(self.directory)

    @property
    def repairs(self) -> int:
        """How many repairs have ended, in all of its data directory."""
        return self._context.repairs.ended

    def batches(self, start: int | None = None, stop: int | None = None) -> Iterator[tuple[BatchHeader, bytes]]:
        """Every local batch that lies in [start, stop), whole, oldest first. Raises CorruptFile, OSError."""
        begin = max(self.local_start, start or 0)
        return self._reader.batches(begin, self.log_end if stop is None else min(stop, self.log_end))

    def aborted(self, start: int, stop: int) -> tuple[AbortedTxn, ...]:
        """Aborted transactions that begin below *stop* and end at or above *start*, as far as local indexes know."""
        return self._reader.aborted(start, stop)

    def by_time(self, timestamp_ms: int, *, committed: bool = False) -> Search[TimestampOffset | None]:
        """The first local record with a timestamp of at least *timestamp_ms*; None when there is none to be seen."""
        stop = self.last_stable if committed else self.high_watermark
        return self._found(self._times.first_at(timestamp_ms, self.local_start, stop))

    def largest_timestamp(self, *, committed: bool = False) -> Search[TimestampOffset | None]:
        """The earliest local record that has the largest timestamp; None when there is none to be seen."""
        stop = self.last_stable if committed else self.high_watermark
        return self._found(self._times.largest(self.local_start, stop))

    def _found(self, search: Search[Found | None]) -> Search[TimestampOffset | None]:
        record = yield from search
        if record is None:
            return None
        return TimestampOffset(record[0], record[1], self._lineage.epoch_at(record[0]))

    # -- beginning a run --

    def recall(self, seed: SeedFiles, at: int) -> None:
        """Let *seed*, which tells of all batches below *at*, stand for what the files have forgotten. Before `begin`;
        in any thread, while nothing else uses the log. Raises CorruptFile, DiskFull, OSError."""
        self._producers = recall(self._context, self.name, self._segments, self._snapshots, self._lineage, seed, at)
        self._find_last_stable()
        self._show()
        self.forgetful = False

    def judge_gaps(self, start: int, stop: int, asked: Collection[Gap] | None = None) -> tuple[Gap, ...]:
        """Leave lost offsets within [start, stop), what the bucket has, to the bucket: local start moves behind them.

        Gives these. What is left is lost for good; all of it only as far as it was *asked* for (None: all that is
        found). Before `begin`, and at once when more are found (`on_loss`): later the bucket may have what was left of
        a segment that was cut. Raises DiskFull, OSError.
        """
        asked = self._gaps.found if asked is None else asked
        within = self._gaps.found_within(start, stop) if start <= self.local_start else ()
        healed = tuple(gap for gap in within if gap in asked)
        if healed and healed[-1][1] > self.local_start:
            self._keep_start()
            self._drop_below(healed[-1][1])
        self._gaps.judge(asked, healed)
        return healed

    def begin(self, epoch: int, first_append: int, seed: SeedFiles | None = None, *, over: bool = False) -> None:
        """Enter the leader epoch of this run; needed before the first append, durable when it returns.

        *first_append* is where the bucket's copy ends: when the disk has fallen behind, the log restarts empty there,
        with *seed* as its memory; the old local segments are set aside. With *over* also when the disk has more: what
        it has is another history. Offsets that were assigned and that neither tier has become a gap. Raises
        EpochRefused, DiskFull, OSError.
        """
        first_append = max(first_append, self.log_start)
        if over or is_internal(self.name.topic):  # no client keeps positions in an internal topic
            self._gaps.cancel_reserved()
        if over or first_append > self.log_end:
            self._restart_at(first_append, seed, over=over)
        if self._gaps.reserved_end > self.log_end:
            self._skip_lost_offsets()
        self._drop_below(self.log_start)  # what a cut has brought back
        self._lineage.enter(epoch, self.log_end)
        self.leader_epoch = epoch
        self._begun = True

    def _skip_lost_offsets(self) -> None:
        """Start a segment after the lost offsets. Consumers may have seen them, so they are never assigned again."""
        end = self._gaps.reserved_end
        self._gaps.lose_reserved(self.log_end)
        log.error("offsets are lost", extra={"partition": self._where, "start": self.log_end, "stop": end})
        self._roll_to(end)
        self.log_end = end
        self._find_last_stable()
        self._show()

    def _restart_at(self, offset: int, seed: SeedFiles | None, *, over: bool) -> None:
        beyond = offset == self.log_start > self.log_end  # Kafka deletes all segments then
        log.log(
            logging.WARNING if self.log_end else logging.INFO,  # at 0 there was nothing to begin anew
            "log start lies beyond the log end: the log begins anew there"
            if beyond and not over and seed is None
            else "the log begins anew behind the bucket's",
            extra={"partition": self._where, "end": self.log_end, "to": offset},
        )
        self._keep_start()
        if over:  # until nothing is left the epochs of this history stay: a start after a crash must find it out again
            set_aside(self._context, self.name, self._segments, self._snapshots, newest_first=True)
            self.high_watermark = self.last_stable = self.log_start
        if seed is not None:
            self._producers = memory_of(seed, self._lineage, self._context.clock.now_ms())
        restart_empty(
            self._context, self.name, self._segments, self._snapshots, self._producers, offset, self._settings
        )
        self.log_end = self.local_start = offset
        self._durable.restart(offset)
        self._find_last_stable()
        self._show()

    # -- appending --

    def append(
        self,
        records: memoryview,
        *,
        now_ms: int,
        internal: bool = False,
        in_transaction: bool = False,
        looking: Looking = look_at,
    ) -> Appended:
        """Write the one batch in *records* (patched in place) at the log end; visible to readers at once, or once it is
        on the disk where the settings say so.

        *internal* batches come from tierd itself: their sequences mean nothing. *in_transaction*: the batch may belong
        to a transaction, for its coordinator knows that it writes here. *looking* looks at the records where that is
        needed. Raises the AppendRefused family, DiskFull, StorageFailed, and what *looking* raises; after any of them
        nothing of the batch is in the log.
        """
        settings = self._settings
        header = check_batch(records, settings, now_ms, internal=internal, where=self._where, looking=looking)
        if internal:
            self._producers.check_epoch(header)
        elif header.attributes & TRANSACTIONAL and not (in_transaction and header.producer_id >= 0):
            raise TransactionRefused(f"producer {header.producer_id} has no transaction that includes this partition")
        elif header.producer_id >= 0:
            known = self._producers.check(header)
            if known is not None:
                return Appended(known.first_offset, known.last_offset + 1, known.timestamp_ms, True)
        self._ready(header.size_bytes, internal=internal)
        batch = records if records.nbytes == header.size_bytes else records[: header.size_bytes]
        log_append_time_ms = stamp(batch, header, settings, now_ms)
        base = self.log_end
        if must_roll(self._segments.active, header, base, settings):
            self.roll()
        active = self._segments.active
        patch(batch, 0, base, self.leader_epoch)
        header.base_offset = base
        self._write(active, batch)
        active.note(header, now_ms, settings.index_interval_bytes)
        self.log_end = header.next_offset
        if header.producer_id >= 0:
            self._learn(header, batch, active, now_ms)
        elif self._producers.first_open is None:
            self._stable = self.log_end
        if not self._gated:
            self.high_watermark = self.log_end
            self.last_stable = self._stable
        return Appended(base, self.log_end, log_append_time_ms)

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
        """Append the marker that ends the producer's transaction; False when it is there already.

        *raised*: the end has raised the epoch, so batches of the old one are refused from now on. *decided*: the only
        coordinator there is says so; where a later epoch is known, from a tool's marker, that one is taken. Raises
        ProducerFenced, CoordinatorFenced, DiskFull and StorageFailed.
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

    def _ready(self, size_bytes: int, *, internal: bool) -> None:
        if self.failed is not None:
            raise StorageFailed(f"{self.failed}; restart to recover from the disk")
        if self.read_only is not None:
            raise ReadOnly(self.read_only)
        if not self._begun:
            raise StorageFailed(
                f"{self.directory}: no leader epoch has begun; if the bucket does not answer, that is why"
            )
        self._context.reserve.take(size_bytes, internal=internal)

    def _write(self, active: Segment, batch: memoryview) -> None:
        try:
            write_whole(active, batch)
        except StorageFailed as error:
            self.failed = str(error)
            raise

    def _learn(self, header: BatchHeader, batch: memoryview, active: Segment, now_ms: int) -> None:
        entry = aborted_entry(take_in(self._producers, header, batch, now_ms))
        if entry is not None:
            active.note_aborted(entry)
        self._find_last_stable()

    def roll(self) -> bool:
        """Close the active segment and open the next; False when it is empty. Readers keep their descriptors.

        Raises DiskFull, OSError: then the old one is still active.
        """
        if not self._segments.active.size_bytes:
            return False
        self._roll_to(self.log_end)
        return True

    def _roll_to(self, base: int) -> None:
        context = self._context
        roll_segments(
            self._segments, base, context.fds, context.disk, context.indexes, self._snapshots,
            self._producers, self._settings,
        )  # fmt: skip

    def maybe_roll(self, now_ms: int) -> bool:
        """Housekeeping: roll a segment that has been written to for `segment.ms`."""
        first_ms, segment_ms = self._segments.active.first_append_ms, self._settings.roll_ms
        if first_ms is None or segment_ms is None or now_ms - first_ms <= segment_ms:
            return False
        return self.roll()

    def roll_if_expired(self, now_ms: int, copied_to: int | None, *, tiered: bool) -> bool:
        """Housekeeping: roll the active segment if time retention is due for it. Raises DiskFull, OSError."""
        active = self._segments.active
        if not active.size_bytes or self.read_only is not None or not self._begun:
            return False
        largest = active.largest_timestamp()
        segment = SegmentView(
            base=active.base,
            next_base=self.log_end,
            size_bytes=active.size_bytes,
            largest_timestamp_ms=None if largest is None else largest[0],
            append_ms=active.append_ms,
        )
        return active_has_expired(self.view(), segment, copied_to, tiered=tiered, now_ms=now_ms) and self.roll()

    def expire_producers(self, now_ms: int, after_ms: int) -> int:
        """Housekeeping: forget producers silent for *after_ms* without an open transaction; how many."""
        return self._producers.expire(now_ms, after_ms)

    # -- durability --

    def unflushed(self, *, active: bool = False) -> FlushJob | None:
        """What to fsync so that every closed segment (with *active* everything) is durable; None when it is already."""
        if self.failed is not None:
            return None
        job = self._durable.job(self._segments, self._context.disk, active_to=self.log_end if active else None)
        if job is not None and job.upto == self.log_end:
            job.stable = self._stable
        if job is not None and job.sealed > self._durable.sealed:
            job.also = self._listed.update(self._segments.closed)
        return job

    def flush_due(self, now_monotonic_ms: int) -> bool:
        """Whether the settings ask for `unflushed(active=True)`."""
        behind = self.log_end - self.recovery_point
        return flush_due(self._settings, behind, now_monotonic_ms - self._durable.flushed_ms)

    def flushed(self, job: FlushJob) -> None:
        """*job* has run: move the recovery point, or take no more appends when it failed.

        One that was put off changes nothing.
        """
        if job.directory != self.directory:
            return  # the log has moved meanwhile, and all of it was durable then
        if job.put_off:
            return
        if job.failed:
            self.failed = "an fsync failed, what is on the disk is unknown"
            return
        self._durable.done(job, self._context.clock.monotonic_ms())
        if self._gated:
            self.high_watermark = max(self.high_watermark, min(job.upto, self.log_end))
            if job.stable is not None:
                self.last_stable = max(self.last_stable, min(job.stable, self.high_watermark))

    # -- what leaves --

    def move_log_start(self, offset: int) -> int:
        """Move log start up to *offset*, durable before any file goes, and drop the segments below; log start now."""
        offset = min(offset, self.log_end)
        if offset > self.log_start:
            self._remember_below(offset)
            self._context.persist_start(self.name, offset)  # may find the disk full: then nothing has moved
            self.start_moved(offset)()
        return self.log_start

    def _keep_start(self) -> None:
        if self.start_known:
            self._context.persist_start(self.name, self.log_start)

    def memory_below(self, offset: int) -> Callable[[], None] | None:
        """What must be done before the segments below *offset* go, in any thread: the snapshot that remembers their
        producers becomes durable, where no flush has seen to that. It raises DiskFull, OSError."""
        return self._durable.memory_below(self._segments, self._context.disk, offset)

    def _remember_below(self, offset: int) -> None:
        remember = self.memory_below(offset)
        if remember is not None:
            remember()

    def start_moved(self, offset: int) -> Callable[[], None]:
        """Log start is *offset*, not below the old one and durable already: drop the closed segments below.

        What it gives writes the epochs that are left, in any thread. Both raise DiskFull, OSError.
        """
        self.log_start = offset
        self.start_known = True
        self._drop_below(offset)
        self._find_last_stable()
        self._show()
        return self._lineage.saving() if self._lineage.cut_start(offset) else _nothing

    def evict(self, local_start: int) -> int:
        """Drop closed segments that end at or below *local_start*; the local start now.

        Log start stays and is durable first. Nothing that is not flushed or that an open transaction holds is dropped.
        """
        self._keep_start()
        self._drop_below(min(local_start, self.recovery_point, self.last_stable))
        return self.local_start

    def _drop_below(self, offset: int) -> None:
        gone = self._segments.below(offset)
        if gone:
            self._remember_below(offset)  # usually done before, in a thread
            self._segments.drop(len(gone))
            for segment in gone:
                self._context.indexes.forget(segment)
                self._snapshots.forget(segment.base)
            self._context.trash.throw(gone, self._settings.file_delete_delay_ms)
        self.local_start = max(self._segments.first.base, self.log_start)

    def prepare_close(self) -> FlushJob | None:
        """Trim the active segment and write the snapshot at the log end; then run the job and call `flushed`."""
        active = self._segments.active
        if self.failed is not None or active.builder is None:
            return None
        active.seal(self._context.disk)
        if self.log_end > self._segments.first.base and self.log_end not in self._snapshots:
            self._snapshots.write(self.log_end, self._producers)
        job = self._durable.job(self._segments, self._context.disk, active_to=self.log_end, closing=True)
        also = self._listed.update(self._segments, anew=True)
        if job is not None:
            job.also = also
        elif also is not None:
            also()
        return job

    # -- another data directory --

    def active_log(self) -> tuple[str, int]:
        """Name of the `.log` that grows, and how many of its bytes count."""
        active = self._segments.active
        return active.handle.path.name, active.size_bytes

    def settle_files(self) -> None:
        """Write what the files still lack of what the log knows, for a copy of them. Raises DiskFull, OSError."""
        self._segments.active.write_indexes(self._context.disk, trim=False)

    def rehome(self, context: LogContext, directory: Path) -> None:
        """Go on with the same files in *directory*, where all of them are durable; slices that are out keep theirs."""
        for segment in self._segments:
            self._context.indexes.forget(segment)
            segment.rehome(directory, context.fds, context.disk)
        self._snapshots.rehome(directory, context.disk)
        self._lineage.rehome(directory, context.disk)
        self._context, self.directory = context, directory
        self._reader = LogReader(self._segments, context.indexes, self._settle)
        self._times = TimeLookup(self._segments, context.indexes, self._reader)
        self.compaction = self.compaction.rehomed(context)
        self._durable.rehome(self.log_end, self._segments.active.base)
        self.high_watermark, self.last_stable = self.log_end, self._stable

    def forget(self) -> None:
        """It is to be deleted: nothing of it stays in the state directory that only it needs."""
        self._listed.forget()

    def close(self) -> None:
        """Give back the descriptors; slices that are out keep theirs."""
        for segment in self._segments:
            segment.gone = True
            self._context.indexes.forget(segment)
            segment.handle.drop()


def _nothing() -> None:
    """There are no epochs to write."""


def closed_views(segments: Segments) -> tuple[SegmentView, ...]:
    """The closed segments, oldest first. Raises OSError."""
    return tuple(_view(segment, next_base) for segment, next_base in segments.ranges())


def _view(segment: Segment, next_base: int) -> SegmentView:
    if segment.view is None:
        largest = segment.largest_timestamp()
        segment.view = SegmentView(
            base=segment.base,
            next_base=next_base,
            size_bytes=segment.size_bytes,
            largest_timestamp_ms=None if largest is None else largest[0],
            append_ms=segment.append_ms,
        )
    return segment.view


def partition_view(log: Log, segments: Segments, pinned_by: str | None) -> PartitionView:
    active = segments.active
    return PartitionView(
        name=log.name,
        id=PartitionId(log.topic_id, log.name.partition),
        directory=log.directory,
        settings=log.settings,
        log_start=log.log_start,
        local_start=log.local_start,
        log_end=log.log_end,
        last_stable=log.last_stable,
        recovery_point=log.recovery_point,
        leader_epoch=log.leader_epoch,
        closed=closed_views(segments),
        active_base=active.base,
        active_bytes=active.size_bytes,
        active_append_ms=active.first_append_ms,
        pinned_by=pinned_by,
        cleaned_to=log.compaction.cleaned_to,
        cleaning=log.compaction.running,
        lost=tuple(lost for gap in log.gaps for lost in uncovered(log.found_gaps, *gap)),
        reserved_end=log.reserved_end,
    )

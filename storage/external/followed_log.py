"""A read-only log over the files of a replica that a Kafka broker writes (watch mode). Event loop thread only.

The caller supplies the readable range of the replica (`follow`) and of the bucket (`archived`). Kafka may delete a file
at any time; its records are then read from the bucket. Files are listed and opened on the first read.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import PendingGap
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import OffsetOutOfRange, ReadFailed
from tierd.storage.external.kafka_segments import (
    ActiveSegmentTail,
    detect_txn_index,
    list_kafka_segments,
    make_read_only_context,
    measure_closed_segment,
    require_in_place,
)
from tierd.storage.format.file_names import Suffix, partition_directory, segment_file, snapshot_file
from tierd.storage.format.metadata_files import EpochEntry
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.log.log import Log
from tierd.storage.log.time_lookup import Search
from tierd.storage.recovery.log_loader import LoadedLog
from tierd.storage.segment.log_reader import is_last_time_entry_valid
from tierd.storage.segment.segment import AbortedTransactions, Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.producer_state import ProducerSnapshots, ProducerStateManager
from tierd.storage.state.quarantine import LogContext
from tierd.storage.view import EMPTY_SLICE, AbortedTxn, FollowedPartition, LogSlice, TimestampOffset

READ_ONLY = "this partition is read-only in watch mode; produce to the Kafka cluster instead"
_NO_END = 2**63 - 1
_MAX_ATTEMPTS = 3
"""How often to list the files again if Kafka deletes or replaces them during a read."""


@dataclass(slots=True)
class FollowedLogPool:
    """State shared by all `FollowedLog`s, of which only the *most_open* most recently read keep their files open.
    *home* is the data directory of *context*; nothing is written there for these logs."""

    context: LogContext
    home: Path
    on_tail: Callable[[FollowedLog], None]
    """Called for every read at the end of the readable range."""
    most_open: int = 1000
    _open: OrderedDict[FollowedLog, None] = field(default_factory=OrderedDict)

    def __post_init__(self) -> None:
        self.context = make_read_only_context(self.context)

    def used(self, log: FollowedLog) -> None:
        """Mark *log* as recently read, and close the least recently read log if too many are open."""
        self._open[log] = None
        self._open.move_to_end(log)
        if len(self._open) > self.most_open:
            next(iter(self._open)).rest()

    def rests(self, log: FollowedLog) -> None:
        """Stop counting *log* as open, because it is closing its files."""
        self._open.pop(log, None)


@dataclass(frozen=True, slots=True)
class RemoteLogState:
    """The offset range and leader epochs that the bucket has for a partition."""

    log_start: int = 0
    """0 until the bucket reports it, so that a consumer does not mistake the replica's start for the log's."""
    end: int = 0
    last_stable: int = 0
    """Below `end` if a transaction's outcome has not been uploaded yet."""
    epochs: tuple[EpochEntry, ...] = ()
    awaited: tuple[PendingGap, ...] = ()
    """Ranges that the bucket lacks and that another instance may still upload."""
    is_vacant: bool = False
    """Whether the bucket is known to have nothing of the partition. The log then starts where the replica does."""


class FollowedLog(Log):
    """Combines the replica's files and the bucket's offset range into one readable log."""

    _has_own_files = False

    def __init__(self, logs: FollowedLogPool, name: TopicPartition, topic_id: Uuid, settings: TopicSettings) -> None:
        context, directory = logs.context, logs.home / partition_directory(name)
        loaded = placeholder_state(context, directory, name, topic_id)
        super().__init__(context, name, topic_id, directory, settings, loaded)
        self.read_only = READ_ONLY
        self._logs = logs
        self._files: FollowedPartition | None = None
        self._bucket = RemoteLogState()
        self._end: ActiveSegmentTail | None = None
        """None while the files are closed."""
        self._read_to: tuple[int, int] = (0, 0)
        """The high watermark and last stable offset up to which the tail has been read."""
        self._listing_count = 0
        self._deleted_below = 0
        """Kafka has deleted the segments below this offset since the last `follow`."""
        self._lowest_local_start: int | None = None
        """It never rises, because another instance may still upload what this replica has lost since."""
        self._epochs_known = True

    # -- updates from the tierer --

    def follow(self, files: FollowedPartition | None) -> None:
        """Set the readable range of the local replica; None means that there is no replica any more."""
        before, self._files = self._files, files
        if files is not None:
            lowest = files.start if self._lowest_local_start is None else min(files.start, self._lowest_local_start)
            self._lowest_local_start = max(lowest, files.log_start)
        if before is not None and (files is None or _must_relist(before, files)):
            self.rest()
            self._deleted_below = 0
        self._update_offsets()

    def archived(self, bucket: RemoteLogState) -> None:
        """Set the offset range that the bucket has. Its end falls only if an unclean election discarded records."""
        if bucket.end < self._bucket.end:
            self.log_end = bucket.end
        self._bucket = bucket
        self._update_offsets()

    def _update_offsets(self) -> None:
        files, bucket = self._files, self._bucket
        # The two offsets come from separate requests. Lowering the last stable offset to an older high watermark would
        # expose records whose transaction was aborted beyond it.
        high_watermark = 0 if files is None else max(files.high_watermark, files.last_stable)
        if files is None or high_watermark < bucket.end:
            # The replica is missing or lags. Keep the log end offset, which a consumer may have reached.
            self.log_end = self.local_start = max(bucket.end, self.log_end if files is None else 0)
            self.last_stable = bucket.last_stable
        else:
            self.log_end = high_watermark
            is_bucket_ahead = bucket.last_stable > files.last_stable and not self._has_bucket_diverged(files)
            self.last_stable = bucket.last_stable if is_bucket_ahead else files.last_stable
            self.local_start = min(max(files.start, self._deleted_below), self.log_end)
        self.log_start = min(self._lowest_local_start or 0, self.log_end) if bucket.is_vacant else bucket.log_start
        self.last_stable = max(self.last_stable, min(self.log_start, self.log_end))
        self.high_watermark, self._stable = self.log_end, self.last_stable
        self.local_start = max(self.local_start, self.log_start)
        latest = max((entry.epoch for entry in bucket.epochs[-1:]), default=-1)
        # Never lower the epoch: a client would conclude that records it has read were truncated (KIP-320).
        self.leader_epoch = max(self.leader_epoch, latest, -1 if files is None else files.leader_epoch)
        self._epochs_known = False

    def _has_bucket_diverged(self, files: FollowedPartition) -> bool:
        """Return whether the bucket may still end with records that an unclean election has discarded."""
        bucket = self._bucket
        if not bucket.epochs or files.leader_epoch <= bucket.epochs[-1].epoch:
            return False
        try:
            local = LeaderEpochCache.load(files.directories[0], self._context.disk)
        except OSError:
            return True
        entries = () if local is None else local.entries
        return any(entry.epoch > bucket.epochs[-1].epoch and entry.start_offset < bucket.end for entry in entries)

    def _update_visible_offsets(self) -> None:
        """Do nothing: `_update_offsets` sets the visible offsets."""

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """Return the offset at which a remote read from *offset* must stop. Unlike `Log.remote_end`, also stop before
        offsets that are not local and that another broker's tierd has yet to upload, and before a transaction whose
        outcome neither the bucket nor the replica has."""
        bucket = self._bucket
        ahead = [awaited for awaited in bucket.awaited if awaited.stop > offset] + [
            PendingGap(bucket.end, self.local_start, bucket.last_stable)
        ]
        stops = [awaited.find_read_end(committed=committed) for awaited in ahead if awaited.start < self.local_start]
        if committed and bucket.last_stable < self.local_start and not self._has_followed(bucket.last_stable):
            stops.append(bucket.last_stable)
        return min([super().remote_end(offset, committed=committed), *stops])

    def _has_followed(self, first_offset: int) -> bool:
        """Return whether the replica is known to index an abort of the transaction that begins at *first_offset*.

        One that was created after Kafka had deleted those records has the abort marker, but no index entry for it. The
        cleaner drops such an entry too.
        """
        if self._files is None or self._files.may_be_compacted:
            return False
        first_open = _find_first_open(self._files, self.local_start)
        return first_open is not None and first_open <= first_offset

    def _find_decided_end(self, offset: int) -> int:
        """Return where a committed read of the open files from *offset* must stop, if that is in a pinned segment.

        The cleaner drops the index entries of the transactions that began before Kafka's first segment. Their records
        are read from the bucket later.
        """
        files = self._files
        if files is None or not files.may_be_compacted:
            return _NO_END
        in_kafka = (segment.base for segment in self._segments.since(0) if segment.directory == files.directories[0])
        kafka_start = next(in_kafka, None)
        if kafka_start is None or offset >= kafka_start:
            return _NO_END
        first_open = _find_first_open(files, kafka_start)
        return offset if first_open is None else first_open

    @property
    def may_lag(self) -> bool:
        return True

    # -- files --

    def rest(self) -> None:
        """Close the files until the next read. Outstanding slices keep their descriptors."""
        self._logs.rests(self)
        if self._end is not None:
            self._end = None
            for segment in self._segments.restart(placeholder_segment(self.directory, self.local_start, self._context)):
                self._context.indexes.forget(segment)
                segment.handle.drop()

    def close(self) -> None:
        self.rest()
        super().close()

    def _open(self, files: FollowedPartition) -> ActiveSegmentTail:
        """Open the files if needed, and read the tail up to the high watermark. Raises CorruptFile, OSError."""
        end = self._end or self._list_segments(files)
        ends = self.high_watermark, self.last_stable
        if self._read_to != ends:
            end.advance(self.high_watermark)
            while end.offset < self.high_watermark and (following := self._next_tail(end)) is not None:
                end = self._end = following
                end.advance(self.high_watermark)
            if end.offset == self.high_watermark:
                self._read_to = ends
        self._logs.used(self)
        return end

    def _list_segments(self, files: FollowedPartition) -> ActiveSegmentTail:
        context = self._context
        found = list_kafka_segments(files.directories, self.topic_id, files.start, context, files.directory_identity)
        if not found:
            raise FileNotFoundError(f"{files.directories[0]} has no segment at or after offset {files.start}")
        self._segments.restart(found[0])
        for segment in found[1:]:
            self._segments.append(segment)
        if found[0].base > self.local_start:
            self._deleted_below = found[0].base
            self._update_offsets()
        self._listing_count += 1
        self._read_to = (0, 0)
        self._end = end = ActiveSegmentTail(found[-1])
        return end

    def _next_tail(self, end: ActiveSegmentTail) -> ActiveSegmentTail | None:
        """Close the old segment and return the new tail, if Kafka has rolled a new segment at the tail's end offset."""
        old = end.segment
        if end.offset == old.base or not path_exists(old.directory / segment_file(end.offset, Suffix.LOG)):
            return None
        old.builder = old.aborted = None
        old.checked = False
        detect_txn_index(old)
        segment = Segment(old.directory, end.offset, self._context.fds)
        self._segments.append(segment)
        return ActiveSegmentTail(segment)

    def _validate_segment(self, at: int) -> bool:
        """Measure a closed segment before its first use. Kafka's files are never repaired."""
        segment = self._segments[at]
        is_pin = self._files is not None and segment.directory != self._files.directories[0]
        measure_closed_segment(segment, self._segments[at + 1].base if is_pin else None)
        self._check_time_index(segment)
        segment.checked = True
        return True

    def _check_time_index(self, segment: Segment) -> None:
        """Time lookups skip a segment by its last index entry. If that is wrong, rebuild the indexes in memory."""
        if not segment.size_bytes:
            return
        indexes = self._context.indexes.of(segment)
        if not indexes.offsets.from_log:
            fd = segment.handle.acquire()
            try:
                with suppress(CorruptFile):
                    if is_last_time_entry_valid(segment, fd, indexes.offsets, indexes.times.last):
                        return
            finally:
                segment.handle.release()
            indexes = self._context.indexes.renew(segment)
        segment.largest = indexes.times.last

    def _with_files[Result](
        self, offset: int | None, work: Callable[[ActiveSegmentTail], Result], otherwise: Result
    ) -> Result:
        """Return the result of *work* on the open files, or *otherwise* if there are none or *offset* is no longer
        local. Raises RepairInProgress, CorruptFile, ReadFailed."""
        for attempt in range(_MAX_ATTEMPTS):
            if self._files is None or self.local_start == self.log_end:
                return otherwise
            try:
                end = self._open(self._files)
                return otherwise if offset is not None and offset < self.local_start else work(end)
            except FileNotFoundError:
                self.rest()
            except CorruptFile:  # Kafka may have replaced the file during the read
                self.rest()
                if attempt == _MAX_ATTEMPTS - 1:
                    raise
            except OSError as error:
                self.rest()
                raise ReadFailed(f"cannot read Kafka's files of {self.name}: {error}") from error
        return otherwise

    # -- reading --

    def read(self, offset: int, max_bytes: int, *, committed: bool) -> LogSlice:
        """Read batches from Kafka's files, like `Log.read`. The slice is also empty if Kafka has deleted the files; the
        bucket has the records then."""
        if not self.local_start <= offset <= self.log_end:
            raise OffsetOutOfRange(offset, self.local_start, self.log_end)
        stop = self.last_stable if committed else self.high_watermark
        if offset >= stop:
            self._logs.on_tail(self)
            return EMPTY_SLICE

        def read(end: ActiveSegmentTail) -> LogSlice:
            if committed:
                return self._read_committed(offset, max_bytes, end)
            return self._reader.read(offset, max_bytes, min(stop, end.offset), end.offset, committed=False)

        return self._with_files(offset, read, EMPTY_SLICE)

    def _read_committed(self, offset: int, max_bytes: int, end: ActiveSegmentTail) -> LogSlice:
        if end.offset < self.high_watermark:
            return EMPTY_SLICE  # the replica lags, so it may lack the abort markers for its records
        stop = min(self.last_stable, end.offset, self._find_decided_end(offset))
        batches = self._reader.read(offset, max_bytes, stop, end.offset, committed=True)
        try:
            for segment in self._segments.since(self._segments.find(offset)):
                if segment.handle.busy:
                    require_in_place(segment)
        except OSError:
            batches.release()
            raise
        return batches

    def aborted(self, start: int, stop: int) -> tuple[AbortedTxn, ...]:
        """Return the aborted transactions that overlap [start, stop). Raise ReadFailed if remote records depend on
        markers that the replica lacks."""

        def aborted(end: ActiveSegmentTail) -> tuple[AbortedTxn, ...] | None:
            return self._reader.aborted(start, stop) if end.offset >= self.high_watermark else None

        found = self._with_files(None, aborted, None)
        if found is None and stop > self._bucket.last_stable:
            raise ReadFailed(f"{self.name}: the outcome of transactions below offset {stop} is not known yet; retry")
        return found or ()

    def by_time(self, timestamp_ms: int, *, committed: bool = False) -> Search[TimestampOffset | None]:
        return self._search_with_retry(lambda: super(FollowedLog, self).by_time(timestamp_ms, committed=committed))

    def largest_timestamp(self, *, committed: bool = False) -> Search[TimestampOffset | None]:
        return self._search_with_retry(lambda: super(FollowedLog, self).largest_timestamp(committed=committed))

    def _search_with_retry(
        self, search: Callable[[], Search[TimestampOffset | None]]
    ) -> Search[TimestampOffset | None]:
        """Run *search*, and restart it if the files change meanwhile."""
        self._load_epochs()
        for _ in range(_MAX_ATTEMPTS):
            if not self._with_files(None, lambda _: True, False):
                return None
            listings = self._listing_count
            try:
                found = yield from search()
            except FileNotFoundError:
                self.rest()
                continue
            except OSError as error:
                raise ReadFailed(f"cannot read Kafka's files of {self.name}: {error}") from error
            if self._end is not None and listings == self._listing_count:
                return found
        raise ReadFailed(f"{self.name}: Kafka deleted segments during each attempt to search them; retry")

    # -- leader epochs --

    @property
    def epochs(self) -> tuple[EpochEntry, ...]:
        self._load_epochs()
        return super().epochs

    def epoch_at(self, offset: int) -> int | None:
        self._load_epochs()
        return super().epoch_at(offset)

    def epoch_end(self, epoch: int) -> tuple[int, int] | None:
        """Return the largest leader epoch <= *epoch* and its end offset, or None. Without a replica, report the latest
        epoch as unbounded: it may continue on another broker."""
        self._load_epochs()
        if self._files is None and all(known.epoch <= epoch for known in self.epochs):
            return epoch, _NO_END
        return super().epoch_end(epoch)

    def _load_epochs(self) -> None:
        """Load the replica's leader epochs, preceded by the older ones that only the bucket has."""
        if self._epochs_known:
            return
        context, files = self._context, self._files
        directories: Iterable[Path] = () if files is None or self.local_start == self.log_end else files.directories
        caches = (LeaderEpochCache.load(directory, context.disk) for directory in directories)
        lineage = next((cache for cache in caches if cache is not None), None) or LeaderEpochCache(
            self.directory, context.disk, []
        )
        lineage.precede(self._bucket.epochs)
        self._epoch_cache = lineage
        self._epochs_known = True


def _find_first_open(files: FollowedPartition, offset: int) -> int | None:
    """Return the start of the first transaction that is open at *offset*, or _NO_END. None without a snapshot."""
    for directory in files.directories:
        path = directory / snapshot_file(offset)
        with suppress(OSError, CorruptFile):
            still_open = open_transactions(parse_snapshot(path.read_bytes(), str(path)))
            return min((first for first, _ in still_open), default=_NO_END)
    return None


def _must_relist(before: FollowedPartition, now: FollowedPartition) -> bool:
    """Return whether the replica may have been truncated, moved or replaced since its files were listed."""
    return (
        now.leader_epoch != before.leader_epoch
        or now.high_watermark < before.high_watermark
        or now.directories != before.directories
        or now.directory_identity != before.directory_identity
        or now.start < before.start
    )


# --- A read-only log without files, for a partition that exists only in the bucket (archive mode).
READ_ONLY_ARCHIVE = "this partition is read-only: tierd is running in archive mode"


class RemoteOnlyLog(Log):
    _has_own_files = False
    awaited: Sequence[PendingGap] = ()

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """Unlike `Log.remote_end`, also stop before missing offsets that may still arrive."""
        stops = (gap.find_read_end(committed=committed) for gap in self.awaited if gap.stop > offset)
        return min([super().remote_end(offset, committed=committed), *stops])


def make_remote_only_log(
    context: LogContext,
    home: Path,
    name: TopicPartition,
    topic_id: Uuid,
    settings: TopicSettings,
    *,
    log_start: int,
    local_start: int,
    log_end: int,
    last_stable: int,
    epochs: Iterable[EpochEntry],
    awaited: Sequence[PendingGap] = (),
) -> Log:
    """Return a log without local segments. Event loop thread only.

    [log_start, local_start) is read from the bucket, and [local_start, log_end) is unavailable. *last_stable* is the
    first offset of a transaction whose marker was not uploaded and may have been an abort. *home* is the data
    directory; nothing is written there.
    """
    directory = home / partition_directory(name)
    loaded = placeholder_state(context, directory, name, topic_id, local_start)
    loaded.log_start, loaded.log_end, loaded.recovery_point = log_start, log_end, log_end
    loaded.lineage.replace(list(epochs))
    log = RemoteOnlyLog(context, name, topic_id, directory, settings, loaded)
    log.read_only = READ_ONLY_ARCHIVE
    log.awaited = awaited
    log.high_watermark, log.last_stable = log_end, last_stable
    return log


def placeholder_segment(directory: Path, base: int, context: LogContext) -> Segment:
    """Return an empty active segment that has no files."""
    empty = Segment(directory, base, context.fds)
    empty.builder, empty.aborted, empty.checked = IndexBuilder(base), AbortedTransactions(), True
    return empty


def placeholder_state(
    context: LogContext, directory: Path, name: TopicPartition, topic_id: Uuid, base: int = 0
) -> LoadedLog:
    """Return the state of an empty log without files, whose only segment starts at *base*."""
    segments = SegmentList([placeholder_segment(directory, base, context)])
    epochs, snapshots = LeaderEpochCache(directory, context.disk, []), ProducerSnapshots(directory, context.disk, ())
    return LoadedLog(
        segments, ProducerStateManager(), epochs, snapshots, 0, 0, 0, context.set_aside.txn_listed(name, topic_id)
    )

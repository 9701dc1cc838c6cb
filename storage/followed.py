"""The log of a partition that another process writes (a Kafka broker), read from its files and never written to.

What may be read of them is told from outside (`follow`), as is what the bucket has (`archived`). Files go as their
owner likes: what has gone while it was wanted is in the bucket then. Nothing is open, and no file is known, until
somebody reads; of the logs that were read last so many stay open (`FollowedLogs`). Loop thread only.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.spans import Awaited
from tierd.config.topic import TopicSettings
from tierd.storage.context import LogContext
from tierd.storage.epochs import EpochEntry
from tierd.storage.errors import OffsetOutOfRange, ReadFailed
from tierd.storage.followed_end import GrowingEnd
from tierd.storage.followed_files import context_for_others, look_for_aborts, measure_closed, segments_in
from tierd.storage.lineage import Lineage
from tierd.storage.log import Log
from tierd.storage.log_read import is_latest
from tierd.storage.names import Suffix, partition_directory, segment_file
from tierd.storage.remote_only import placeholder_segment, placeholder_state
from tierd.storage.segment import Segment
from tierd.storage.timelookup import Search
from tierd.storage.view import EMPTY_SLICE, AbortedTxn, FollowedPartition, LogSlice, TimestampOffset

READ_ONLY = "Kafka writes this partition, and here it is only read: produce to Kafka itself"
_NO_END = 2**63 - 1
_LOOKS = 3
"""Files may go, or be replaced, while they are looked at: so many times they are looked for."""

Result = TypeVar("Result")


@dataclass(slots=True)
class FollowedLogs:
    """What the followed logs of one broker share; *home* is the data directory of *context*, where nothing of them is
    ever made."""

    context: LogContext
    home: Path
    on_tail: Callable[["FollowedLog"], None]
    """Told of every read at the end of what may be read."""
    most_open: int = 1000
    _open: "OrderedDict[FollowedLog, None]" = field(default_factory=OrderedDict)

    def __post_init__(self) -> None:
        self.context = context_for_others(self.context)

    def used(self, log: "FollowedLog") -> None:
        """*log* knows its files: another one forgets them where those are too many."""
        self._open[log] = None
        self._open.move_to_end(log)
        if len(self._open) > self.most_open:
            next(iter(self._open)).rest()

    def rests(self, log: "FollowedLog") -> None:
        self._open.pop(log, None)


@dataclass(frozen=True, slots=True)
class InBucket:
    """What the bucket has of a partition: nothing, at first."""

    log_start: int = 0
    """0 until the bucket says otherwise: a reader must not take the replica's start for that of the log."""
    end: int = 0
    last_stable: int = 0
    """Before the end where a transaction begins of which the bucket does not know yet how it has ended."""
    epochs: tuple[EpochEntry, ...] = ()
    awaited: tuple[Awaited, ...] = ()


class FollowedLog(Log):
    """See the module."""

    def __init__(self, logs: FollowedLogs, name: TopicPartition, topic_id: Uuid, settings: TopicSettings) -> None:
        context, directory = logs.context, logs.home / partition_directory(name)
        loaded = placeholder_state(context, directory, name, topic_id)
        super().__init__(context, name, topic_id, directory, settings, loaded)
        self.read_only = READ_ONLY
        self._logs = logs
        self._files: FollowedPartition | None = None
        self._bucket = InBucket()
        self._end: GrowingEnd | None = None
        """None: nobody reads, and no file is known."""
        self._seen: tuple[int, int] = (0, 0)
        """The ends up to which `_end` has looked."""
        self._looks = 0
        """How often the files were looked for."""
        self._gone_to = 0
        """Files below it have gone since they were told of."""
        self._epochs_known = True

    # -- what it is told --

    def follow(self, files: FollowedPartition | None) -> None:
        """What lies on this disk now and may be read; None: nothing does any more."""
        before, self._files = self._files, files
        if before is not None and (files is None or _must_look_anew(before, files)):
            self.rest()
            self._gone_to = 0
        self._settle_bounds()

    def archived(self, bucket: InBucket) -> None:
        """What the bucket has now."""
        self._bucket = bucket
        self._settle_bounds()

    def _settle_bounds(self) -> None:
        files, bucket = self._files, self._bucket
        # Both are asked one after the other. A last stable offset cut down to an older end would show records whose
        # transaction has been aborted beyond it.
        high_watermark = 0 if files is None else max(files.high_watermark, files.last_stable)
        if files is None or high_watermark < bucket.end:
            # Without a replica, or beside one that is behind: the end stays where a reader may have come to.
            self.log_end = self.local_start = max(bucket.end, self.log_end if files is None else 0)
            self.last_stable = bucket.last_stable
        else:
            self.log_end = high_watermark
            self.last_stable = max(files.last_stable, bucket.last_stable)
            self.local_start = min(max(files.start, self._gone_to), self.log_end)
        self.high_watermark, self._stable = self.log_end, self.last_stable
        self.log_start = bucket.log_start
        self.local_start = max(self.local_start, self.log_start)
        latest = max((entry.epoch for entry in bucket.epochs[-1:]), default=-1)
        # Never back: a client would take what it has read in a later epoch for cut off (KIP-320).
        self.leader_epoch = max(self.leader_epoch, latest, -1 if files is None else files.leader_epoch)
        self._epochs_known = False

    def _show(self) -> None:
        """What readers see is told (`_settle_bounds`)."""

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """Not into offsets that another broker's tierd still has to copy, and that are not here either."""
        bucket = self._bucket
        ahead = [one for one in bucket.awaited if one.stop > offset] + [
            Awaited(bucket.end, self.local_start, bucket.last_stable)
        ]
        stops = [one.stable_to if committed else one.start for one in ahead if one.start < self.local_start]
        return min([super().remote_end(offset, committed=committed), *stops])

    @property
    def may_lag(self) -> bool:
        return True

    # -- its files --

    def rest(self) -> None:
        """Forget the files; slices that are out keep theirs."""
        self._logs.rests(self)
        if self._end is not None:
            self._end = None
            for segment in self._segments.restart(placeholder_segment(self.directory, self.local_start, self._context)):
                self._context.indexes.forget(segment)
                segment.handle.drop()

    def close(self) -> None:
        self.rest()
        super().close()

    def _open(self, files: FollowedPartition) -> GrowingEnd:
        """The files as they are known, up to the ends that are told now. Raises CorruptFile, OSError."""
        end = self._end or self._look(files)
        ends = self.high_watermark, self.last_stable
        if self._seen != ends:
            end.advance(self.high_watermark)
            while end.offset < self.high_watermark and (following := self._following(end)) is not None:
                end = self._end = following
                end.advance(self.high_watermark)
            if end.offset == self.high_watermark:
                self._seen = ends
        self._logs.used(self)
        return end

    def _look(self, files: FollowedPartition) -> GrowingEnd:
        """Find out which files there are."""
        context = self._context
        found = segments_in(files.directories, self.topic_id, files.start, context, files.directory_identity)
        if not found:
            raise FileNotFoundError(f"{files.directories[0]}: no segment from offset {files.start} on is there")
        self._segments.restart(found[0])
        for segment in found[1:]:
            self._segments.append(segment)
        if found[0].base > self.local_start:
            self._gone_to = found[0].base
            self._settle_bounds()
        self._looks += 1
        self._seen = (0, 0)
        self._end = end = GrowingEnd(found[-1])
        return end

    def _following(self, end: GrowingEnd) -> GrowingEnd | None:
        """The segment that has begun where the one at the end stops; that one is closed then."""
        old = end.segment
        if end.offset == old.base or not (old.directory / segment_file(end.offset, Suffix.LOG)).exists():
            return None
        old.builder = old.aborted = None
        old.checked = False
        look_for_aborts(old)
        segment = Segment(old.directory, end.offset, self._context.fds)
        self._segments.append(segment)
        return GrowingEnd(segment)

    def _settle(self, at: int) -> bool:
        """Closed segments are as their owner has left them."""
        segment = self._segments[at]
        measure_closed(segment)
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
                    if is_latest(segment, fd, indexes.offsets, indexes.times.last):
                        return
            finally:
                segment.handle.release()
            indexes = self._context.indexes.renew(segment)
        segment.largest = indexes.times.last

    def _with_files(self, offset: int | None, work: Callable[[GrowingEnd], Result], otherwise: Result) -> Result:
        """What *work* gives with the files at hand; *otherwise* where there are none, or none has *offset* any more.

        Raises Repairing, CorruptFile, ReadFailed.
        """
        for look in range(_LOOKS):
            if self._files is None or self.local_start == self.log_end:
                return otherwise
            try:
                end = self._open(self._files)
                return otherwise if offset is not None and offset < self.local_start else work(end)
            except FileNotFoundError:
                self.rest()
            except CorruptFile:  # perhaps it was replaced meanwhile
                self.rest()
                if look == _LOOKS - 1:
                    raise
            except OSError as error:
                self.rest()
                raise ReadFailed(f"{self.name}: Kafka's files cannot be read: {error}") from error
        return otherwise

    # -- reading --

    def read(self, offset: int, max_bytes: int, *, committed: bool) -> LogSlice:
        """See `Log.read`. Empty, too, where the files are gone: the bucket has it."""
        if not self.local_start <= offset <= self.log_end:
            raise OffsetOutOfRange(offset, self.local_start, self.log_end)
        stop = self.last_stable if committed else self.high_watermark
        if offset >= stop:
            self._logs.on_tail(self)
            return EMPTY_SLICE

        def read(end: GrowingEnd) -> LogSlice:
            if committed and end.offset < self.high_watermark:
                return EMPTY_SLICE  # the replica has fallen behind: it may lack the aborts of what it has
            return self._reader.read(offset, max_bytes, min(stop, end.offset), end.offset, committed=committed)

        return self._with_files(offset, read, EMPTY_SLICE)

    def aborted(self, start: int, stop: int) -> tuple[AbortedTxn, ...]:
        """Of records out of the bucket. Raises ReadFailed where they need markers that the replica does not have."""

        def aborted(end: GrowingEnd) -> tuple[AbortedTxn, ...] | None:
            return self._reader.aborted(start, stop) if end.offset >= self.high_watermark else None

        found = self._with_files(None, aborted, None)
        if found is None and stop > self._bucket.last_stable:
            raise ReadFailed(f"{self.name}: how the transactions below {stop} have ended is not known here yet")
        return found or ()

    def by_time(self, timestamp_ms: int, *, committed: bool = False) -> Search[TimestampOffset | None]:
        return self._searched(lambda: super(FollowedLog, self).by_time(timestamp_ms, committed=committed))

    def largest_timestamp(self, *, committed: bool = False) -> Search[TimestampOffset | None]:
        return self._searched(lambda: super(FollowedLog, self).largest_timestamp(committed=committed))

    def _searched(self, search: Callable[[], Search[TimestampOffset | None]]) -> Search[TimestampOffset | None]:
        """What *search* comes to, unless the files have changed under it: then it begins again."""
        self._know_epochs()
        for _ in range(_LOOKS):
            if not self._with_files(None, lambda _: True, False):
                return None
            looks = self._looks
            try:
                found = yield from search()
            except FileNotFoundError:
                self.rest()
                continue
            except OSError as error:
                raise ReadFailed(f"{self.name}: Kafka's files cannot be read: {error}") from error
            if self._end is not None and looks == self._looks:
                return found
        raise ReadFailed(f"{self.name}: Kafka's files go faster than they can be searched: ask again")

    # -- leader epochs --

    @property
    def epochs(self) -> tuple[EpochEntry, ...]:
        self._know_epochs()
        return super().epochs

    def epoch_at(self, offset: int) -> int | None:
        self._know_epochs()
        return super().epoch_at(offset)

    def epoch_end(self, epoch: int) -> tuple[int, int] | None:
        """Without a replica the last known epoch may go on elsewhere: no reader is told that it has read too far."""
        self._know_epochs()
        if self._files is None and all(known.epoch <= epoch for known in self.epochs):
            return epoch, _NO_END
        return super().epoch_end(epoch)

    def _know_epochs(self) -> None:
        """Those of the replica, before them those that only the bucket still tells of."""
        if self._epochs_known:
            return
        context, files = self._context, self._files
        directories: Iterable[Path] = () if files is None or self.local_start == self.log_end else files.directories
        known = (Lineage.load(directory, context.disk) for directory in directories)
        lineage = next((one for one in known if one is not None), None) or Lineage(self.directory, context.disk, [])
        lineage.precede(self._bucket.epochs)
        self._lineage = lineage
        self._epochs_known = True


def _must_look_anew(before: FollowedPartition, now: FollowedPartition) -> bool:
    """Whether the files may be others than those that are known: another history, or others in their place."""
    return (
        now.leader_epoch != before.leader_epoch
        or now.high_watermark < before.high_watermark
        or now.directories != before.directories
        or now.directory_identity != before.directory_identity
        or now.start < before.start
    )

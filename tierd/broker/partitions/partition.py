"""One partition as the broker serves it: the local log, its remote state, and the requests waiting for it."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Protocol

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import uncovered
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import iter_yielding
from tierd.remote.format.views import RemotePartition
from tierd.storage.errors import RepairInProgress
from tierd.storage.log.log import Log
from tierd.storage.view import PartitionView, SegmentView

log = logging.getLogger(__name__)

_SEGMENTS_PER_YIELD = 16


class IdleReader(Protocol):
    """A fetch session's entry for a partition, while that has nothing new for its client."""

    def on_change(self) -> None:
        """Handle a change of the partition.

        It is called by the next `Partition.wake`, and must call `remove_idle_reader`.
        """


class Partition:
    """One partition as the broker serves it: its local log, its remote state and the fetches that wait for it.

    Offsets [log_start, local_start) are only remote; [local_start, log_end) are local. Event loop thread only.
    """

    __slots__ = (
        "_idle_readers",
        "_reported",
        "_waiters",
        "archived",
        "are_uploads_held",
        "changes",
        "corrupt_reads",
        "deleted",
        "fetched_end",
        "frozen_read",
        "id",
        "internal",
        "is_being_deleted",
        "load_errors",
        "log",
        "logged_end",
        "name",
        "offline",
        "remote",
        "restored",
        "rewinds",
        "source_start",
        "unanswered_reads",
        "unpublished_start",
        "view_error",
        "was_remote_read_slow",
    )

    def __init__(self, log: Log, part: PartitionId, *, internal: bool) -> None:
        self.log = log
        self.name: TopicPartition = log.name
        self.id = part
        self.internal = internal
        """Part of a Kafka internal topic: written only by the broker, and never uploaded."""
        self.remote: RemotePartition | None = None
        self.unanswered_reads: UnansweredReads | None = None
        """None if the last remote read was answered."""
        self.was_remote_read_slow = False
        """Whether the last remote read took longer than a fetch with local records would wait for it."""
        self.unpublished_start: int | None = None
        """A log start offset set by DeleteRecords that is not yet in the head in the bucket."""
        self.corrupt_reads = CorruptReads()
        self.view_error: str | None = None
        """Why the last `notify_tierer` could not read the partition's state."""
        self.frozen_read: FrozenRead | None = None
        """The last remote read that reached an archive storage class, unless its offset has been read since."""
        self.load_errors: tuple[str, ...] = ()
        """For an internal topic: what the coordinator could not read during its last load."""
        self.is_being_deleted = False
        """The deletion of its topic is durable, so its last upload does not wait for open transactions."""
        self.deleted = False
        self.offline = False
        """Its data directory has failed. It is unavailable until the next startup."""
        self.archived = False
        """Served read-only, in archive mode or watch mode."""
        self.restored = False
        """Created empty by disaster recovery, so being behind the bucket does not indicate local data loss."""
        self.fetched_end = 0
        """A mirror has fetched the offsets below this. It exceeds the log end offset while lost ones are missing."""
        self.are_uploads_held = False
        """An erasure is about to delete the closed segments. As during compaction, no upload may start."""
        self.rewinds = 0
        """How often a mirror has shortened the log to fetch lost offsets again."""
        self.source_start = 0
        """The log start offset of a mirror's source, as of the last attempt to fetch lost offsets again."""
        self.logged_end = 0
        """The write-ahead log may have the offsets below this. It is 0 during startup, which has recovered them."""
        self.changes: dict[Partition, None] | None = None
        """With a write-ahead log, the partitions that have changed since its last cut. Each adds itself."""
        self._reported: PartitionView | None = None
        self._waiters: dict[Callable[[], None], None] = {}
        self._idle_readers: dict[IdleReader, None] = {}

    def __str__(self) -> str:
        return str(self.name)

    def add_waiter(self, wake: Callable[[], None]) -> None:
        """Call *wake* on every change that may concern a waiting fetch, until `remove_waiter`."""
        self._waiters[wake] = None

    def remove_waiter(self, wake: Callable[[], None]) -> None:
        self._waiters.pop(wake, None)

    def add_idle_reader(self, reader: IdleReader) -> None:
        self._idle_readers[reader] = None

    def remove_idle_reader(self, reader: IdleReader) -> None:
        del self._idle_readers[reader]

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiters)

    async def changed(self) -> None:
        """Wait for the next `wake`."""
        event = asyncio.Event()
        self.add_waiter(event.set)
        try:
            await event.wait()
        finally:
            self.remove_waiter(event.set)

    def mark_changed(self) -> None:
        """Have the next cut of the write-ahead log consider the partition."""
        if self.changes is not None:
            self.changes[self] = None

    def wake(self) -> None:
        """Notify the waiters and idle readers after an append, a change of an offset or the epoch, or a deletion."""
        self.mark_changed()
        if self._idle_readers:
            for reader in list(self._idle_readers):
                reader.on_change()
        if self._waiters:
            for waiter in list(self._waiters):
                waiter()

    def view(self) -> PartitionView:
        return self.log.view()

    def evict(self, local_start: int) -> int:
        """Delete the local segments below *local_start* (see `Log.evict`) and return the new local start offset.

        Also resolve the gaps (lost offset ranges) below that offset, because a repair does not report a gap of a
        deleted segment.
        """
        new_start = self.log.evict(local_start)
        if self.log.integrity.on_loss is not None and any(stop <= new_start for _, stop in self.log.found_gaps):
            self.log.integrity.on_loss()
        return new_start

    async def validate_expiring(self, segments: Iterable[SegmentView]) -> bool:
        """Validate segments before retention deletes them, so that a corrupt time index cannot expire one early.

        Return False if a repair is in progress. Stop if the partition is deleted or goes offline.
        """
        async for segment in iter_yielding(segments, _SEGMENTS_PER_YIELD):
            if self.is_gone:
                break
            try:
                self.log.integrity.settled(segment.base)
            except RepairInProgress:
                return False
            except TierdError, OSError:
                continue  # An expired segment is deleted even if it is damaged.
        return True

    def notify_tierer(self, tier: RemoteTier | None) -> None:
        """Send the partition's state to the tierer. An unreadable partition is not sent, so it stays unchanged."""
        if tier is None or self.is_gone:
            return
        self.mark_changed()
        try:
            self._reported = self.log.view()
        except (CorruptFile, OSError) as error:
            self.view_error = str(error)
            log.error("cannot read partition", extra={"partition": str(self), "why": str(error)})
            return
        self.view_error = None
        view = replace(self._reported, last_stable=self._reported.log_end) if self.is_being_deleted else self._reported
        tier.partition_changed(replace(view, cleaning=True) if self.are_uploads_held else view)

    @property
    def needs_notification(self) -> bool:
        """Whether the tierer's view is stale although housekeeping has flushed nothing.

        This happens when the active segment gets its first record, when a transaction that blocked closed segments
        ends or is passed by a cut, or when a group commit flushes closed segments.
        """
        reported = self._reported
        if reported is None:
            return True
        was_held = reported.uncut_start is not None and reported.uncut_start < reported.active_base
        if was_held and self.log.uncut_start != reported.uncut_start:
            return True
        unblocked = reported.last_stable < reported.active_base and self.log.uploadable_end > reported.last_stable
        closed = reported.active_base < self.log.durability.sealed
        return unblocked or closed or (reported.active_append_ms is None and self.log.log_end > reported.active_base)

    @property
    def has_unreported_growth(self) -> bool:
        """Whether appends that the tierer's view lacks may make a size limit remove an older segment."""
        if not self.tiered or self._reported is None or self._reported.log_end == self.log.log_end:
            return False
        settings = self.log.settings
        local_limit = settings.local_retention_bytes
        may_evict = local_limit is not None and bool(self._reported.closed) and self.log.size_bytes > local_limit
        return may_evict or settings.retention_bytes is not None

    def has_remote_hole(self, start: int, stop: int) -> bool:
        """Return whether the bucket has lost some of the evicted offsets [start, stop), which have no records."""
        remote = self.remote
        if self.archived or remote is None:
            return False
        intact = uncovered(remote.lost, 0, remote.copied_to or 0)
        return bool(uncovered([*intact, *remote.accepted, *remote.never_uploaded, *self.log.gaps], start, stop))

    def is_remote_unavailable(self, now_ms: int) -> bool:
        """Return whether remote reads have gone unanswered for 30 s, with a recent attempt. *now_ms* is monotonic."""
        return self.unanswered_reads is not None and self.unanswered_reads.is_unavailable(now_ms)

    @property
    def is_gone(self) -> bool:
        """Whether the partition is deleted or offline, so that its files must not be used."""
        return self.deleted or self.offline

    @property
    def has_id(self) -> bool:
        """Whether the topic id is known."""
        return self.archived or self.log.read_only is None

    @property
    def tiered(self) -> bool:
        return not self.internal and self.log.settings.remote_storage_enable

    @property
    def copied_to(self) -> int | None:
        return None if self.remote is None else self.remote.copied_to


# --- The reads of a partition that have found corrupt data. Event loop thread only.
@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptRead:
    """What is needed to repeat a read. It counts as a problem until that succeeds; see `UnreadableMonitor`."""

    offset: int
    max_bytes: int
    committed: bool
    is_remote: bool
    """Whether the corrupt data is in the bucket, and not in a local file."""
    detail: str


class CorruptReads:
    """One read for each damaged place, so that the repair of one does not hide another. The oldest comes first."""

    __slots__ = ("_reads",)

    def __init__(self) -> None:
        self._reads: dict[tuple[str, int], CorruptRead] = {}

    def __bool__(self) -> bool:
        return bool(self._reads)

    def __iter__(self) -> Iterator[CorruptRead]:
        return iter(list(self._reads.values()))

    def add(self, error: CorruptFile, *, offset: int, max_bytes: int, committed: bool, is_remote: bool) -> None:
        self._reads[error.where, error.position] = CorruptRead(
            offset=offset, max_bytes=max_bytes, committed=committed, is_remote=is_remote, detail=str(error)
        )

    def update(self, read: CorruptRead, error: CorruptFile) -> None:
        """Note that *read* has failed again with *error*, which may name another place."""
        self.remove(read)
        self._reads = {(error.where, error.position): replace(read, detail=str(error))} | self._reads

    def remove(self, read: CorruptRead) -> None:
        self._reads = {place: other for place, other in self._reads.items() if other is not read}

    def note_remote_success(self, offset: int, *, committed: bool) -> None:
        """Forget the reads that this one has repeated. Only one with *committed* uses the transaction indexes."""
        for read in self:
            if read.is_remote and read.offset == offset and (committed or not read.committed):
                self.remove(read)

    def find_first(self, log_start: int) -> CorruptRead | None:
        """Return the read to report. A local file can outlast the offset from which a read has reached it."""
        return next((read for read in self if read.offset >= log_start or not read.is_remote), None)


# --- A consumer's failed read of a segment in an archive storage class. No I/O.
_REPORT_MS = 300_000
"""Kafka's default `max.poll.interval.ms`. A consumer that still needs the offset tries again within this time."""


@dataclass(frozen=True, slots=True)
class FrozenRead:
    """The segment is intact, so unlike damage, it is a problem only while a consumer waits for it."""

    offset: int
    detail: str
    failed_ms: int
    """A monotonic time."""

    def is_recent(self, now_ms: int) -> bool:
        return now_ms - self.failed_ms <= _REPORT_MS


# --- Decides whether the remote reads of a partition are failing or only slow. No I/O.
REMOTE_UNAVAILABLE_MS = 30_000
"""After remote reads have gone unanswered for this long, fetches return KAFKA_STORAGE_ERROR instead of no records."""


class UnansweredReads:
    """The remote reads of a partition since the last one that was answered. Times are monotonic."""

    __slots__ = ("_attempt_ms", "_has_failed", "_last_download_ms", "_since_ms")

    def __init__(self, now_ms: int, last_download_ms: Callable[[], int]) -> None:
        """*last_download_ms* returns when data last arrived from the bucket, for any partition."""
        self._since_ms = self._attempt_ms = now_ms
        self._last_download_ms = last_download_ms
        self._has_failed = False

    def record_attempt(self, now_ms: int) -> None:
        if now_ms - self._attempt_ms > REMOTE_UNAVAILABLE_MS:  # An old failure says nothing about the present.
            self._since_ms = now_ms
            self._has_failed = False
        self._attempt_ms = now_ms

    def record_failure(self) -> None:
        self._has_failed = True

    def is_unavailable(self, now_ms: int) -> bool:
        """Return whether reads have failed for 30 s or nothing has arrived for 30 s, with a recent attempt.

        A read that waits for its share of the bandwidth is not unanswered, however long that takes.
        """
        if now_ms - self._attempt_ms > REMOTE_UNAVAILABLE_MS or now_ms - self._since_ms <= REMOTE_UNAVAILABLE_MS:
            return False
        return self._has_failed or now_ms - self._last_download_ms() > REMOTE_UNAVAILABLE_MS

"""Flushing a log: a thread runs fsync, then the event loop advances the flushed offset (Kafka's recovery point)."""

import errno
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.errors import DiskFull, TierdError
from tierd.base.files import Disk, FsyncErrors, fsync_each
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.format.file_names import PARTITION_METADATA, Suffix, snapshot_file
from tierd.storage.format.journal_file import ENTRY_HEADER_BYTES, encode_entry_header
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList

if TYPE_CHECKING:
    from tierd.storage.log.log import Log

log = logging.getLogger(__name__)

_THREADS = 4
_NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE})
"""These come only from opening a file, so no fsync was attempted."""


class LogEnd(NamedTuple):
    """Where a log once ended: at `position` in the segment at `base`."""

    offset: int
    base: int
    position: int
    stable: int | None
    """The last stable offset there, if it is known."""


@dataclass(slots=True)
class FlushJob:
    """The fsync calls that make all offsets below `upto` durable."""

    upto: int
    sealed: int
    """After the job, closed segments below this offset are durable with their indexes and snapshots."""
    directory: Path
    _disk: Disk = field(repr=False)
    _files: tuple[Path, ...] = field(repr=False)
    names: bool
    """Whether the partition directory needs an fsync too."""
    parent: Path | None = field(repr=False)
    """The data directory, if its entry for the partition directory may not be durable yet."""
    end: LogEnd | None = None
    """Where `upto` is, unless an earlier flush has reached it."""
    also: Callable[[], None] | None = field(default=None, repr=False)
    """Extra work for the same thread. It must not raise."""
    failed: bool = False
    put_off: bool = False
    """Whether the open file limit deferred the job. A later job covers the same files."""
    rewinds: int = 0
    """How often the log had been rewound when the job was created."""

    def run(self) -> None:
        """Run the job once, in a worker thread. Raise FlushDeferred at the open file limit. Raise StorageFailed if
        fsync fails: the kernel has then dropped the dirty pages, so a retry would prove nothing."""
        if self.also is not None:
            self.also()
        self._complete(fsync_each(self._disk, self._files))

    def _complete(self, errors: FsyncErrors) -> None:
        """Flush the directories, unless *errors*, from the fsync calls of the files, fail or defer the job."""
        try:
            if errors:
                self._raise_worst(errors)
            if self.names:
                with suppress(FileNotFoundError):  # the partition was deleted meanwhile
                    self._disk.fsync_dir(self.directory)
            if self.parent is not None:
                self._disk.fsync_dir(self.parent)
        except (OSError, DiskFull) as error:
            if _is_descriptor_limit(error):
                self.put_off = True
                raise FlushDeferred(f"flush of {self.directory} is deferred: {error}") from error
            self.failed = True
            raise StorageFailed(f"{self.directory}: flush failed: {error}; restart to recover from the disk") from error

    def _raise_worst(self, errors: FsyncErrors) -> None:
        """A write error is reported only once, so a file that could not be opened must not hide it.

        A missing file is optional, or its segment or partition was deleted meanwhile.
        """
        own = (errors[path] for path in self._files if path in errors)
        if failures := [error for error in own if not isinstance(error, FileNotFoundError)]:
            raise min(failures, key=_is_descriptor_limit)


def _is_descriptor_limit(error: OSError | DiskFull) -> bool:
    return isinstance(error, OSError) and error.errno in _NO_DESCRIPTOR


def run_together(jobs: Sequence[FlushJob]) -> dict[int, FlushDeferred | StorageFailed]:
    """Like `run` for each job, with one `fsync_files` per disk. Return the errors by the index of their job."""
    files: dict[Disk, list[Path]] = {}
    for job in jobs:
        if job.also is not None:
            job.also()
        files.setdefault(job._disk, []).extend(job._files)
    errors = {path: error for disk, paths in files.items() for path, error in disk.fsync_files(paths).items()}
    failures: dict[int, FlushDeferred | StorageFailed] = {}
    for at, job in enumerate(jobs):
        try:
            job._complete(errors)
        except (FlushDeferred, StorageFailed) as error:
            failures[at] = error
    return failures


class LogDurability:
    """Makes the appends of one log durable, by a flush or through the commit journal. Event loop thread only.

    Only this class changes `Log.durable_end`. If the topic exposes only durable records, it also advances the high
    watermark and the last stable offset.
    """

    __slots__ = (
        "_flushed_ms", "_is_name_durable", "_log", "_mark", "_parent", "_rewinds", "_segments", "_snapshot_base",
        "point", "sealed",
    )  # fmt: skip

    def __init__(self, target: Log, segments: SegmentList, recovery_point: int) -> None:
        self._log = target
        self._segments = segments
        # If the flushed offset came from a flush of the then active segment, only that segment's batches are known to
        # be durable. `sealed` is below the first segment if older ones were removed before they were flushed.
        before = max(recovery_point - 1, 0)
        self.sealed = min(segments[segments.find(before)].base, before)
        """The offset below which closed segments are durable with their indexes and snapshots."""
        self.point = recovery_point
        """The flushed offset: all batches below it are durable without the commit journal."""
        self._parent: Path | None = target.directory.parent
        self._rewinds = 0
        self._snapshot_base = 0
        """The base offset of a segment whose snapshot is durable, although it may be above `sealed`."""
        self._is_name_durable = False
        """Whether the directory entry of the active segment is durable."""
        self._flushed_ms = target._context.clock.monotonic_ms()
        """Monotonic time of the last flush or commit."""
        self._mark: LogEnd | None = None
        """Where `durable_end` is in the files, if that is known."""

    def unflushed(self, *, active: bool = False, rechecks_file: bool = True) -> FlushJob | None:
        """Return a job that flushes the closed segments (and the *active* one), or None if they are durable.

        It is called shortly after appends, so it checks that they have reached the file, and has the next append check
        again. Only the appends between these two checks can be acknowledged into a removed file.

        Without *rechecks_file*, the check is skipped if nothing was appended since the last one. Use that only if the
        file is read afterwards.
        """
        target = self._log
        if rechecks_file or target.integrity.is_active_checked:
            target.integrity.check_active_file()
        target.integrity.is_active_checked = False
        if target.failed is not None:
            return None
        job = self._plan_job(target.log_end if active else None)
        if job is not None and job.upto == target.log_end:
            job.end = self.mark_end()
        elif job is not None and job.upto == job.sealed:
            job.end = LogEnd(job.upto, job.sealed, 0, None)
        if job is not None and job.sealed > self.sealed:
            job.also = target._txn_inventory.update(self._segments.closed)
        return job

    def _plan_job(self, active_to: int | None, *, closing: bool = False) -> FlushJob | None:
        """Return a job for the unflushed closed segments, or None if there is nothing to flush. *active_to*, the log
        end offset, adds the active `.log`; *closing* adds its other files too."""
        segments, disk = self._segments, self._log._context.disk
        files: list[Path] = []
        first = segments.first
        if first.base > self.sealed:  # unflushed segments were removed; this snapshot has their producer state
            files.append(first.directory / snapshot_file(first.base))
        for i in range(segments.find(self.sealed), len(segments) - 1):
            next_base = segments[i + 1].base
            if next_base > self.sealed:
                files += _files(segments[i], next_base)
        active = segments.active
        names = bool(files) or closing or not self._is_name_durable
        upto = max(self.point, active.base)
        durable_to = active.base if closing else upto  # earlier flushes of the active segment covered only its `.log`
        if active_to is not None and active_to > durable_to:
            files += _files(active, active_to) if closing else [active.handle.path]
            upto = max(upto, active_to)
        if not files:
            return None
        if self._parent is not None:
            files.append(active.directory / PARTITION_METADATA)
        return FlushJob(
            upto, active.base, active.directory, disk, tuple(files), names, self._parent, rewinds=self._rewinds
        )

    def flush_due(self, now_monotonic_ms: int) -> bool:
        """Return whether the topic's flush settings call for a commit now."""
        target = self._log
        behind = target.log_end - target.durable_end if target._has_own_files else 0
        if not behind:
            return False
        messages, ms = target.settings.flush_messages, target.settings.flush_ms
        return (
            target.settings.visible_when_durable
            or (messages is not None and behind >= messages)
            or (ms is not None and now_monotonic_ms - self._flushed_ms >= ms)
        )

    def flushed(self, job: FlushJob) -> None:
        """Advance the flushed offset after *job* has run, or reject further appends if it failed."""
        if job.directory != self._log.directory:
            return  # the log moved to another data directory, which made all of it durable
        if job.put_off or not (job.failed or job.rewinds == self._rewinds):
            return
        if job.failed:
            self._log.failed = "fsync failed, so the state of the log on disk is unknown"
            return
        self.point = max(self.point, job.upto)
        if job.sealed >= self.sealed:
            self.sealed = job.sealed
            self._is_name_durable = self._is_name_durable or job.names
        self._flushed_ms = self._log._context.clock.monotonic_ms()
        if job.parent is not None:
            self._parent = None
        if job.end is not None:
            self._advance_durable_end(job.end)

    def prepare_close(self) -> FlushJob | None:
        """Trim the active segment and write a final snapshot. Run the returned job, then call `flushed`."""
        target = self._log
        target.integrity.check_active_file()
        active = self._segments.active
        if target.failed is not None or active.builder is None:
            return None
        active.seal(target._context.disk)
        if target.log_end > self._segments.first.base and target.log_end not in target._snapshots:
            target._snapshots.write(target.log_end, target._producers)
        has_changed = target._snapshots.has_written  # an append or a recovery has led to a new snapshot by now
        job = self._plan_job(target.log_end, closing=has_changed)
        save_inventory = target._txn_inventory.update(self._segments, recompute=True)
        if job is not None:
            job.end, job.also = self.mark_end(), save_inventory
        elif save_inventory is not None:
            save_inventory()
        return job

    def memory_below(self, offset: int) -> Callable[[], None] | None:
        """Return a function that fsyncs the producer snapshot needed once the segments below *offset* are removed, or
        None if it is already durable. Run it, in any thread, before removing them. It raises DiskFull, OSError."""
        segments, disk = self._segments, self._log._context.disk
        base = segments[segments.find(offset)].base
        if base <= max(self.sealed, self._snapshot_base, segments.first.base):
            return None
        path = segments.first.directory / snapshot_file(base)

        def flush_snapshot() -> None:
            try:
                disk.fsync_file(path)
            except FileNotFoundError:
                return  # the log has moved, which made it durable, or there is no snapshot
            disk.fsync_dir(path.parent)
            self._snapshot_base = base

        return flush_snapshot

    def flush_snapshot_for(self, offset: int) -> None:
        """Run the function of `memory_below` in this thread."""
        flush_snapshot = self.memory_below(offset)
        if flush_snapshot is not None:
            flush_snapshot()

    def mark_end(self) -> LogEnd:
        active = self._segments.active
        return LogEnd(self._log.log_end, active.base, active.size_bytes, self._log._stable)

    def copy_pending(self, pieces: list[bytes], max_bytes: int) -> int | None:
        """Add journal entries for the batches from `durable_end` on to *pieces*, and return their size.

        Return None if the log must be flushed instead, for example because they would exceed *max_bytes*.
        """
        target = self._log
        mark, segments = self._mark, self._segments
        if mark is None or target.failed is not None:
            return None
        first = len(segments) - 1 if mark.base == segments.active.base else segments.find(mark.base)
        if segments[first].base != mark.base:
            return None
        added: list[bytes] = []
        position, total_bytes = mark.position, 0
        for at, segment in enumerate(segments.since(first), first):
            if (size_bytes := segment.size_bytes - position) > 0:
                total_bytes += ENTRY_HEADER_BYTES + size_bytes
                if total_bytes > max_bytes or (batches := _read_back(segment, position, size_bytes)) is None:
                    return None
                place = segment.base, segments.next_base(at) or target.log_end, position, size_bytes
                added += encode_entry_header(target.topic_id.raw, target.name.partition, *place), batches
            position = 0
        if not added and target.durable_end < target.log_end:
            return None  # Lost offsets were skipped, which only the name of the new segment records.
        pieces += added
        return total_bytes

    def journaled(self, end: LogEnd) -> None:
        """Record that the commit journal has the batches up to *end*."""
        self._flushed_ms = self._log._context.clock.monotonic_ms()
        self._advance_durable_end(end)

    def _advance_durable_end(self, end: LogEnd) -> None:
        target = self._log
        if end.offset >= target.durable_end:
            target.durable_end, self._mark = end.offset, end
        if target._wait_for_flush and not target.waits_for_bucket:
            if end.offset > target.high_watermark:
                target.high_watermark = end.offset
                if end.base == (active := self._segments.active).base:
                    active.hint(end.offset, end.position)  # where reads stop
            if end.stable is not None and end.stable > target.last_stable:
                target.last_stable = end.stable

    def restart(self, offset: int) -> None:
        """Record that the log was reset to one durable, empty segment at *offset*."""
        self.point = self.sealed = offset
        self._is_name_durable = True
        self.reset_durable_end()

    def rewind(self, offset: int) -> None:
        """Record that the log now ends with a new segment at *offset*. Jobs in progress no longer count."""
        self.point = min(self.point, offset)
        self.sealed = min(self.sealed, max(offset - 1, 0))  # the snapshot at *offset* is new
        self._snapshot_base = 0
        self._is_name_durable = False
        self._rewinds += 1
        self.reset_durable_end()

    def rehome(self) -> None:
        """Record that the log has moved to a directory where all of it is durable."""
        self.point, self.sealed = self._log.log_end, self._segments.active.base
        self._is_name_durable, self._parent = True, None
        self.reset_durable_end()

    def reset_durable_end(self) -> None:
        """Forget what was journaled, because the flushed offset has been reset."""
        self._log.durable_end = self.point
        self._mark = self.mark_end() if self._log.durable_end == self._log.log_end else None


def _read_back(segment: Segment, position: int, size_bytes: int) -> bytes | None:
    """Return recent appends, which are in the page cache, or None if the file does not have them."""
    try:
        fd = segment.handle.acquire()
    except OSError:
        return None
    try:
        batches = os.pread(fd, size_bytes, position)
    except OSError:
        return None
    finally:
        segment.handle.release()
    return batches if len(batches) == size_bytes else None


def _files(segment: Segment, end: int) -> list[Path]:
    suffixes = [Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX]
    if segment.has_txn_index:
        suffixes.append(Suffix.TXN_INDEX)
    return [*map(segment.path, suffixes), segment.directory / snapshot_file(end)]


def flush_to_ends(logs: Iterable[Log]) -> None:
    """Flush *logs* up to their ends, at startup. Raises DiskFull, OSError."""
    jobs = {one: job for one in logs if (job := one.durability.unflushed(active=True)) is not None}
    with ThreadPoolExecutor(_THREADS, thread_name_prefix="flush") as threads:
        for partition_log, running in [(one, threads.submit(job.run)) for one, job in jobs.items()]:
            if (error := running.exception()) is not None:
                raise error.__cause__ or error
            partition_log.durability.flushed(jobs[partition_log])


def flush_all(logs: Iterable[Log]) -> bool:
    """Flush all *logs* for a clean shutdown, and return whether all of them are durable."""
    all_durable = True
    jobs: list[tuple[Log, FlushJob]] = []
    for partition_log in logs:
        try:
            job = partition_log.durability.prepare_close()
        except (TierdError, OSError) as error:
            log.error("cannot close the log cleanly: %s", error, extra={"partition": str(partition_log.name)})
            all_durable = False
            continue
        all_durable = all_durable and partition_log.failed is None
        if job is not None:
            jobs.append((partition_log, job))
    with ThreadPoolExecutor(_THREADS, thread_name_prefix="flush") as threads:
        all_durable = all(list(threads.map(_run, [job for _, job in jobs]))) and all_durable
    for partition_log, job in jobs:
        partition_log.durability.flushed(job)
    return all_durable


def _run(job: FlushJob) -> bool:
    try:
        job.run()
    except TierdError as error:
        log.error("%s", error)
        return False
    return True

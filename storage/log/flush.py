"""Flushing a log: a thread runs fsync, then the event loop advances the flushed offset (Kafka's recovery point)."""

import errno
import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.errors import DiskFull, TierdError
from tierd.base.files import Disk, FsyncErrors, fsync_each
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.format.file_names import PARTITION_METADATA, Suffix, snapshot_file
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


class FlushState:
    """Tracks how much of one log is flushed in its segments. Event loop thread only."""

    __slots__ = ("_is_name_durable", "_parent", "_rewinds", "_snapshot_base", "flushed_ms", "point", "sealed")

    def __init__(self, point: int, sealed: int, now_ms: int, parent: Path | None) -> None:
        self.point = point
        """The flushed offset: all batches below it are durable without the commit journal."""
        self.sealed = sealed
        """Closed segments below this offset are durable with their indexes and snapshots."""
        self._parent = parent
        self._rewinds = 0
        self._snapshot_base = 0
        """The base offset of a segment whose snapshot is durable, although it may be above `sealed`."""
        self._is_name_durable = False
        """Whether the directory entry of the active segment is durable."""
        self.flushed_ms = now_ms
        """Monotonic time of the last flush or commit."""

    def job(
        self, segments: SegmentList, disk: Disk, *, active_to: int | None = None, closing: bool = False
    ) -> FlushJob | None:
        """Return a job for the unflushed closed segments, or None if there is nothing to flush. *active_to*, the log
        end offset, adds the active `.log`; *closing* adds its other files too."""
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

    def memory_below(self, segments: SegmentList, disk: Disk, offset: int) -> Callable[[], None] | None:
        """Return a function that fsyncs the producer snapshot needed once the segments below *offset* are removed, or
        None if it is already durable. See `Log.memory_below`."""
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

    def restart(self, offset: int) -> None:
        """Record that the log was reset to one durable, empty segment at *offset*."""
        self.point = self.sealed = offset
        self._is_name_durable = True

    def rewind(self, offset: int) -> None:
        """Record that the log now ends with a new segment at *offset*. Jobs in progress no longer count."""
        self.point = min(self.point, offset)
        self.sealed = min(self.sealed, max(offset - 1, 0))  # the snapshot at *offset* is new
        self._snapshot_base = 0
        self._is_name_durable = False
        self._rewinds += 1

    def is_current(self, job: FlushJob) -> bool:
        return job.rewinds == self._rewinds

    def rehome(self, log_end: int, active_base: int) -> None:
        """Record that the log has moved to a directory where all of it is durable."""
        self.point, self.sealed = log_end, active_base
        self._is_name_durable, self._parent = True, None

    def done(self, job: FlushJob, now_ms: int) -> None:
        """Advance the flushed offset after *job* has succeeded."""
        self.point = max(self.point, job.upto)
        if job.sealed >= self.sealed:
            self.sealed = job.sealed
            self._is_name_durable = self._is_name_durable or job.names
        self.flushed_ms = now_ms
        if job.parent is not None:
            self._parent = None


def flush_due(settings: TopicSettings, behind: int, quiet_ms: int) -> bool:
    """Return whether *behind* unflushed records need a flush, *quiet_ms* after the previous one."""
    if not behind:
        return False
    messages, ms = settings.flush_messages, settings.flush_ms
    return (
        settings.visible_when_durable
        or (messages is not None and behind >= messages)
        or (ms is not None and quiet_ms >= ms)
    )


def _files(segment: Segment, end: int) -> list[Path]:
    suffixes = [Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX]
    if segment.has_txn_index:
        suffixes.append(Suffix.TXN_INDEX)
    return [*map(segment.path, suffixes), segment.directory / snapshot_file(end)]


def flush_to_ends(logs: Iterable[Log]) -> None:
    """Flush *logs* up to their ends, at startup. Raises DiskFull, OSError."""
    jobs = {one: job for one in logs if (job := one.unflushed(active=True)) is not None}
    with ThreadPoolExecutor(_THREADS, thread_name_prefix="flush") as threads:
        for partition_log, running in [(one, threads.submit(job.run)) for one, job in jobs.items()]:
            if (error := running.exception()) is not None:
                raise error.__cause__ or error
            partition_log.flushed(jobs[partition_log])


def flush_all(logs: Iterable[Log]) -> bool:
    """Flush all *logs* for a clean shutdown, and return whether all of them are durable."""
    all_durable = True
    jobs: list[tuple[Log, FlushJob]] = []
    for partition_log in logs:
        try:
            job = partition_log.prepare_close()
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
        partition_log.flushed(job)
    return all_durable


def _run(job: FlushJob) -> bool:
    try:
        job.run()
    except TierdError as error:
        log.error("%s", error)
        return False
    return True

"""Runs a restore. Segments are downloaded and partitions are finished in parallel, and reruns resume."""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull, StartRefused
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import TopicPartition
from tierd.config.input_files import stat_nearest
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segment_download import fetch_segment, is_restored
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.segments.replacements import require_current
from tierd.reader.segments.segment_objects import NO_CACHE, SegmentCache
from tierd.recovery.restore.journal import RestoreJournal
from tierd.recovery.restore.partition_directory import (
    PartitionDirectory,
    RestoredPartition,
    find_missing_offsets,
    is_outdated,
)
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.remote.errors import NotFound
from tierd.remote.format.heads import ALL_OFFSETS, HEAD, HeadFields
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.wrappers.overlay import find_local_file
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import encode_checkpoint, encode_clean_shutdown
from tierd.storage.fs.node_and_topic_ids import read_topic_id

log = logging.getLogger(__name__)

_NO_BROKER_EPOCH = -1
_SLACK_BYTES = 64 * 1024 * 1024
"""Allowance for checkpoints, directories and partly filled blocks, which the plan does not count."""
_FINISH_BYTES_PER_SEGMENT = 1_024
"""Finishing a partition keeps the names and offsets of all of its files in memory."""


@dataclass(frozen=True, slots=True)
class RestoreProgress:
    segments_done: int
    segments: int
    bytes_done: int
    bytes: int
    """The total size of the `.log` files that this run downloads."""
    detail: str


@dataclass(slots=True)
class _PartitionJob:
    folder: PartitionDirectory
    missing: list[range] = field(default_factory=list)
    """The indexes of the prefixes to download."""
    steps_left: int = 0

    def add(self, at: int) -> None:
        continued = self.missing.pop().start if self.missing and self.missing[-1].stop == at else at
        self.missing.append(range(continued, at + 1))
        self.steps_left += 1

    @property
    def steps(self) -> Iterable[int | None]:
        """The indexes to download, or a single None if there is none."""
        return chain.from_iterable(self.missing) if self.missing else [None]


@dataclass(slots=True)
class Restorer:
    """Restores the partitions of a plan from the bucket into the data directory *root*.

    Call `run` once. The caller must have created and locked *root*.
    """

    bucket: Bucket
    disk: Disk
    root: Path
    plan: RestorePlan
    journal: RestoreJournal
    threads: int | None
    """Limits the segments that are downloaded at once, and the requests for each. None: the scheduler decides."""
    report: Callable[[RestoreProgress], None]
    generate: Callable[[Sequence[RestoredPartition]], Mapping[TopicPartition, int]] = lambda _: {}
    """Durably creates further partitions that depend on the restored ones, and returns their log end offsets."""
    cache: SegmentCache = NO_CACHE
    """What the bucket scan has already read of the segments."""
    _segments: int = 0
    _bytes: int = 0
    _done: int = 0
    _received_bytes: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def run(self) -> list[RestoredPartition]:
        """Restore every partition of the plan.

        Raises StartRefused if the target has a directory of another topic with the same name. Raises KeyMissing,
        RemoteUnavailable, SegmentReplaced, DiskFull or OSError, after which another run can resume.
        """
        steps = ((job, at) for job in self._find_remaining_work() for at in job.steps)
        with use_priority(Priority.BULK), stoppable_group(self.bucket, self.threads) as (self.bucket, group):
            restored = [result for result in group.imap(lambda step: self._run_step(*step), steps) if result]
        self.disk.fsync_dir(self.root)  # the renamed directories must be durable before the checkpoints
        self._write_checkpoints(restored, self.generate(restored))
        return restored

    def _find_remaining_work(self) -> list[_PartitionJob]:
        """List the segments that remain to be downloaded, and check the free disk space."""
        jobs, needed = [], 0
        for folder in _list_folders(self.root, self.plan, self.journal):
            is_finished = _is_finished(folder)
            if path_exists(folder.final) and not is_finished:
                self.disk.replace(folder.final, folder.path)
                self.disk.fsync_dir(self.root)
            jobs.append(job := _PartitionJob(folder))
            for at, segment in () if is_finished else _find_unrestored(folder.plan, folder.path):
                job.add(at)
                self._bytes += segment.size_bytes
                needed += (
                    segment.size_bytes + segment.indexes_bytes - count_local_bytes(self.bucket, [segment], self.root)
                )
            self._segments += job.steps_left
        check_free_space(self.disk, self.root, needed)
        return jobs

    def _run_step(self, job: _PartitionJob, at: int | None) -> RestoredPartition | None:
        """Download one segment. The step that ends last also finishes the partition, and returns its result."""
        folder = job.folder
        if at is not None:
            self.disk.mkdir(folder.path)
            if (error := self._fetch(folder, at)) is not None:
                folder.failed[folder.plan.prefixes[at].base] = error
        with self._lock:
            job.steps_left -= 1
            is_last = job.steps_left <= 0
        return self._finish(folder) if is_last else None

    def _fetch(self, folder: PartitionDirectory, at: int) -> str | None:
        """Download one segment. Return the error text if it is missing or corrupt."""
        received_bytes = 0

        def count(size_bytes: int) -> None:
            nonlocal received_bytes
            received_bytes += size_bytes
            self._report_progress(folder.plan, size_bytes)

        def fetch() -> None:
            prefixes, limit = folder.plan.prefixes, self.threads
            fetch_segment(self.bucket, self.disk, folder.path, prefixes, at, count, cache=self.cache, max_ranges=limit)

        try:
            try:
                fetch()
            except CorruptFile as error:  # it may have been damaged in transit
                log.warning("downloading a corrupt segment again: %s", error)
                self._report_progress(folder.plan, -received_bytes)
                fetch()
        except (NotFound, CorruptFile) as error:
            for prefix in folder.plan.prefixes[max(at - 1, 0) : at + 1]:  # a cut needs the previous producer snapshot
                require_current(self.bucket, prefix.segment)
            return str(error)
        self._report_progress(folder.plan, 0, done=1)
        return None

    def _report_progress(self, plan: PartitionRestorePlan, size_bytes: int, *, done: int = 0) -> None:
        with self._lock:
            self._received_bytes += size_bytes
            self._done += done
            self.report(RestoreProgress(self._done, self._segments, self._received_bytes, self._bytes, str(plan.name)))

    def _finish(self, folder: PartitionDirectory) -> RestoredPartition:
        if folder.failed and not folder.plan.undeleted:
            folder = self._without_expired(folder)
        with self.bucket.transfers.memory.reserve(_FINISH_BYTES_PER_SEGMENT * len(folder.plan.prefixes)):
            if not path_exists(folder.final):
                if not path_exists(folder.path):
                    self.disk.mkdir(folder.path)
                folder.finish(self.disk)
            missing = list(find_missing_offsets(folder.final, folder.plan))
            restored = folder.result(missing)
            if folder.needs_gap_file:
                folder.record_gaps(self.disk, restored, missing)
            return restored

    def _without_expired(self, folder: PartitionDirectory) -> PartitionDirectory:
        """Start the log where a new restore would, if a segment has failed because it has expired in the meantime.

        The partition's metadata object (its head) records a new log start offset before any object below it is deleted.
        """
        head = self._read_head(folder.plan)
        if head is None or not any(p.base in folder.failed and p.stop <= head.log_start for p in folder.plan.prefixes):
            return folder
        return replace(folder, plan=folder.plan.start_at(head.log_start))

    def _read_head(self, plan: PartitionRestorePlan) -> HeadFields | None:
        store, keys = self.bucket.store, self.bucket.keys
        try:
            return HEAD.now(store, keys.head(plan.source_topic, plan.source.topic_id, plan.name.partition), None)[0]
        except CorruptFile:  # already reported by the bucket scan
            return None

    def _write_checkpoints(
        self, restored: list[RestoredPartition], generated_ends: Mapping[TopicPartition, int]
    ) -> None:
        """Write the checkpoints of a clean shutdown, so that a broker starts without log recovery."""
        ends = {result.plan.name: result.log_end for result in restored} | dict(generated_ends)
        starts = dict.fromkeys(generated_ends, 0) | {result.plan.name: result.log_start for result in restored}
        for name, offsets in (
            (file_names.LOG_START_CHECKPOINT, starts),
            (file_names.REPLICATION_CHECKPOINT, ends),
            (file_names.RECOVERY_POINT_CHECKPOINT, ends),
        ):
            write_atomically(self.disk, self.root / name, encode_checkpoint(offsets))
        # Without a record of earlier compaction, a new archive of these logs would report its holes as lost records.
        cleaned = {
            result.plan.name: max(warning.stop for warning in result.warnings)
            for result in restored
            if result.warnings and result.plan.evidence.compacted_below != ALL_OFFSETS
        }
        if cleaned:
            write_atomically(self.disk, self.root / file_names.CLEANER_CHECKPOINT, encode_checkpoint(cleaned))
        write_atomically(self.disk, self.root / file_names.CLEAN_SHUTDOWN, encode_clean_shutdown(_NO_BROKER_EPOCH))


def list_remaining_segments(root: Path | None, plan: RestorePlan, journal: RestoreJournal) -> Iterator[RemoteSegment]:
    """Yield the segments that a `Restorer` would download, without changing *root*. Raises StartRefused."""
    if root is None:
        yield from (segment for partition in plan.partitions for segment in partition.segments)
        return
    for folder in _list_folders(root, plan, journal):
        if not _is_finished(folder):
            path = folder.final if path_exists(folder.final) else folder.path
            yield from (segment for _, segment in _find_unrestored(folder.plan, path))


def _list_folders(root: Path, plan: RestorePlan, journal: RestoreJournal) -> Iterator[PartitionDirectory]:
    ids, request = journal.ids, journal.asked
    for partition in plan.partitions:
        yield PartitionDirectory(
            root,
            partition,
            ids[partition.source.topic_id],
            is_for_kafka=request.is_for_kafka,
            closes_last_segment=request.is_for_kafka and request.keep_ids,
            needs_gap_file=not request.is_for_kafka and not request.keep_ids,
        )


def _is_finished(folder: PartitionDirectory) -> bool:
    if not path_exists(folder.final):
        return False
    if read_topic_id(folder.final) != folder.topic_id:
        raise StartRefused(f"{folder.final} belongs to another topic with this name; restore elsewhere")
    return not (folder.lacks_segments() or folder.lacks_markers())


def _find_unrestored(plan: PartitionRestorePlan, path: Path) -> Iterator[tuple[int, RemoteSegment]]:
    """Yield the segments that the directory *path* lacks, each with its index in `prefixes`."""
    is_started = path_exists(path)
    for at, prefix in enumerate(plan.prefixes):
        if not (is_started and is_restored(path, prefix)) or is_outdated(path, prefix):
            yield at, prefix.segment


def count_local_bytes(bucket: Bucket, segments: Iterable[RemoteSegment], root: Path) -> int:
    """Return the size of the *segments* that a conversion of the WAL has already put on the file system of *root*."""
    paths = filter(None, (find_local_file(bucket.store, segment.log_key) for segment in segments))
    return sum(status.st_size for status in map(Path.stat, paths) if status.st_dev == stat_nearest(root)[1].st_dev)


def check_free_space(disk: Disk, root: Path, size_bytes: int) -> None:
    """Raise DiskFull if *size_bytes* of segments do not fit into *root*, which need not exist yet."""
    free = disk.free_bytes(next(path for path in (root, *root.parents) if path_exists(path)))
    if size_bytes and size_bytes + _SLACK_BYTES > free:
        raise DiskFull(
            f"not enough space in {root}: {size_bytes + _SLACK_BYTES} bytes are needed and {free} are free; free "
            "some space, or restore fewer topics with --topic"
        )

"""Runs a restore. Segments are downloaded in parallel, partitions are finished in order, and reruns resume."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import CorruptFile, DiskFull, StartRefused
from tierd.base.ids import TopicPartition
from tierd.remote.errors import NotFound
from tierd.remote.metadata.heads import ALL_OFFSETS, Gap, read_head
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.checkpoint_files import encode_checkpoint
from tierd.storage.format.metadata_files import encode_clean_shutdown
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.tiering.restore.journal import RestoreJournal
from tierd.tiering.restore.partition_directory import PartitionDirectory, RestoredPartition, find_missing_offsets
from tierd.tiering.restore.plan import PartitionPlan, RestorePlan
from tierd.tiering.restore.segment_download import fetch_segment, is_restored

log = logging.getLogger(__name__)

_NO_BROKER_EPOCH = -1
_SLACK_BYTES = 64 * 1024 * 1024
"""Allowance for checkpoints, directories and partly filled blocks, which the plan does not count."""


@dataclass(frozen=True, slots=True)
class RestoreProgress:
    segments_done: int
    segments: int
    bytes_done: int
    bytes: int
    """The total size of the `.log` files that this run downloads."""
    detail: str


@dataclass(frozen=True, slots=True)
class _Step:
    """The download of one segment or, if *base* is None, the end of a partition."""

    folder: PartitionDirectory
    base: int | None
    work: Future[str | None] | None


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
    threads: int
    report: Callable[[RestoreProgress], None]
    generated_ends: Mapping[TopicPartition, int] = field(default_factory=dict)
    """The log end offsets of the partitions that the caller generated itself."""
    _todo: list[tuple[PartitionDirectory, list[int]]] = field(default_factory=list)
    _segments: int = 0
    _bytes: int = 0
    _done: int = 0
    _received_bytes: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def run(self) -> list[RestoredPartition]:
        """Restore every partition of the plan.

        Raises StartRefused if the target has a directory of another topic with the same name. Raises KeyMissing,
        RemoteUnavailable, DiskFull or OSError, after which another run can resume.
        """
        self._find_remaining_work()
        restored = [self._finish(folder) for folder in self._folders()]
        self._write_checkpoints(restored)
        return restored

    def _find_remaining_work(self) -> None:
        """List the segments that remain to be downloaded, and check the free disk space."""
        needed = 0
        for plan in self.plan.partitions:
            folder = PartitionDirectory(self.root, plan, self.journal.new_id(plan.source.topic_id))
            is_finished = folder.final.exists()
            if is_finished and read_topic_id(folder.final) != folder.topic_id:
                raise StartRefused(f"{folder.final} belongs to another topic with this name; restore elsewhere")
            prefixes = () if is_finished else plan.prefixes
            missing = [at for at, prefix in enumerate(prefixes) if not is_restored(folder.path, prefix)]
            self._todo.append((folder, missing))
            self._segments += len(missing)
            self._bytes += sum(plan.segments[at].size_bytes for at in missing)
            needed += sum(plan.segments[at].size_bytes + plan.segments[at].indexes_bytes for at in missing)
        free = self.disk.free_bytes(self.root)
        if needed and needed + _SLACK_BYTES > free:
            raise DiskFull(
                f"not enough space in {self.root}: {needed} bytes are needed and {free} are free; free some "
                "space, or restore fewer topics with --topic"
            )

    def _folders(self) -> Iterator[PartitionDirectory]:
        """Yield each partition once all its downloads have ended, keeping a few downloads queued ahead."""
        ahead: deque[_Step] = deque()
        with ThreadPoolExecutor(self.threads, "restore") as pool:
            try:
                for step in self._steps(pool):
                    ahead.append(step)
                    if len(ahead) > 2 * self.threads:
                        yield from self._wait_for(ahead.popleft())
                while ahead:
                    yield from self._wait_for(ahead.popleft())
            finally:
                for step in ahead:
                    if step.work is not None:
                        step.work.cancel()

    def _steps(self, pool: ThreadPoolExecutor) -> Iterator[_Step]:
        for folder, missing in self._todo:
            if not folder.final.exists():
                self.disk.mkdir(folder.path)
            for at in missing:
                yield _Step(folder, folder.plan.prefixes[at].base, pool.submit(self._fetch, folder, at))
            yield _Step(folder, None, None)

    def _wait_for(self, step: _Step) -> Iterable[PartitionDirectory]:
        if step.base is None or step.work is None:
            return [step.folder]
        failed = step.work.result()
        if failed is not None:
            step.folder.failed[step.base] = failed
        return []

    def _fetch(self, folder: PartitionDirectory, at: int) -> str | None:
        """Download one segment. Return the error text if it is missing or corrupt."""
        received_bytes = 0

        def count(size_bytes: int) -> None:
            nonlocal received_bytes
            received_bytes += size_bytes
            self._report_progress(folder.plan, size_bytes)

        try:
            try:
                fetch_segment(self.bucket, self.disk, folder.path, folder.plan.prefixes, at, count)
            except CorruptFile as error:  # it may have been damaged in transit
                log.warning("downloading a corrupt segment again: %s", error)
                self._report_progress(folder.plan, -received_bytes)
                fetch_segment(self.bucket, self.disk, folder.path, folder.plan.prefixes, at, count)
        except (NotFound, CorruptFile) as error:
            return str(error)
        self._report_progress(folder.plan, 0, done=1)
        return None

    def _report_progress(self, plan: PartitionPlan, size_bytes: int, *, done: int = 0) -> None:
        with self._lock:
            self._received_bytes += size_bytes
            self._done += done
            self.report(RestoreProgress(self._done, self._segments, self._received_bytes, self._bytes, str(plan.name)))

    def _finish(self, folder: PartitionDirectory) -> RestoredPartition:
        if not folder.final.exists():
            folder.finish(self.disk)
        missing = list(find_missing_offsets(folder.final, folder.plan))
        found = folder.result((), missing)
        return folder.result(self._accepted_gaps(folder.plan), missing) if found.lost else found

    def _accepted_gaps(self, plan: PartitionPlan) -> tuple[Gap, ...]:
        store, keys = self.bucket.store, self.bucket.keys
        try:
            stored = read_head(store, keys, plan.source_topic, plan.source.topic_id, plan.name.partition)
        except CorruptFile:  # already reported by the bucket scan
            return ()
        return () if stored is None else stored.head.gaps

    def _write_checkpoints(self, restored: list[RestoredPartition]) -> None:
        """Write the checkpoints of a clean shutdown, so that a broker starts without log recovery."""
        ends = {result.plan.name: result.log_end for result in restored} | dict(self.generated_ends)
        starts = dict.fromkeys(self.generated_ends, 0) | {result.plan.name: result.log_start for result in restored}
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

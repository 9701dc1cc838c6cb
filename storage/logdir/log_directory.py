"""One data directory with its lock, identity, checkpoints and logs. Event loop thread only, unless noted."""

import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from uuid import uuid4

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull
from tierd.base.files import Disk, is_directory, match_paths, path_exists, write_atomically
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_names import KRAFT_LOG
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import KIB, MIB, TopicSettings
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import ZOOKEEPER_VERSION, encode_clean_shutdown
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.disk_failure import DirectoryHealth, MonitoredDisk
from tierd.storage.fs.disk_space import DiskReserve
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.fs.node_and_topic_ids import (
    load_or_assign_identity,
    placeholder_topic_id,
    read_topic_id,
    write_topic_id,
)
from tierd.storage.fs.posix_disk import make_directory
from tierd.storage.log.flush import flush_all, flush_to_ends
from tierd.storage.log.log import Log
from tierd.storage.logdir.commit_journal import CommitJournal, read_journal, replay_log
from tierd.storage.logdir.offset_checkpoints import LogStartCheckpoint, OffsetCheckpoints
from tierd.storage.logdir.partition_copy import PartitionCopy
from tierd.storage.recovery.directory_inspection import list_log_directory
from tierd.storage.recovery.log_loader import LoadedLog, PartitionCheckpoints, PartitionToLoad, load_log, load_logs
from tierd.storage.recovery.segment_recovery import rebuild_txn_index
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.index_rebuild import (
    LoadProgressMeter,
    OnProgress,
    RebuiltIndexes,
    RepairQueue,
    no_progress,
    stage_rebuilt_indexes,
)
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import DelayedFileDeleter
from tierd.storage.state.offset_gaps import GapFile
from tierd.storage.state.quarantine import LogContext, Quarantine

log = logging.getLogger(__name__)

SettingsFor = Callable[[TopicPartition], TopicSettings]
TopicIdFor = Callable[[TopicPartition], Uuid | None]

FREQUENT_CHECKPOINTS = (file_names.REPLICATION_CHECKPOINT, file_names.CLEANER_CHECKPOINT)
RARE_CHECKPOINTS = (file_names.RECOVERY_POINT_CHECKPOINT, file_names.LOG_START_CHECKPOINT)
"""These are also written immediately when an operation depends on them."""
CHECKPOINTS = (*FREQUENT_CHECKPOINTS, *RARE_CHECKPOINTS)
_CHECKPOINT_WRITE_ORDER = (
    file_names.LOG_START_CHECKPOINT,
    file_names.RECOVERY_POINT_CHECKPOINT,
    file_names.REPLICATION_CHECKPOINT,
    file_names.CLEANER_CHECKPOINT,
)

NO_TOPIC_ID = "its partition.metadata is missing or corrupt, and its topic id is unknown"
_NO_BROKER_EPOCH = -1
_REBUILD_INTERVAL_BYTES = 4 * KIB
DEFAULT_RESERVE_BYTES = 256 * MIB


def _no_topic_id(_: TopicPartition) -> Uuid | None:
    return None


def _as_unclean(partition: PartitionToLoad) -> PartitionToLoad:
    return replace(partition, given=replace(partition.given, clean=False))


class LogDirectory:
    """A locked data directory with its partition logs and checkpoints.

    Create it with `open`, or with `lock` followed by `load`, and release it with `close`.
    """

    def __init__(
        self, path: Path, disk: Disk, clock: Clock, lock: DirectoryLock, set_aside: Path, reserve: int
    ) -> None:
        self.path = path
        self.health = DirectoryHealth(path, lock.check_in_place)
        """Records a disk failure, which takes the directory offline until the next restart."""
        disk = MonitoredDisk(disk, self.health)
        self.logs: dict[TopicPartition, Log] = {}
        self.unidentified: dict[TopicPartition, Path] = {}
        """The partition directories whose topic id is unknown."""
        self.read_only: dict[TopicPartition, Log] = {}
        """The logs of `unidentified` partitions. They are never appended to, rolled or deleted."""
        self.strange: list[str] = []
        """The names of unrecognized entries, which are left untouched."""
        self._disk = disk
        self._clock = clock
        self._lock = lock
        self._files = OffsetCheckpoints(path, disk)
        self.starts = LogStartCheckpoint(self._files, self.logs)
        self._kept_rows: dict[str, dict[TopicPartition, int]] = {}
        self._reserve_bytes = reserve
        self._fds = FdCache()
        self.set_aside = Quarantine(set_aside, disk)
        self.trash = DelayedFileDeleter(disk, clock)
        """Deletes segment files after their delay."""
        self.doomed = PartitionDeleter(path, disk, clock)
        """Deletes the directories of deleted partitions."""
        self.repairs = RepairQueue()
        self.journal = CommitJournal(path, disk, reserve)
        self.needs_journal = False
        """Whether clients write to it. Its journal is then open, unless the disk was full."""
        self.context = LogContext(
            disk=disk,
            clock=clock,
            fds=self._fds,
            indexes=IndexCache(self._rebuild_indexes, partial(rebuild_txn_index, disk, self.set_aside), self.repairs),
            repairs=self.repairs,
            remake=self._rebuild_indexes,
            reserve=DiskReserve(path, disk, clock, reserve),
            set_aside=self.set_aside,
            trash=self.trash,
            persist_start=self.starts.persist,
            health=self.health,
        )
        self.directory_id: Uuid
        self.cluster_id: str
        self.zookeeper_mode = False
        """Whether it was adopted from a ZooKeeper-mode broker, which must remain able to open it."""

    @classmethod
    def open(
        cls,
        path: Path,
        disk: Disk,
        clock: Clock,
        *,
        settings_for: SettingsFor,
        node_id: int,
        cluster_id: str | None,
        set_aside: Path,
        on_progress: OnProgress = no_progress,
        topic_id_for: TopicIdFor = _no_topic_id,
        reserve_bytes: int = DEFAULT_RESERVE_BYTES,
    ) -> LogDirectory:
        """Lock the data directory and load its logs. See `lock` and `load`."""
        self = cls.lock(
            path, disk, clock, node_id=node_id, cluster_id=cluster_id, set_aside=set_aside, reserve_bytes=reserve_bytes
        )
        try:
            self.load(settings_for=settings_for, topic_id_for=topic_id_for, on_progress=on_progress)
        except BaseException:
            self.close(clean=False)
            raise
        return self

    @classmethod
    def lock(
        cls,
        path: Path,
        disk: Disk,
        clock: Clock,
        *,
        node_id: int,
        cluster_id: str | None,
        set_aside: Path,
        reserve_bytes: int = DEFAULT_RESERVE_BYTES,
    ) -> LogDirectory:
        """Create the directory if needed, lock it and establish its identity. No log is read or changed. Raises
        DiskFull, OSError, and StartRefused if it is locked or belongs to another node or cluster."""
        make_directory(disk, path)
        self = cls(path, disk, clock, DirectoryLock(path), set_aside, reserve_bytes)
        try:
            meta = load_or_assign_identity(path, disk, node_id, cluster_id)
            assert meta.directory_id is not None
            assert meta.cluster_id is not None
            self.directory_id, self.cluster_id = meta.directory_id, meta.cluster_id
            self.zookeeper_mode = meta.version == ZOOKEEPER_VERSION
        except BaseException:
            self.close(clean=False)
            raise
        return self

    def load(
        self,
        *,
        settings_for: SettingsFor,
        topic_id_for: TopicIdFor = _no_topic_id,
        on_progress: OnProgress = no_progress,
        needs_journal: bool = True,
    ) -> None:
        """Replay the commit journal, and load all logs in parallel, recovering them after an unclean shutdown.

        Safe in any thread that has exclusive use of the directory; that thread calls *settings_for* and *topic_id_for*,
        which supplies the id if `partition.metadata` is missing. After DiskFull, OSError or an error from
        *on_progress*, only `close` may be called.
        """
        started_ms = self._clock.monotonic_ms()
        marker = self.path / file_names.CLEAN_SHUTDOWN
        clean = path_exists(marker)
        points = self._files.read(file_names.RECOVERY_POINT_CHECKPOINT)
        starts = self._files.read(file_names.LOG_START_CHECKPOINT)
        cleaned = self._files.read(file_names.CLEANER_CHECKPOINT)
        to_load = []
        for tp, directory in sorted(self._list_partitions().items()):
            given = PartitionCheckpoints(
                clean=clean, recovery_point=points.get(tp, 0), log_start=starts.get(tp), cleaned_to=cleaned.get(tp)
            )
            topic_id, settings = self._resolve_topic_id(tp, directory, topic_id_for), settings_for(tp)
            if (
                topic_id is None
                and tp in self.unidentified
                and any(match_paths(directory, f"*{file_names.Suffix.LOG}"))
            ):
                topic_id, settings = placeholder_topic_id(tp.topic), replace(settings, remote_storage_enable=False)
            if topic_id is not None:
                partition = PartitionToLoad(
                    name=tp, topic_id=topic_id, directory=directory, settings=settings, given=given
                )
                to_load.append(partition)
        for topic, count in Counter(tp.topic for tp in self.unidentified).items():
            fields = {"topic": topic, "partitions": count}
            log.error("topic has no id and is read-only; see `tierd assign-ids --help`", extra=fields)
        self.needs_journal = needs_journal
        meter = LoadProgressMeter(self.path, len(to_load), on_progress)
        self._replay_and_load(to_load, meter)
        needs_watermarks = any(opened.waits_for_bucket for opened in self.logs.values())
        watermarks = self._files.read(file_names.REPLICATION_CHECKPOINT) if needs_watermarks else {}
        for tp, opened in self.logs.items():
            opened.compaction.know(cleaned.get(tp))
            opened.restore_watermark(watermarks.get(tp, 0))
        for name, rows in (
            (file_names.RECOVERY_POINT_CHECKPOINT, points),
            (file_names.LOG_START_CHECKPOINT, starts),
            (file_names.CLEANER_CHECKPOINT, cleaned),
        ):
            self._kept_rows[name] = {tp: rows[tp] for tp in self.unidentified if tp in rows}
        self.starts.kept = self._kept_rows[file_names.LOG_START_CHECKPOINT]
        self.starts.know({tp: starts[tp] for tp in self.logs if tp in starts})
        if clean:
            # The files may change from here on, so a crash must count as an unclean shutdown.
            self._disk.unlink(marker)
        self._disk.fsync_dir(self.path)  # the checkpoints just read must survive another power failure
        reread = {"segments": meter.segments_read, "bytes": meter.bytes_read}
        took_ms = self._clock.monotonic_ms() - started_ms
        log.info("logs opened", extra={"directory": str(self.path), "logs": len(to_load), **reread, "took_ms": took_ms})

    def _replay_and_load(self, to_load: list[PartitionToLoad], meter: LoadProgressMeter) -> None:
        journal = read_journal(self.path)
        replayed = {one.name: end for one in to_load if (end := replay_log(self.context, one, journal))}
        to_load = [_as_unclean(partition) if partition.name in replayed else partition for partition in to_load]
        for partition, loaded in zip(to_load, load_logs(self.context, to_load, meter), strict=True):
            if loaded.log_end < (end := replayed.get(partition.name, 0)):  # What the log lacks below it becomes a gap.
                self.set_aside.gap_file(partition.name, partition.topic_id, partition.directory).reserve(end)
            opened = self._build_log(partition, loaded)
            if partition.name in self.unidentified:
                self._register_read_only(opened)
            else:
                self.logs[partition.name] = opened
        loaded_logs = (*self.logs.values(), *self.read_only.values())
        flush_to_ends(one for one in loaded_logs if one.name in replayed or one.high_watermark < one.log_end)
        self._renew_journal(journal.next_sequence)

    def _renew_journal(self, sequence: int) -> None:
        """On a full disk, the second attempt has the space of the old files. Without a journal, each log is flushed."""
        for _ in range(2):
            if self.needs_journal:
                with suppress(DiskFull):
                    self.journal.create(sequence)
                    return
            self.journal.remove()

    def _list_partitions(self) -> dict[TopicPartition, Path]:
        """Return the partition directories, and queue the `-delete` directories for `purge`."""
        listing = list_log_directory(self.path)
        for path, marked in listing.marked.items():
            if marked.mark is file_names.DirectoryMark.DELETE:
                self.doomed.found(path)
            else:
                self.strange.append(path.name)
        self.strange = sorted((*self.strange, *listing.other))
        return dict(listing.partitions)

    def _resolve_topic_id(self, tp: TopicPartition, directory: Path, topic_id_for: TopicIdFor) -> Uuid | None:
        known = read_topic_id(directory)
        topic_id = known or topic_id_for(tp)
        if is_internal(tp.topic) and (topic_id is None or topic_id_for(tp) == placeholder_topic_id(tp.topic)):
            # Internal topics are never archived, so they need no real id, and Kafka remains free to assign one.
            return placeholder_topic_id(tp.topic)
        if topic_id is None and tp.topic == KRAFT_LOG:
            self.strange.append(directory.name)
        elif topic_id is None:
            self.unidentified[tp] = directory
        elif known is None:
            write_topic_id(directory, self._disk, topic_id)
        if topic_id is not None:  # gaps may have been recorded while the id was unknown
            self.set_aside.gap_file(tp, topic_id, directory).take_over(self._placeholder_gap_file(tp, directory))
        return topic_id

    def _placeholder_gap_file(self, tp: TopicPartition, directory: Path) -> GapFile:
        return self.set_aside.gap_file(tp, placeholder_topic_id(tp.topic), directory)

    def _register_read_only(self, opened: Log) -> None:
        opened.read_only = f"{opened.name} is read-only: {NO_TOPIC_ID}"
        self.read_only[opened.name] = opened
        opened.log_start = opened.local_start  # without a topic id, its remote segments cannot be read

    def _build_log(self, partition: PartitionToLoad, loaded: LoadedLog) -> Log:
        for cut in loaded.cuts:
            fields = {
                "partition": str(partition.name),
                "base": cut.base,
                "position": cut.position,
                "bytes": cut.size_bytes,
            }
            log.warning(
                "truncated a segment and moved the removed bytes to the set-aside directory: %s",
                cut.reason,
                extra=fields,
            )
        opened = Log(self.context, partition.name, partition.topic_id, partition.directory, partition.settings, loaded)
        for start, stop in opened.found_gaps:  # the status has the earlier ones, unless they were accepted
            log.error("offsets are lost", extra={"partition": str(partition.name), "start": start, "stop": stop})
        return opened

    def _rebuild_indexes(self, segment: Segment, size_bytes: int) -> RebuiltIndexes:
        log.warning("rebuilding a missing or corrupt index", extra={"log": segment.where})
        return stage_rebuilt_indexes(self._disk, segment, _REBUILD_INTERVAL_BYTES, size_bytes)

    # -- creating and deleting partitions --

    def make(self, tp: TopicPartition, topic_id: Uuid, settings: TopicSettings) -> Log:
        """Create an empty log for a topic that is durably registered; `adopt` then adds it to `logs`. Safe in any
        thread. Raises FileExistsError, DiskFull, OSError."""
        directory = self.path / file_names.partition_directory(tp)
        if tp in self.logs or (is_directory(directory) and any(match_paths(directory, f"*{file_names.Suffix.LOG}"))):
            raise FileExistsError(f"{directory} already contains a log")
        for name in CHECKPOINTS:  # entries of an earlier partition with this name must not apply to the new one
            self._files.strike(name, tp)
        self._placeholder_gap_file(tp, directory).forget()
        self._disk.mkdir(directory)
        if not is_internal(tp.topic) or topic_id != placeholder_topic_id(tp.topic):
            write_topic_id(directory, self._disk, topic_id)
        if self.needs_journal:  # The replay finds a log by its directory and its topic id.
            with suppress(FileNotFoundError):
                self._disk.fsync_file(directory / file_names.PARTITION_METADATA)
            self._disk.fsync_dir(self.path)
        given = PartitionCheckpoints(clean=True, log_start=0)
        found = PartitionToLoad(name=tp, topic_id=topic_id, directory=directory, settings=settings, given=given)
        return self._build_log(found, load_log(self.context, found))

    def adopt(self, made: Log) -> None:
        """Add a log returned by `make` to `logs`."""
        self.unidentified.pop(made.name, None)
        for rows in self._kept_rows.values():
            rows.pop(made.name, None)
        self.logs[made.name] = made

    def create(self, tp: TopicPartition, topic_id: Uuid, settings: TopicSettings) -> Log:
        """Create an empty log and add it to `logs`. See `make` and `adopt`."""
        created = self.make(tp, topic_id, settings)
        self.adopt(created)
        return created

    def remove(self, tp: TopicPartition) -> None:
        """Delete a partition by durably renaming its directory to a `-delete` name. `purge` removes the files."""
        self.doomed.doom(self.withdraw(tp))

    def withdraw(self, tp: TopicPartition) -> PendingDeletion:
        """Close a log and remove it from `logs`. The caller must pass the result to `doomed`."""
        self.logs[tp].close()
        self.logs[tp].forget()
        return self._detach(tp)

    def let_go(self, tp: TopicPartition) -> None:
        """Like `remove`, but leave the log open because it has moved to another data directory."""
        self.doomed.doom(self._detach(tp))

    def _detach(self, tp: TopicPartition) -> PendingDeletion:
        removed = self.logs.pop(tp)
        self.starts.forget(tp)
        return PendingDeletion(tp, file_names.partition_directory(tp), removed.settings.file_delete_delay_ms)

    def purge(self) -> int:
        """Unlink deleted files whose delay has passed, and return their number. Any thread, one call at a time."""
        return self.trash.empty() + self.doomed.purge()

    def purge_early(self, in_use: Container[str]) -> int:
        """Like `purge`, but only the files that had a path in *in_use* keep their delay. Return their size."""
        self.doomed.purge(without_delay=True)
        return self.trash.empty_except(in_use)

    # -- moving a partition here: `copy_of`, copy rounds, `take_in`, then `let_go` on the source --

    def copy_of(self, found: Log, home: LogDirectory) -> PartitionCopy:
        """Prepare to copy the log *found* from *home* into a `-future` directory here."""
        folder = file_names.marked_directory(found.name, uuid4(), file_names.DirectoryMark.FUTURE)
        return PartitionCopy(found.directory, self.path / folder, self._disk, home.health, self._reserve_bytes)

    def take_in(self, found: Log, copy: PartitionCopy) -> None:
        """Rename the complete, durable *copy* to the partition's name and switch the log to it. After DiskFull or
        OSError the log still uses its old directory, although the rename may have happened."""
        directory = self.path / file_names.partition_directory(found.name)
        if found.start_must_be_kept:
            self.starts.persist(found.name, found.log_start)
        self._disk.replace(copy.target, directory)
        self._disk.fsync_dir(self.path)
        found.rehome(self.context, directory)
        self.logs[found.name] = found

    def discard(self, tp: TopicPartition, name: str) -> None:
        """Delete the directory *name* of an abandoned move, if it exists. Raises OSError."""
        if is_directory(self.path / name):
            self.doomed.doom(PendingDeletion(tp, name, 0))

    # -- checkpoints --

    def checkpoint_job(self, files: Collection[str] = CHECKPOINTS) -> Callable[[], None]:
        """Capture the contents of the checkpoint *files*. The result writes those that changed, in any thread."""
        prepared = []
        for name in _CHECKPOINT_WRITE_ORDER:
            if name in files:
                rows = self._list_checkpoint_rows(name)
                if name != file_names.CLEANER_CHECKPOINT or rows or self._files.known(name):
                    prepared.append(self._files.prepare(name, {**self._kept_rows.get(name, {}), **rows}))

        def write() -> None:
            for write_file in prepared:
                write_file()

        return write

    def recovery_points_job(self) -> Callable[[], None]:
        """Return a `checkpoint_job` for the recovery points, below which the replay of the journal changes nothing."""
        return self.checkpoint_job([file_names.RECOVERY_POINT_CHECKPOINT] if self.needs_journal else [])

    def _list_checkpoint_rows(self, name: str) -> Mapping[TopicPartition, int]:
        logs = self.logs.items()
        if name == file_names.LOG_START_CHECKPOINT:
            return self.starts.rows()
        if name == file_names.RECOVERY_POINT_CHECKPOINT:
            return {tp: partition_log.recovery_point for tp, partition_log in logs}
        if name == file_names.REPLICATION_CHECKPOINT:
            return {tp: partition_log.high_watermark for tp, partition_log in logs}
        return {tp: to for tp, partition_log in logs if (to := partition_log.compaction.cleaned_to) is not None}

    def write_checkpoints(self) -> None:
        """Durably write all checkpoints. Raises DiskFull, OSError."""
        self.checkpoint_job()()
        self.starts.know(self.starts.rows())

    def reserve_assigned_offsets(self) -> None:
        """Record the end of each log in the state directory, if the directory has vanished.

        Its offsets are then not assigned again should the files not come back. Safe in any thread, because the logs no
        longer change.
        """
        for partition_log in list(self.logs.values()) if self.health.has_vanished else ():
            partition_log.integrity.reserve_assigned_offsets()

    def close(self, clean: bool) -> None:
        """Close all logs and unlock. With *clean*, flush them first so that the next startup needs no recovery."""
        try:
            self.health.check_identity()
            self.reserve_assigned_offsets()
            if clean and self.health.reason is None and flush_all((*self.logs.values(), *self.read_only.values())):
                self.write_checkpoints()
                write_atomically(
                    self._disk, self.path / file_names.CLEAN_SHUTDOWN, encode_clean_shutdown(_NO_BROKER_EPOCH)
                )
                self.journal.remove()
        finally:
            self.journal.close()
            for partition_log in (*self.logs.values(), *self.read_only.values()):
                partition_log.close()
            self._fds.close()
            self._lock.release()


# --- Deletion of partition directories: they get a `-delete` name at once and are removed after a delay.
@dataclass(frozen=True, slots=True)
class PendingDeletion:
    """A partition directory to delete, with its current name and the delay before its files are removed."""

    partition: TopicPartition
    folder: str
    delay_ms: int


class PartitionDeleter:
    """Deletes the partition directories of one data directory. Usable from any thread."""

    def __init__(self, path: Path, disk: Disk, clock: Clock) -> None:
        self._path = path
        self._disk = disk
        self._clock = clock
        self._waiting: deque[tuple[int, Path]] = deque()
        self._purging = threading.Lock()

    def found(self, directory: Path) -> None:
        """Queue a `-delete` directory left by an earlier run."""
        self._waiting.append((0, directory))

    def doom(self, leaving: PendingDeletion) -> None:
        """Durably rename the directory of *leaving* and queue it for `purge`. Raises DiskFull, OSError."""
        self._rename(leaving)
        self._disk.fsync_dir(self._path)

    def doom_all(self, leaving: Iterable[PendingDeletion]) -> dict[TopicPartition, DiskFull | OSError]:
        """Like `doom` for many directories with one fsync. Return the errors of those not durably renamed."""
        failed: dict[TopicPartition, DiskFull | OSError] = {}
        renamed = []
        for deletion in leaving:
            try:
                self._rename(deletion)
            except (DiskFull, OSError) as error:
                failed[deletion.partition] = error
            else:
                renamed.append(deletion.partition)
        try:
            self._disk.fsync_dir(self._path)
        except (DiskFull, OSError) as error:
            failed |= dict.fromkeys(renamed, error)
        return failed

    def _rename(self, leaving: PendingDeletion) -> None:
        target = self._path / file_names.marked_directory(leaving.partition, uuid4(), file_names.DirectoryMark.DELETE)
        self._disk.replace(self._path / leaving.folder, target)
        self._waiting.append((self._clock.monotonic_ms() + leaving.delay_ms, target))

    def purge(self, *, without_delay: bool = False) -> int:
        """Remove the directories whose delay has passed, and return the number of files."""
        count = 0
        now_ms = self._clock.monotonic_ms()
        with self._purging:
            for _ in range(len(self._waiting)):
                due_ms, directory = self._waiting.popleft()
                if due_ms > now_ms and not without_delay:
                    self._waiting.append((due_ms, directory))
                elif path_exists(directory):
                    count += self._remove(directory)
        return count

    def purge_topic(self, topic: str, is_selected: Callable[[Path], bool] = lambda _: True) -> None:
        """Durably remove the topic's selected `-delete` directories now. Raises OSError."""
        with self._purging:
            for directory in list(self._path.iterdir()):
                marked = file_names.parse_marked_directory_of(directory.name, topic)
                if marked is not None and marked.mark is file_names.DirectoryMark.DELETE and is_selected(directory):
                    self._remove(directory)
            self._disk.fsync_dir(self._path)

    def _remove(self, directory: Path) -> int:
        """Delete *directory* and return the number of files removed. Unexpected subdirectories are deleted recursively,
        because a failed unlink would take the data directory offline."""
        count = 0
        for path in list(directory.iterdir()):
            if is_directory(path) and not path.is_symlink():
                count += self._remove(path)
            else:
                self._disk.unlink(path)
                count += 1
        self._disk.rmdir(directory)
        return count

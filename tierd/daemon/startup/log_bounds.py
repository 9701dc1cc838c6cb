"""The records of each log's start and end offsets, by which a startup notices a rollback or a loss."""

import asyncio
import hashlib
import json
import logging
import mmap
import struct
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.common.ports import CutDemands, CutListener
from tierd.broker.common.tasks import iter_slices
from tierd.broker.partitions.data_dirs import NO_DIRECTORY
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry
from tierd.remote.format.wal.tables import OfflineEnd
from tierd.storage.format.file_names import (
    LEADER_EPOCH_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
    REPLICATION_CHECKPOINT,
    partition_directory,
)
from tierd.storage.format.metadata_files import encode_checkpoint, parse_epochs, read_checkpoint
from tierd.storage.fs.temporary_directories import register_runtime_file
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.tiering.interface.repairs import LogBounds, Repair, RepairKind

log = logging.getLogger(__name__)

# --- The registry's record of each log's start and end offset. It shows if a data directory has lost records since.
_KEY = "log_bounds"
_CLOSED_EPOCH = "log_bounds.closed_epoch"
_EMPTY = LogBounds()
_PARTITIONS_PER_SLICE = 200


class LogBoundsRecord:
    """The registry's record of each log's start and end offset.

    Only one thread may use it at a time. Writes raise DiskFull or OSError.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.bounds: Mapping[PartitionId, LogBounds] = _parse(registry.get(_KEY) or "{}")
        closed_epoch = registry.get(_CLOSED_EPOCH)
        self.closed_epoch = None if closed_epoch is None else int(closed_epoch)
        """The epoch of the last run that recorded the final bounds of all logs."""
        self.was_final = False
        """Whether this run has found the bounds final and current. Those of a log that it cannot open stay so."""

    def correct_log_starts(self, disk: Disk, directories: Sequence[LogDirectory]) -> list[Repair]:
        """Undo each increase of a log start offset since the clean shutdown that wrote this record.

        Call this before the logs are loaded, and only if their directories were shut down cleanly.
        """
        ids = {row.name: row.id for row in self._registry.topics()}
        repairs = []
        for directory in directories:
            starts = dict(_read_checkpoint(directory, LOG_START_CHECKPOINT))
            corrected = []
            for name, start in starts.items():
                if not start or name.topic not in ids:
                    continue
                part = PartitionId(ids[name.topic], name.partition)
                recorded = self.bounds.get(part)
                if recorded is None or start <= recorded.start:
                    continue
                if _read_last_epoch(directory, name) == self.closed_epoch:
                    starts[name] = recorded.start
                    kind = RepairKind.LOWER_LOG_START
                    corrected.append(Repair(kind, name.topic, part.topic_id, name.partition, recorded.start, start))
            if corrected:
                write_atomically(disk, directory.path / LOG_START_CHECKPOINT, encode_checkpoint(starts))
            repairs += corrected
        return repairs

    def add_missing_directories(self, directories: Sequence[LogDirectory]) -> None:
        """Record what the checkpoints say about the partitions whose directory has disappeared.

        Call this before those are created again, which removes their checkpoint entries.
        """
        present = {name for directory in directories for name in (*directory.logs, *directory.unidentified)}
        names = {row.id: row.name for row in self._registry.topics()}
        placements = self._registry.placements()
        placed = (part for part in placements if part.topic_id in names)
        by_name = {TopicPartition(names[part.topic_id], part.partition): part for part in placed}
        if not (missing := by_name.keys() - present):
            return
        found: dict[PartitionId, LogBounds] = {}
        for directory in directories:
            starts = _read_checkpoint(directory, LOG_START_CHECKPOINT)
            flushed = _read_checkpoint(directory, RECOVERY_POINT_CHECKPOINT)
            visible = _read_checkpoint(directory, REPLICATION_CHECKPOINT)
            for name in missing & {*flushed, *visible}:
                if placements[part := by_name[name]] == str(directory.directory_id):
                    bounds = LogBounds(starts.get(name, 0), max(flushed.get(name, 0), visible.get(name, 0)))
                    found[part] = bounds.merge(self.bounds.get(part, _EMPTY))
        self.save({**self.bounds, **found})
        self._registry.place(dict.fromkeys(found, NO_DIRECTORY))  # it was not moved to another Kafka broker

    def add_ends(self, ends: Mapping[PartitionId, int], partitions: PartitionManager) -> None:
        """Record those of the *ends* that the local logs do not reach."""
        beyond = {
            part: self.bounds.get(part, _EMPTY).merge(LogBounds(end=end))
            for part, end in ends.items()
            if (partition := partitions.by_id(part)) is None or end > partition.log.log_end
        }
        self.save({**self.bounds, **beyond})

    def find_beyond_logs(self, partitions: PartitionManager) -> dict[PartitionId, LogBounds]:
        """Return the recorded bounds that the local logs do not reach."""
        return {
            part: bounds
            for part, bounds in self.bounds.items()
            if (partition := partitions.by_id(part)) is None
            or bounds.start > partition.log.log_start
            or bounds.end > partition.log.log_end
        }

    def capture(self, partitions: PartitionManager) -> dict[PartitionId, LogBounds]:
        """Return the current bounds. Offline partitions and those that have not begun keep the recorded ones."""
        return self._capture_online(partitions, partitions.waiting) | self.capture_offline(partitions)

    async def capture_yielding(self, partitions: PartitionManager) -> dict[PartitionId, LogBounds]:
        """Like `capture`, but let clients be served meanwhile. The bounds need not be of one instant."""
        current: dict[PartitionId, LogBounds] = {}
        async for piece in iter_slices(partitions, _PARTITIONS_PER_SLICE):
            current |= self._capture_online(piece, partitions.waiting)
        return current | self.capture_offline(partitions)

    def _capture_online(
        self, partitions: Iterable[Partition], waiting: Set[PartitionId]
    ) -> dict[PartitionId, LogBounds]:
        found = {}
        for partition in partitions:
            local_log = partition.log
            if waiting and partition.id in waiting:
                if partition.id in self.bounds:
                    found[partition.id] = self.bounds[partition.id]
            elif local_log.log_end or partition.fetched_end:
                found[partition.id] = LogBounds(
                    local_log.log_start, max(local_log.high_watermark, partition.fetched_end)
                )
        return found

    def capture_offline(self, partitions: PartitionManager) -> dict[PartitionId, LogBounds]:
        found = {}
        for part, offline in partitions.offline_partitions:
            if offline.log is not None:  # its disk has failed during this run
                found[part] = self.bounds.get(part, _EMPTY).merge(LogBounds(end=offline.log.high_watermark))
            elif part in self.bounds:
                found[part] = self.bounds[part]
        return found

    def save(self, bounds: Mapping[PartitionId, LogBounds]) -> None:
        if bounds != self.bounds:
            self._registry.put(_KEY, _encode(bounds))
            self.bounds = bounds

    def try_save(self, bounds: Mapping[PartitionId, LogBounds], closed_epoch: int | None = None) -> None:
        """A full state disk must not stop the daemon. The record then stays behind, which raises no alarm."""
        try:
            self.save(bounds)
            if closed_epoch is not None:
                self._registry.put(_CLOSED_EPOCH, str(closed_epoch))
        except (DiskFull, OSError) as error:
            log.debug("cannot record the log end offsets in the registry: %s", error)

    async def save_final(self, partitions: PartitionManager) -> None:
        """Call this after the broker and the tierer have stopped."""
        is_final = all(self.was_final and offline.log is None for _, offline in partitions.offline_partitions)
        await asyncio.to_thread(self.try_save, self.capture(partitions), partitions.epoch if is_final else None)


def _read_last_epoch(directory: LogDirectory, name: TopicPartition) -> int:
    try:
        raw = (directory.path / partition_directory(name) / LEADER_EPOCH_CHECKPOINT).read_bytes()
        return max((entry.epoch for entry in parse_epochs(raw, LEADER_EPOCH_CHECKPOINT)), default=-1)
    except OSError, CorruptFile:
        return -1


def _read_checkpoint(directory: LogDirectory, file: str) -> Mapping[TopicPartition, int]:
    try:
        return read_checkpoint(directory.path / file) or {}
    except OSError, CorruptFile:  # loading the directory reports it
        return {}


def _encode(bounds: Mapping[PartitionId, LogBounds]) -> str:
    by_topic: dict[Uuid, list[tuple[int, int, int]]] = {}
    for part, one in bounds.items():
        by_topic.setdefault(part.topic_id, []).append((part.partition, one.start, one.end))
    return json.dumps({str(topic_id): rows for topic_id, rows in by_topic.items()}, separators=(",", ":"))


def _parse(text: str) -> dict[PartitionId, LogBounds]:
    by_topic = {Uuid.parse(topic_id): rows for topic_id, rows in json.loads(text).items()}
    return {
        PartitionId(topic_id, number): LogBounds(start, end)
        for topic_id, rows in by_topic.items()
        for number, start, end in rows
    }


# --- Adds the known ends of the offline partitions to each cut of the write-ahead log. Event loop thread only.
# The cuts continue without those partitions. If the host is lost too, they would otherwise seem to have been idle.
class OfflineEnds(CutListener):
    def __init__(self, bounds: LogBoundsRecord, partitions: PartitionManager) -> None:
        self._bounds = bounds
        self._partitions = partitions

    def on_cut(self, *, is_full: bool) -> CutDemands:
        offline = self._bounds.capture_offline(self._partitions)
        topics = self._partitions.topics() if offline else ()
        tiered = (topic for topic in topics if topic.settings.remote_storage_enable and not topic.internal)
        names = {topic.id: topic.name for topic in tiered}
        archived = ((part, bounds.end) for part, bounds in offline.items() if part.topic_id in names)
        return CutDemands(offline=[OfflineEnd(part, names[part.topic_id], end) for part, end in archived])


# --- The end offsets of a run's logs in the runtime directory, updated before each append is acknowledged.
# The registry's record (`LogBoundsRecord`) and the bucket are seconds behind, and a snapshot rolls the registry back
# too. Without this file, a loss of only the last seconds would look like a crash. A reboot removes it; see
# `power_failure.py`.
#
# The file has a header, followed by one row for each partition whose end is known.
_MAGIC = b"tierdend"
_HEADER = struct.Struct("8s16s32sq")
"""The magic, the id of the data directory that holds the claim, a digest of the cluster id, and the leader epoch."""
_ROW = struct.Struct("q16sq")
"""The high watermark, the topic id and the partition number. An unused row has only zeros."""
_END = struct.Struct("q")


class RunEnds(NamedTuple):
    epoch: int
    ends: dict[PartitionId, int]


class RuntimeEnds:
    """Event loop thread only. The file is not needed to serve clients, so its errors are only logged."""

    def __init__(self, state_dir: Path, holder_id: Uuid, cluster_id: str) -> None:
        """One of the ids identifies the installation, as long as the state directory or any disk survives."""
        self._state_dir = state_dir
        self._holder_id = holder_id
        self._cluster_digest = hashlib.sha256(cluster_id.encode()).digest()
        self._positions: dict[PartitionId, int] = {}
        self._followed_version: tuple[int, int, int] | None = None
        self._path: Path
        self._memory: mmap.mmap | None = None

    def read(self) -> RunEnds | None:
        """Return the record of the last run on this host, if that was of this installation and had logs."""
        try:
            raw = register_runtime_file(self._state_dir).read_bytes()
            magic, holder_id, cluster_digest, epoch = _HEADER.unpack_from(raw)
            rows = _ROW.iter_unpack(raw[_HEADER.size :])
        except OSError, struct.error:
            return None
        ends = {PartitionId(Uuid(topic_id), number): end for end, topic_id, number in rows if any(topic_id)}
        is_own = magic == _MAGIC and (holder_id == self._holder_id.raw or cluster_digest == self._cluster_digest)
        return RunEnds(epoch, ends) if is_own and ends else None

    def begin(self, epoch: int, ends: Mapping[PartitionId, int]) -> None:
        """Replace the record with that of this run."""
        try:
            self._path = register_runtime_file(self._state_dir)
            self._path.unlink(missing_ok=True)
            self._extend(_HEADER.pack(_MAGIC, self._holder_id.raw, self._cluster_digest, epoch))
        except OSError as error:
            self._disable(error)
        for part, end in ends.items():
            self._add_row(part, end)

    def update(self, partition: Partition) -> None:
        """Call this whenever the high watermark has advanced. It makes no system call, except to extend the file."""
        position = self._positions.get(partition.id)
        if position is None:
            self._add_row(partition.id, partition.log.high_watermark)
        elif self._memory is not None:
            self._memory[position : position + _END.size] = _END.pack(partition.log.high_watermark)

    def follow_partitions(self, partitions: PartitionManager) -> None:
        """Add the rows of new partitions without appends. Clear those of deleted ones, whose records are no loss."""
        version = partitions.generation, len(partitions), len(partitions.waiting)
        if version == self._followed_version:
            return
        self._followed_version = version
        for partition in partitions:
            if partition.id not in self._positions and partition.id not in partitions.waiting:
                self.update(partition)
        for part, position in self._positions.items():
            if self._memory is not None and not partitions.exists(part):
                self._memory[position : position + _ROW.size] = bytes(_ROW.size)

    def _add_row(self, part: PartitionId, end: int) -> None:
        position = self._positions[part] = _HEADER.size + len(self._positions) * _ROW.size
        if self._memory is not None and position == len(self._memory):
            try:
                self._extend(b"")
            except OSError as error:
                self._disable(error)
        if self._memory is not None:
            _ROW.pack_into(self._memory, position, end, part.topic_id.raw, part.partition)

    def _extend(self, content: bytes) -> None:
        """Append a page and map the file. The page is written first, because a full tmpfs would raise SIGBUS."""
        with self._path.open("a+b") as file:
            file.write(content.ljust(mmap.PAGESIZE, b"\0"))
            file.flush()
            size = 0 if self._memory is None else len(self._memory)
            if file.tell() != size + mmap.PAGESIZE:
                raise FileNotFoundError(f"{self._path} was removed")
            self._memory = mmap.mmap(file.fileno(), 0)

    def _disable(self, error: OSError) -> None:
        """The rows would become outdated, so the file is made invalid."""
        if self._memory is not None:
            self._memory[: len(_MAGIC)] = bytes(len(_MAGIC))
        self._memory = None
        log.warning("cannot keep the log end offsets in the runtime directory; set RUNTIME_DIRECTORY: %s", error)

"""Deletes the local records and files for `tierd erase` when tierd is the broker. Event loop thread only."""

import asyncio
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.files import Disk, is_directory, is_regular_file
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.broker import Broker
from tierd.broker.partitions.partition import Partition
from tierd.config.state_files import IMPORT_STAGING, SET_ASIDE
from tierd.storage.format.file_names import (
    PARTITION_METADATA,
    DirectoryMark,
    Mark,
    Suffix,
    parse_marked_directory_of,
    parse_partition_directory,
    parse_segment_file,
)
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.tiering.erase.plan import (
    ErasedPartition,
    ErasePlan,
    EraseTarget,
    Erasure,
    LocalSegments,
    Remainder,
    RemainderKind,
    TopicLiveness,
    describe_kept,
    find_stop,
    is_older,
)
from tierd.tiering.erase.topic_objects import has_only_older_batches

_BUSY_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class LocalLogs:
    broker: Broker
    disk: Disk

    def hold_uploads(self, topic: str, *, is_held: bool) -> None:
        """Suspend or resume the topic's uploads. Otherwise the segments that an erasure closes would be uploaded."""
        for partition in self.list_partitions(topic):
            if partition.are_uploads_held != is_held:
                partition.are_uploads_held = is_held
                partition.notify_tierer(self.broker.tier)

    async def prepare(self, target: EraseTarget, before_ms: int | None, *, dry_run: bool) -> tuple[LocalSegments, ...]:
        """Close and flush the active segments that will be erased, and describe all segments.

        Only flushed offsets are erased, so that a power failure cannot make new records reuse them.
        """
        topic = target.topic
        partitions = [partition for partition in self.list_partitions(topic) if target.covers(partition.id.topic_id)]
        if any(partition.id in self.broker.partitions.waiting for partition in partitions):
            raise RemoteUnavailable(f"topic {topic} is waiting for the bucket; try again once it accepts writes")
        stops = {}
        for partition in partitions:
            active = partition.log.active_view()
            is_erased = active is None or before_ms is None or is_older(active, before_ms)
            stops[partition] = partition.log.log_end if active is None or is_erased else active.base
            if is_erased and not dry_run:
                partition.log.roll()
        if not dry_run:
            await self.broker.housekeeping.flush(partitions)
        found = []
        for partition, stop in stops.items():
            if not dry_run and partition.log.recovery_point < stop:
                raise TierdError(f"cannot flush {partition}; see the daemon's log")
            if before_ms is not None:  # a corrupt time index must not make a segment look older
                older = [segment for segment in partition.log.closed() if is_older(segment, before_ms)]
                if not await partition.validate_expiring(older):
                    raise TierdError(f"a segment of {partition} is being repaired; try again")
            segments = filter(None, (*partition.log.closed(), partition.log.active_view()))
            found.append(LocalSegments(part=partition.id, segments=tuple(segments), stop=stop))
        return tuple(found)

    async def has_files(self, target: EraseTarget) -> bool:
        """Return whether one of the target's topics exists, or has left files behind."""
        topic, live = target.topic, self.broker.partitions.topic(target.topic)
        paths = [directory.path for directory in self.broker.partitions.directories]

        def search() -> bool:
            marked = [d for path in paths for d in path.iterdir() if parse_marked_directory_of(d.name, topic)]
            if target.topic_id is not None:
                return target.topic_id in map(read_directory_topic_id, marked)
            return bool(marked) or has_quarantined_files(self.broker.settings.state_dir, topic)

        return (live is not None and target.covers(live.id)) or await asyncio.to_thread(search)

    def with_live_topic(self, plan: ErasePlan, topic: str) -> ErasePlan:
        live = self.broker.partitions.topic(topic)
        if live is None or live.read_only:
            return plan
        return replace(plan, topics={**plan.topics, live.id: TopicLiveness.LIVE})

    async def erase(self, erasure: Erasure) -> list[Remainder]:
        """Move the log start offsets, and unlink everything below them now. Raises TierdError, OSError."""
        manager, target = self.broker.partitions, erasure.target
        found = list(self.find_unreachable(target))
        stops = {partition: p.stop for p in erasure.partitions if (partition := manager.by_id(p.part)) and p.stop}
        for partition, error in (await manager.log_starts.move(stops)).items():
            raise TierdError(f"cannot move the log start offset of {partition}: {error}") from error
        for partition, stop in stops.items():
            while partition.log.compaction.running or partition.log.integrity.repairing:
                await asyncio.sleep(_BUSY_POLL_S)
            if partition.is_gone:
                continue
            # A segment that was still active when DeleteRecords passed it is not removed by the move.
            await asyncio.to_thread(partition.log.start_moved(partition.log.log_start))
            partition.notify_tierer(self.broker.tier)
            found += await asyncio.to_thread(
                erase_partition_files, self.disk, partition.log.directory, stop, is_complete=erasure.before_ms is None
            )
        by_number = {partition.name.partition: stop for partition, stop in stops.items()}
        found += await self.erase_unserved(target, by_number)
        found += await asyncio.to_thread(
            erase_state_files, self.disk, self.broker.settings.state_dir, erasure, by_number
        )
        return [*found, *(remainder for remainder in self.find_unreachable(target) if remainder not in found)]

    async def erase_unserved(self, target: EraseTarget, stops: Mapping[int, int]) -> list[Remainder]:
        """Empty the commit journals, remove the directories of deleted topics, and report other copies."""
        manager, found = self.broker.partitions, list[Remainder]()
        async with manager.changes.lock:  # a topic that is being deleted has its directories renamed by then
            for directory in manager.directories:
                await self.broker.commits.empty_journal(directory)
                await asyncio.to_thread(directory.doomed.purge_topic, target.topic, partial(may_belong_to, target))
                found += await asyncio.to_thread(list, find_unserved_directories(directory.path, target, stops))
        return found

    def find_unreachable(self, target: EraseTarget) -> Iterator[Remainder]:
        """Report the local data that the broker cannot change."""
        manager = self.broker.partitions
        for data_dir in manager.data_dirs.offline:
            detail = (
                "this data directory is offline, and its records that are not archived return with it; "
                "you must repeat the command once it is back, even if `tierd status` shows no warning"
            )
            yield Remainder(kind=RemainderKind.UNCHECKED, where=str(data_dir.path), detail=detail, failed=True)
        for directory in manager.directories if target.topic_id is None else ():
            for path in (path for name, path in directory.unidentified.items() if name.topic == target.topic):
                detail = "this partition has no topic id; run `tierd assign-ids`, then repeat the command"
                yield Remainder(kind=RemainderKind.LOCAL_FILE, where=str(path), detail=detail, failed=True)

    def list_partitions(self, name: str) -> list[Partition]:
        topic = self.broker.partitions.topic(name)
        return [] if topic is None or topic.read_only else list(topic.partitions.values())


def plan_without_bucket(topic: str, before_ms: int | None, local: Sequence[LocalSegments]) -> ErasePlan:
    partitions, remainders = [], []
    for log in local:
        stop = log.stop
        if before_ms is not None:
            stop = min(stop, find_stop((), log.segments, [(0, stop)], 0, before_ms))
            remainders += describe_kept(f"{topic}-{log.part.partition}", log.segments, stop, before_ms)
        partitions.append(ErasedPartition(topic_id=log.part.topic_id, partition=log.part.partition, stop=stop))
    return ErasePlan(tuple(partitions), tuple(remainders))


def with_local_bytes(plan: ErasePlan, local: Sequence[LocalSegments]) -> ErasePlan:
    segments = {log.part: log.segments for log in local}
    partitions = (
        replace(p, local_bytes=sum(s.size_bytes for s in segments.get(p.part, ()) if s.next_base <= p.stop))
        for p in plan.partitions
    )
    return replace(plan, partitions=tuple(partitions))


# --- Unlinks the files of erased records that no log refers to any more, and reports those that must stay. Blocking.
_OFFSET_DIGITS = 20


def erase_partition_files(disk: Disk, directory: Path, stop: int, *, is_complete: bool) -> list[Remainder]:
    """Unlink the deleted segments and compaction leftovers below *stop*. No compaction may be running.

    *is_complete* means that all records are erased, so that no segment should straddle *stop*.
    """
    found = []
    for path in sorted(directory.iterdir()):
        file = parse_segment_file(path.name)
        if file is None or file.offset >= stop:
            continue
        if file.mark in (Mark.DELETED, Mark.CLEANED):
            with suppress(FileNotFoundError):
                disk.unlink(path)
        elif file.suffix is Suffix.LOG:
            detail = f"this segment starts below offset {stop}, and has later records"
            found.append(Remainder(kind=RemainderKind.STRADDLING, where=str(path), detail=detail, failed=is_complete))
    disk.fsync_dir(directory)
    return found


def read_directory_topic_id(directory: Path) -> Uuid | None:
    """Return the topic id of a partition directory, or None if it has no valid one. Raises OSError."""
    try:
        return parse_partition_metadata((directory / PARTITION_METADATA).read_bytes())
    except FileNotFoundError, NotADirectoryError, CorruptFile:
        return None


def may_belong_to(target: EraseTarget, directory: Path) -> bool:
    """Return whether a partition directory with the target's name can be from one of its topics. Raises OSError."""
    return target.topic_id is None or read_directory_topic_id(directory) in (None, target.topic_id)


def find_unserved_directories(data_dir: Path, target: EraseTarget, stops: Mapping[int, int]) -> Iterator[Remainder]:
    """Report the topic's stray directories, and the copies of moving partitions that have offsets below *stops*."""
    for path in sorted(data_dir.iterdir()):
        marked = parse_marked_directory_of(path.name, target.topic)
        if marked is None or marked.mark is DirectoryMark.DELETE or not may_belong_to(target, path):
            continue
        if marked.mark is DirectoryMark.STRAY:
            detail = "Kafka set this directory aside, and tierd never changes it; delete it yourself"
        elif _has_offsets_below(path, stops.get(marked.partition, 0)):
            detail = "this copy of a moving partition is erased when the move ends"
        else:
            continue
        yield Remainder(kind=RemainderKind.LOCAL_FILE, where=str(path), detail=detail, failed=True)


def _has_offsets_below(directory: Path, stop: int) -> bool:
    files = (parse_segment_file(path.name) for path in list_files(directory))
    return any(file is not None and file.suffix is Suffix.LOG and file.offset < stop for file in files)


def erase_state_files(disk: Disk, state_dir: Path, erasure: Erasure, stops: Mapping[int, int]) -> list[Remainder]:
    """Unlink the topic's quarantined segments, and what an interrupted import has staged.

    *stops* has the erased offsets of the topic that now has the name. A quarantined file may be the only copy of its
    records, so with a time limit it is kept unless all of them are older. Nothing shows its topic id, so it is also
    kept if only one topic of the name is erased.
    """
    found = []
    for folder, number in list_quarantine_folders(state_dir / SET_ASIDE, erasure.topic):
        for path in list_files(folder):
            if not path.name[:_OFFSET_DIGITS].isdigit():
                continue  # metadata, such as a record of gaps
            is_later = path.stat().st_mtime_ns // 1_000_000 > erasure.requested_ms
            if is_later and int(path.name[:_OFFSET_DIGITS]) >= stops.get(number, 0):
                continue  # appended after the request
            has_records = path.name[_OFFSET_DIGITS:].startswith(Suffix.LOG)
            if erasure.topic_id is None and erasure.before_ms is None:
                disk.unlink(path)
            elif has_records and erasure.topic_id is not None:
                detail = "this quarantined file may be from any topic of this name; review it, and delete or move it"
                found.append(Remainder(kind=RemainderKind.LOCAL_FILE, where=str(path), detail=detail, failed=True))
            elif has_records and erasure.before_ms is not None:
                if has_only_older_batches(path, erasure.before_ms):
                    disk.unlink(path)
                else:
                    detail = "this quarantined file is damaged or has later timestamps, so its older records are kept"
                    found.append(Remainder(kind=RemainderKind.LOCAL_FILE, where=str(path), detail=detail))
        disk.fsync_dir(folder)
    for erased in erasure.partitions:
        erase_staged(disk, state_dir, erased.part)
    return found


def erase_staged(disk: Disk, state_dir: Path, part: PartitionId) -> None:
    for folder, _, names in os.walk(state_dir / IMPORT_STAGING / str(part)):
        for name in names:
            disk.unlink(Path(folder, name))
        disk.fsync_dir(Path(folder))


def has_quarantined_files(state_dir: Path, topic: str) -> bool:
    return any(list_quarantine_folders(state_dir / SET_ASIDE, topic))


def list_quarantine_folders(root: Path, topic: str) -> Iterator[tuple[Path, int]]:
    for folder in sorted(root.iterdir()) if is_directory(root) else ():
        if (
            (name := parse_partition_directory(folder.name)) is not None
            and name.topic == topic
            and is_directory(folder)
        ):
            yield folder, name.partition


def list_files(folder: Path) -> list[Path]:
    try:
        return sorted(path for path in folder.iterdir() if is_regular_file(path))
    except FileNotFoundError:
        return []

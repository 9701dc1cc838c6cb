"""Unlinks the files of erased records that no log refers to any more, and reports those that must stay. Blocking."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.files import is_directory, is_regular_file
from tierd.base.ids import PartitionId, Uuid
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
from tierd.tiering.erase.batch_times import has_only_older_batches
from tierd.tiering.model.erasure import EraseTarget, Erasure, Remainder, RemainderKind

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
    files = (parse_segment_file(path.name) for path in _list_files(directory))
    return any(file is not None and file.suffix is Suffix.LOG and file.offset < stop for file in files)


def erase_state_files(disk: Disk, state_dir: Path, erasure: Erasure, stops: Mapping[int, int]) -> list[Remainder]:
    """Unlink the topic's quarantined segments, and what an interrupted import has staged.

    *stops* has the erased offsets of the topic that now has the name. A quarantined file may be the only copy of its
    records, so with a time limit it is kept unless all of them are older. Nothing shows its topic id, so it is also
    kept if only one topic of the name is erased.
    """
    found = []
    for folder, number in _list_quarantine_folders(state_dir / SET_ASIDE, erasure.topic):
        for path in _list_files(folder):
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
        _erase_staged(disk, state_dir, erased.part)
    return found


def _erase_staged(disk: Disk, state_dir: Path, part: PartitionId) -> None:
    for folder, _, names in os.walk(state_dir / IMPORT_STAGING / str(part)):
        for name in names:
            disk.unlink(Path(folder, name))
        disk.fsync_dir(Path(folder))


def has_quarantined_files(state_dir: Path, topic: str) -> bool:
    return any(_list_quarantine_folders(state_dir / SET_ASIDE, topic))


def _list_quarantine_folders(root: Path, topic: str) -> Iterator[tuple[Path, int]]:
    for folder in sorted(root.iterdir()) if is_directory(root) else ():
        if (
            (name := parse_partition_directory(folder.name)) is not None
            and name.topic == topic
            and is_directory(folder)
        ):
            yield folder, name.partition


def _list_files(folder: Path) -> list[Path]:
    try:
        return sorted(path for path in folder.iterdir() if is_regular_file(path))
    except FileNotFoundError:
        return []

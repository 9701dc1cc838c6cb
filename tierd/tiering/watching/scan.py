"""What lies in a Kafka broker's log directories, found by looking. Nothing is written, locked or kept open there.

A partition directory changes its mtime with every file that comes or goes, so only those with another one are listed
again. What cannot be looked at (a disk that is offline, a file system that is not mounted) has not gone: what was known
of it stays.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.storage import names
from tierd.storage.directory_identity import identify_open_directory
from tierd.storage.inspection import ResolvedFiles, resolve_files
from tierd.storage.metadata import parse_partition_metadata
from tierd.storage.names import DirectoryMark, Mark, SegmentFile, segment_file
from tierd.tiering.watching.values import Replica, derive_provisional_id

SETTLED_MS = 2_000
"""Two changes within one tick of a file system's clock leave the same mtime: one that is younger is not relied on."""

_LONGEST_NAME = 255


class _Seen(NamedTuple):
    """A partition directory as it was when it was listed."""

    mark: tuple[int, int] | None
    """Its inode and mtime; None: list it again."""
    replica: Replica | None
    """Without an assigned id. None if it has no segment yet."""


@dataclass(frozen=True, slots=True)
class Replicas:
    """All replicas of one broker, and how they differ from those of the look before."""

    by_id: Mapping[PartitionId, Replica] = field(default_factory=dict)
    changed: tuple[Replica, ...] = ()
    """New ones, and those whose segments or directory are others than before."""
    gone: tuple[Replica, ...] = ()
    """Deleted, or moved to another broker. A topic that is made again has another id."""
    removed: tuple[Replica, ...] = ()
    """What is left of those that have gone, now or earlier, until Kafka deletes it (`-delete`, `-stray`)."""
    failed: Mapping[Path, str] = field(default_factory=dict)
    """Log directories and partition directories that cannot be looked at, and why."""


@dataclass(frozen=True, slots=True)
class Look:
    """What a scan gives to the next one."""

    replicas: Replicas = field(default_factory=Replicas)
    seen: Mapping[Path, Mapping[str, _Seen]] = field(default_factory=dict, repr=False)
    """By log directory, then by the path of the partition directory."""


def scan(
    before: Look,
    log_dirs: Iterable[Path],
    *,
    wanted: Callable[[str], bool],
    now_ms: int,
    assigned_ids: Mapping[Uuid, Uuid] | None = None,
) -> Look:
    """Scan all partitions of the topics whose names are *wanted*. Blocking; *before* is the last result, or Look().

    *now_ms* is the wall clock, which file times are compared with. *assigned_ids* replace `Replica.local_topic_ids`.
    Without that argument, directories that have no topic id are skipped.
    """
    failed: dict[Path, str] = {}
    seen: dict[Path, Mapping[str, _Seen]] = {}
    for log_dir in log_dirs:
        known = before.seen.get(log_dir, {})
        try:
            seen[log_dir] = _look_at(log_dir, known, wanted, now_ms, failed)
        except OSError as error:
            failed[log_dir] = _why(log_dir, error)
            seen[log_dir] = known
    return Look(_compared(before.replicas, _identify(seen, assigned_ids), failed), seen)


def _why(log_dir: Path, error: OSError) -> str:
    if error.filename == str(log_dir / names.META_PROPERTIES):
        return "it has no meta.properties: its file system is not mounted, or Kafka has never used it"
    return error.strerror or str(error)


def _identify(seen: Mapping[Path, Mapping[str, _Seen]], assigned_ids: Mapping[Uuid, Uuid] | None) -> list[Replica]:
    every = [one.replica for some in seen.values() for one in some.values() if one.replica]
    if assigned_ids is None:
        return [replica for replica in every if replica.has_topic_id]
    return [_apply_assigned_id(replica, assigned_ids) for replica in every] if assigned_ids else every


def _apply_assigned_id(replica: Replica, assigned_ids: Mapping[Uuid, Uuid]) -> Replica:
    topic_id = next(filter(None, map(assigned_ids.get, reversed(replica.local_topic_ids))), replica.id.topic_id)
    if topic_id == replica.id.topic_id:
        return replica
    return replace(replica, id=PartitionId(topic_id, replica.id.partition), replaced_topic_id=replica.kafka_topic_id)


def _compared(before: Replicas, every: Sequence[Replica], failed: Mapping[Path, str]) -> Replicas:
    found = {one.id: one for one in every if not one.removed}
    removed = sorted((one for one in every if one.removed and one.id not in found), key=lambda one: one.bases[-1])
    furthest = {one.id: one for one in removed}
    changed = tuple(one for id, one in found.items() if before.by_id.get(id) != one)
    gone = tuple(one for id, one in before.by_id.items() if id not in found)
    return Replicas(found, changed, gone, tuple(furthest.values()), failed)


def _look_at(
    log_dir: Path,
    known: Mapping[str, _Seen],
    wanted: Callable[[str], bool],
    now_ms: int,
    failed: dict[Path, str],
) -> Mapping[str, _Seen]:
    """Raises OSError when it is offline."""
    os.stat(log_dir / names.META_PROPERTIES)  # without it this is an empty mount point, not a broker without topics
    found: dict[str, _Seen] = {}
    with os.scandir(log_dir) as entries:
        for entry in entries:
            before = known.get(entry.path)
            if before is None and not _is_replica(entry.name, wanted):
                continue
            try:
                found[entry.path] = _look_into(entry, before, now_ms)
            except NotADirectoryError:
                continue
            except FileNotFoundError:
                if before is not None and os.path.isdir(entry.path):  # Kafka is renaming files in it
                    found[entry.path] = before._replace(mark=None)
            except (OSError, CorruptFile) as error:
                failed[Path(entry.path)] = str(error)
                if before is not None:
                    found[entry.path] = before
    return found


def _is_replica(name: str, wanted: Callable[[str], bool]) -> bool:
    partition = partition_of(name)
    return partition is not None and wanted(partition.topic)


def partition_of(name: str) -> TopicPartition | None:
    """None of a copy that is still being made (`-future`), and of Kafka's other directories."""
    marked = names.parse_marked_directory(name)
    if marked is None:
        return names.parse_partition_directory(name)
    maybe_cut_short = len(name) == _LONGEST_NAME
    return (
        None
        if marked.mark is DirectoryMark.FUTURE or maybe_cut_short
        else TopicPartition(marked.topic, marked.partition)
    )


def _look_into(entry: os.DirEntry[str], before: _Seen | None, now_ms: int) -> _Seen:
    """Raises OSError, CorruptFile."""
    facts = entry.stat()
    if before is not None and before.mark == (facts.st_ino, facts.st_mtime_ns):
        return before
    folder = os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:  # the topic may be deleted and made again meanwhile: all that is read here is of one and the same directory
        facts = os.fstat(folder)
        replica = _replica(entry.path, folder)
    finally:
        os.close(folder)
    if before is not None and before.replica == replica:
        replica = before.replica
    settled = facts.st_mtime_ns // 1_000_000 < now_ms - SETTLED_MS
    return _Seen((facts.st_ino, facts.st_mtime_ns) if settled else None, replica)


def _replica(path: str, folder: int) -> Replica | None:
    directory, topic_id, identity = Path(path), _topic_id(folder), identify_open_directory(folder)
    files, partition = resolve_files(directory, os.listdir(folder)), partition_of(directory.name)
    if not files.bases or partition is None:
        return None
    return Replica(
        name=partition,
        id=PartitionId(topic_id or derive_provisional_id(identity), partition.partition),
        directory=directory,
        removed=directory.name != names.partition_directory(partition),
        bases=tuple(files.bases),
        leaving=files.expired,
        swapped=frozenset(_plain_name(file) for file, keep in files.repairs if keep and file.mark is Mark.SWAP),
        superseded=frozenset(
            _plain_name(file) for file, keep in files.repairs if not keep and _is_replaced(file, files)
        ),
        vanished=files.vanished,
        identity=identity,
        has_topic_id=topic_id is not None,
    )


def _plain_name(file: SegmentFile) -> str:
    return segment_file(file.offset, file.suffix)


def _is_replaced(file: SegmentFile, files: ResolvedFiles) -> bool:
    """Of a file that is to be removed. The indexes of an expired segment are still needed to archive it."""
    return not file.mark and file.offset not in files.expired


def _topic_id(folder: int) -> Uuid | None:
    """None if Kafka has not written one."""
    try:
        fd = os.open(names.PARTITION_METADATA, os.O_RDONLY | os.O_CLOEXEC, dir_fd=folder)
    except FileNotFoundError:
        return None
    with open(fd, "rb") as file:
        raw = file.read()
    topic_id = parse_partition_metadata(raw) if raw.strip() else NO_ID
    return None if topic_id == NO_ID else topic_id

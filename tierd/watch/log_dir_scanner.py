"""Scans a Kafka broker's log directories for replicas and segments, without writing, locking or keeping files open.

A directory's mtime changes whenever a file is added or removed, so only directories with a new mtime are listed again.
An unreadable directory, such as one on an offline or unmounted disk, keeps its last known state.
"""

import asyncio
import errno
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import NamedTuple

from watchdog.events import DirCreatedEvent, DirMovedEvent, FileCreatedEvent, FileSystemEvent, FileSystemEventHandler
from watchdog.observers import Observer

from tierd.base.errors import CorruptFile
from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.storage.format import file_names
from tierd.storage.format.file_names import DirectoryMark, Mark, SegmentFile, Suffix, parse_segment_file, segment_file
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.fs.directory_lock import identify_open_directory
from tierd.storage.recovery.directory_inspection import ResolvedFiles, resolve_files
from tierd.watch.model.replicas import FULL_ROUND, Depth, Replica, Round, derive_provisional_id

log = logging.getLogger(__name__)

MIN_MTIME_AGE_MS = 2_000
"""A more recent mtime is not trusted, because two changes within one file system clock tick have the same mtime."""

_LONGEST_NAME = 255


class _DirectoryListing(NamedTuple):
    mark: tuple[int, int] | None
    """Its inode and mtime. None forces a new listing."""
    replica: Replica | None
    """Before assigned ids are applied. None if the directory has no segment yet."""


@dataclass(frozen=True, slots=True)
class Replicas:
    """All replicas of the broker, and the changes since the previous scan."""

    by_id: Mapping[PartitionId, Replica] = field(default_factory=dict)
    changed: tuple[Replica, ...] = ()
    """New replicas, and those whose segments or directory changed."""
    gone: tuple[Replica, ...] = ()
    """Replicas that were deleted or reassigned. A re-created topic has a different id."""
    removed: tuple[Replica, ...] = ()
    """Directories that Kafka has renamed to `-delete` or `-stray` and not yet deleted."""
    failed: Mapping[Path, str] = field(default_factory=dict)
    """The error for each log or partition directory that cannot be read."""
    by_topic: Mapping[str, Sequence[PartitionId]] = field(default_factory=dict)
    """The keys of `by_id` by topic name. It is the same object until a replica is added or removed."""


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a scan, which is also the input of the next one."""

    replicas: Replicas = field(default_factory=Replicas)
    seen: Mapping[Path, Mapping[str, _DirectoryListing]] = field(default_factory=dict, repr=False)
    """By log directory, then by the path of the partition directory."""
    assigned_ids: Mapping[Uuid, Uuid] | None = None

    def has_directory(self, path: str) -> bool:
        return any(path in listings for listings in self.seen.values())


def scan_log_dirs(
    before: ScanResult,
    log_dirs: Iterable[Path],
    *,
    wanted: Callable[[str], bool],
    now_ms: int,
    assigned_ids: Mapping[Uuid, Uuid] | None = None,
) -> ScanResult:
    """Scan all partitions of the *wanted* topics. Blocking. *before* is the last result, or an empty one.

    *now_ms* is the wall clock, which file times are compared with. *assigned_ids* replace `Replica.local_topic_ids`.
    Without that argument, directories that have no topic id are skipped.
    """
    failed: dict[Path, str] = {}
    seen: dict[Path, Mapping[str, _DirectoryListing]] = {}
    for log_dir in log_dirs:
        known = before.seen.get(log_dir, {})
        try:
            seen[log_dir] = _scan_log_dir(log_dir, known, wanted, now_ms, failed)
        except OSError as error:
            failed[log_dir] = _describe_error(log_dir, error)
            seen[log_dir] = known
    if (seen, assigned_ids) == (before.seen, before.assigned_ids):
        return replace(before, replicas=replace(before.replicas, changed=(), gone=(), failed=failed))
    return ScanResult(_compare(before.replicas, _identify(seen, assigned_ids), failed), seen, assigned_ids)


def rescan_directories(before: ScanResult, paths: Iterable[str], now_ms: int) -> ScanResult | None:
    """Scan only the partition directories *paths*. Blocking.

    Return None if one of them is new, gone or unreadable, or has another topic id. Only `scan_log_dirs` handles that.
    """
    seen = {log_dir: dict(listings) for log_dir, listings in before.seen.items()}
    changed = []
    for path in paths:
        listings = next((listings for listings in seen.values() if path in listings), None)
        if listings is None:
            return None
        old = listings[path].replica
        try:
            listings[path] = _scan_partition_dir(path, listings[path], now_ms)
        except OSError, CorruptFile:
            return None
        if (new := listings[path].replica) is old:
            continue
        if old is None or new is None or (old.id, old.identity) != (new.id, new.identity):
            return None
        replica = _apply_assigned_id(new, before.assigned_ids or {})
        current = before.replicas.by_id.get(replica.id)
        if current is None or current.directory != replica.directory:
            return None
        changed.append(replica)
    by_id = dict(before.replicas.by_id)
    by_id.update((replica.id, replica) for replica in changed)
    return replace(before, replicas=replace(before.replicas, by_id=by_id, changed=tuple(changed), gone=()), seen=seen)


def _describe_error(log_dir: Path, error: OSError) -> str:
    if error.filename == str(log_dir / file_names.META_PROPERTIES):
        return "meta.properties is missing: the file system is not mounted, or Kafka has never used the directory"
    return error.strerror or str(error)


def _identify(
    seen: Mapping[Path, Mapping[str, _DirectoryListing]], assigned_ids: Mapping[Uuid, Uuid] | None
) -> list[Replica]:
    replicas = [listing.replica for listings in seen.values() for listing in listings.values() if listing.replica]
    if assigned_ids is None:
        return [replica for replica in replicas if replica.has_topic_id]
    return [_apply_assigned_id(replica, assigned_ids) for replica in replicas] if assigned_ids else replicas


def _apply_assigned_id(replica: Replica, assigned_ids: Mapping[Uuid, Uuid]) -> Replica:
    topic_id = next(filter(None, map(assigned_ids.get, reversed(replica.local_topic_ids))), replica.id.topic_id)
    if topic_id == replica.id.topic_id:
        return replica
    return replace(replica, id=PartitionId(topic_id, replica.id.partition), replaced_topic_id=replica.kafka_topic_id)


def _compare(before: Replicas, replicas: Sequence[Replica], failed: Mapping[Path, str]) -> Replicas:
    found = {replica.id: replica for replica in replicas if not replica.removed}
    removed = (replica for replica in replicas if replica.removed and replica.id not in found)
    furthest = {replica.id: replica for replica in sorted(removed, key=lambda replica: replica.bases[-1])}
    pairs = ((before.by_id.get(id), replica) for id, replica in found.items())
    changed = tuple(replica for old, replica in pairs if old is not replica and old != replica)
    gone = tuple(replica for id, replica in before.by_id.items() if id not in found)
    by_topic: dict[str, list[PartitionId]] = {}
    for id, replica in found.items():
        by_topic.setdefault(replica.name.topic, []).append(id)
    topics = before.by_topic if by_topic == before.by_topic else by_topic
    return Replicas(found, changed, gone, tuple(furthest.values()), failed, topics)


def _scan_log_dir(
    log_dir: Path,
    known: Mapping[str, _DirectoryListing],
    wanted: Callable[[str], bool],
    now_ms: int,
    failed: dict[Path, str],
) -> Mapping[str, _DirectoryListing]:
    """Scan the partition directories in *log_dir*, adding the errors of unreadable ones to *failed*.

    Raises OSError if the log directory is offline.
    """
    os.stat(log_dir / file_names.META_PROPERTIES)  # an empty mount point must not pass for a broker without topics
    found: dict[str, _DirectoryListing] = {}
    with os.scandir(log_dir) as entries:
        for entry in entries:
            before = known.get(entry.path)
            if before is None and not _is_replica(entry.name, wanted):
                continue
            try:
                found[entry.path] = _scan_partition_dir(entry.path, before, now_ms)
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
    """Return the partition that a directory name denotes; None for `-future` copies and non-partition directories."""
    marked = file_names.parse_marked_directory(name)
    if marked is None:
        return file_names.parse_partition_directory(name)
    if marked.mark is DirectoryMark.FUTURE or len(name) == _LONGEST_NAME:  # Kafka may have truncated the topic name
        return None
    return TopicPartition(marked.topic, marked.partition)


def _scan_partition_dir(path: str, before: _DirectoryListing | None, now_ms: int) -> _DirectoryListing:
    """List one partition directory, or return *before* if it is unchanged. Raises OSError, CorruptFile."""
    stat = os.stat(path)
    if before is not None and before.mark == (stat.st_ino, stat.st_mtime_ns):
        return before
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:  # read through the descriptor, because the topic may be deleted and created again meanwhile
        stat = os.fstat(folder)
        replica = _replica(path, folder)
    finally:
        os.close(folder)
    if before is not None and before.replica == replica:
        replica = before.replica
    is_mtime_reliable = stat.st_mtime_ns // 1_000_000 < now_ms - MIN_MTIME_AGE_MS
    return _DirectoryListing((stat.st_ino, stat.st_mtime_ns) if is_mtime_reliable else None, replica)


def _replica(path: str, folder: int) -> Replica | None:
    directory, topic_id, identity = Path(path), _topic_id(folder), identify_open_directory(folder)
    files, partition = resolve_files(directory, os.listdir(folder)), partition_of(directory.name)
    if not files.bases or partition is None:
        return None
    return Replica(
        name=partition,
        id=PartitionId(topic_id or derive_provisional_id(identity), partition.partition),
        directory=directory,
        removed=directory.name != file_names.partition_directory(partition),
        bases=tuple(files.bases),
        expired=files.expired,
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
    """Return whether a file pending removal is superseded. An expired segment's indexes are still needed."""
    return not file.mark and file.offset not in files.expired


def _topic_id(folder: int) -> Uuid | None:
    """Read the topic id from `partition.metadata` in the open directory *folder*; None if Kafka has not written one."""
    try:
        fd = os.open(file_names.PARTITION_METADATA, os.O_RDONLY | os.O_CLOEXEC, dir_fd=folder)
    except FileNotFoundError:
        return None
    with open(fd, "rb") as file:
        raw = file.read()
    topic_id = parse_partition_metadata(raw) if raw.strip() else NO_ID
    return None if topic_id == NO_ID else topic_id


# --- Uses inotify to trigger a scan early when files are created in Kafka's log directories.
# Notifications are unreliable because of watch limits, queue overflows and directories that were offline at startup, so
# only scans determine what exists. Event loop only; the observer has its own threads.
DEBOUNCE_S = 1.0
"""The delay after the first event. It lets Kafka finish the change, and limits how often the deeper rounds run."""
_ROLL_DEBOUNCE_S = 0.03
"""The delay after a producer snapshot, whose creation completes a roll."""

_EVENTS: list[type[FileSystemEvent]] = [FileCreatedEvent, DirCreatedEvent, DirMovedEvent]
"""Writes are not of interest. Kafka renames the directory of a deleted topic, whose end must be read in time."""
_LIMIT_HINTS = {
    errno.ENOSPC: "raise fs.inotify.max_user_watches; each partition needs one watch",
    errno.EMFILE: "raise fs.inotify.max_user_instances",
}


class InotifyTrigger(FileSystemEventHandler):
    """Signals that a file was created in Kafka's log directories, and how much must be examined as a result.

    Call `start` once, and `wait` between rounds. *is_known* returns whether a scan has found a partition directory.
    """

    def __init__(
        self, log_dirs: Iterable[Path], is_known: Callable[[str], bool], *, debounce_s: float = DEBOUNCE_S
    ) -> None:
        self._debounce_s = debounce_s
        self._is_known = is_known
        self._loop = asyncio.get_running_loop()
        self._rescheduled = asyncio.Event()
        self._due_s: dict[Depth, float] = {}
        self._directories: dict[Depth, set[str]] = {}
        self._full_round_s: float | None = None
        """When the last full round ended; None until `wait` is called after it."""
        self._log_dirs = tuple(map(str, log_dirs))
        self._observer = Observer()

    async def start(self) -> None:
        """Add the watches in a thread, because that is slow with many partitions. Failures are logged once."""
        await asyncio.to_thread(self._start)

    def _start(self) -> None:
        self._observer.start()
        for log_dir in self._log_dirs:
            try:
                self._observer.schedule(self, log_dir, recursive=True, event_filter=_EVENTS)
            except OSError as error:
                fields = {"log_dir": log_dir, "why": str(error), "hint": _LIMIT_HINTS.get(error.errno or 0, "")}
                log.warning("inotify failed; new segments are found only by periodic scans", extra=fields)

    def on_any_event(self, event: FileSystemEvent) -> None:
        """Runs in the observer's thread."""
        directory, name = os.path.split(os.fsdecode(event.src_path))
        if event.is_directory:
            depth = Depth.ALL
        elif directory in self._log_dirs:
            depth = Depth.ENDS  # Kafka is writing an offset checkpoint
        elif (file := parse_segment_file(name)) is None or not self._is_known(directory):
            depth = Depth.ALL  # such as the leader epoch checkpoint, after an election
        else:
            depth = Depth.ROLLED if file.suffix is Suffix.SNAPSHOT else Depth.RETRY
        self._loop.call_soon_threadsafe(self._request, depth, directory)

    def _request(self, depth: Depth, directory: str) -> None:
        if depth <= Depth.RETRY:
            self._directories.setdefault(depth, set()).add(directory)
        if depth not in self._due_s:
            delay_s = min(self._debounce_s, _ROLL_DEBOUNCE_S) if depth is Depth.ROLLED else self._debounce_s
            self._due_s[depth] = self._loop.time() + delay_s
            self._rescheduled.set()

    async def wait(self, interval_s: float) -> Round:
        """Return the next round that events call for, or a full one *interval_s* after the previous full one."""
        if self._full_round_s is None:
            self._full_round_s = self._loop.time()
        while True:
            due_s = dict(self._due_s)
            due_s[Depth.ALL] = min(due_s.get(Depth.ALL, inf), self._full_round_s + interval_s)
            if due := [depth for depth, at_s in due_s.items() if at_s <= self._loop.time()]:
                return self._take(due)
            self._rescheduled.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(due_s.values())):
                    await self._rescheduled.wait()

    def _take(self, due: list[Depth]) -> Round:
        directories = {directory for depth in due for directory in self._directories.pop(depth, ())}
        for depth in due:
            self._due_s.pop(depth, None)
        if Depth.ALL not in due:
            return Round(max(due), directories)
        self._full_round_s = None
        return FULL_ROUND

    async def close(self) -> None:
        self._observer.stop()
        await asyncio.to_thread(self._observer.join)

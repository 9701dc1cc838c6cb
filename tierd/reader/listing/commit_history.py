"""Reads the commit history from the bucket (remote/LAYOUT.md, "Commit history"). Blocking.

Ranges are joined by their positions, whichever node wrote them. A history is therefore complete or absent: after a
missing or corrupt file, no position can be reached until the next checkpoint.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.format.commit_history import (
    LOG_START,
    CommitFile,
    CommitPoint,
    CommitRange,
    Entry,
    Position,
    parse_commit_file,
)
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.node_reports import find_stored_ms, is_future_time
from tierd.remote.object_keys import CommitFileKey
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket

log = logging.getLogger(__name__)


class ListedFile(NamedTuple):
    name: CommitFileKey
    info: ObjectInfo


@dataclass(frozen=True, slots=True)
class PartitionHistory:
    entries: Sequence[Entry]
    compacted_to: int
    """The entries below this offset are from a checkpoint, which lacks the superseded ones."""
    stop: Position


def list_commit_files(bucket: Bucket, folder: str) -> list[ListedFile]:
    """List the files in the *folder* of one node, oldest first."""
    listed = ((bucket.keys.parse(info.key), info) for info in bucket.store.list(folder))
    return [ListedFile(name, info) for name, info in listed if isinstance(name, CommitFileKey)]


class StoredHistory:
    """The files that `load` has read so far. The constructor and `load` raise the bucket's errors."""

    def __init__(self, bucket: Bucket, reported: Iterable[CommitPoint] = ()) -> None:
        """*reported* are the points of the node reports, which advance while no file is written."""
        self._bucket = bucket
        folders = bucket.store.list_folders(bucket.keys.commits_folder())
        with bucket.transfers.group() as group:
            self._series = list(group.imap(lambda folder: list_commit_files(bucket, folder), folders))
        self._loaded: set[CommitFileKey] = set()
        self._ranges: dict[int, list[CommitRange]] = defaultdict(list)
        self._points = set(reported)

    def load(self, since_ms: int, until_ms: int, later_files: int) -> None:
        """Read each node's files from its last checkpoint before *since_ms* to *later_files* after *until_ms*."""
        wanted: list[ListedFile] = []
        for files in self._series:
            earlier = [at for at, file in enumerate(files) if file.name.time_ms < until_ms]
            checkpoints = (at for at in earlier if files[at].name.is_checkpoint and files[at].name.time_ms < since_ms)
            start = max(checkpoints, default=0)
            stop = max(earlier, default=-1) + 1 + later_files
            wanted += (file for file in files[start:stop] if file.name not in self._loaded)
        with self._bucket.transfers.group() as group:
            for listed, file in zip(wanted, group.imap(self._read, wanted), strict=True):
                self._loaded.add(listed.name)
                stored_ms = find_stored_ms(self._bucket.store, listed.info)
                self._points.update(point for point in file.points if not is_future_time(point.time_ms, stored_ms))
                for item in file.ranges:
                    self._ranges[item.partition].append(item)

    def _read(self, file: ListedFile) -> CommitFile:
        key = file.info.key
        try:
            return retry_if_corrupt(lambda: parse_commit_file(self._bucket.store.get(key), key))
        except (NotFound, CorruptFile) as error:
            log.warning("skipping an unreadable file of the commit history: %s", error)
            return CommitFile((), ())

    def list_points(self, partition: int) -> list[CommitPoint]:
        """Return the points up to which the loaded history is complete, oldest first."""
        reachable = self._link(partition)
        points = (point for point in self._points if point.partition == partition and point.position in reachable)
        return sorted(points, key=lambda point: (point.time_ms, point.position))

    def assemble(self, point: CommitPoint) -> PartitionHistory:
        """Return the longest history that includes *point*, which is one of `list_points`."""
        return self._assemble(point.partition, point.position)

    def assemble_latest(self, partition: int) -> PartitionHistory:
        """Return the history to continue: that of the last point, or else the one that reaches furthest.

        A file has no point for a partition whose leader could not be confirmed when it was written.
        """
        points = self.list_points(partition)
        return self._assemble(partition, points[-1].position if points else max(self._link(partition)))

    def _assemble(self, partition: int, position: Position) -> PartitionHistory:
        by_stop = self._link(partition)
        ranges = [by_stop[position]]
        while (start := ranges[-1].start) is not None:
            ranges.append(by_stop[start])
        ranges.reverse()
        by_start = {item.start: item for item in self._ranges[partition]}
        while (following := by_start.get(ranges[-1].stop)) is not None:
            ranges.append(following)
        entries = [entry for item in ranges for entry in item.entries]
        return PartitionHistory(entries, ranges[0].stop.offset, ranges[-1].stop)

    def _link(self, partition: int) -> dict[Position, CommitRange]:
        """Map each position that can be reached to the last range on the way from the earliest checkpoint."""
        by_stop = {LOG_START: CommitRange(partition, None, LOG_START, ())}
        checkpoint_offsets = {LOG_START: 0}
        for item in sorted(self._ranges[partition], key=lambda item: item.stop):
            origin = item.stop.offset if item.start is None else checkpoint_offsets.get(item.start)
            if origin is not None and origin <= checkpoint_offsets.get(item.stop, origin):
                checkpoint_offsets[item.stop] = origin
                by_stop[item.stop] = item
        return by_stop

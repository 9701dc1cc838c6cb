"""Lists the segment objects of many partitions into a spill file, so that memory does not limit a scan. Blocking."""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import groupby, islice

from tierd.archive.catalog.segment_loader import ListedSegment, group_segments
from tierd.archive.inventory.spill_file import Spilled, SpillFile
from tierd.archive.listing.folders import group_by_partition, list_partitions, list_topics
from tierd.archive.listing.request_plan import is_small_topic
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

_MAX_CHUNK_OBJECTS = 3_000
_FEW_PARTITIONS = 16
"""This many are listed in parallel as fast as one."""


@dataclass(frozen=True, slots=True)
class _Chunk:
    """Consecutive objects of one partition's folder."""

    topic: str
    count: int
    fingerprint: int
    stored: Spilled


@dataclass(frozen=True, slots=True)
class SpilledListing:
    """A partition's objects in the spill file. They are in several folders if the topic id has several names."""

    chunks: list[_Chunk]

    @property
    def topic(self) -> str:
        return min(chunk.topic for chunk in self.chunks)

    @property
    def object_count(self) -> int:
        return sum(chunk.count for chunk in self.chunks)

    @property
    def fingerprint(self) -> int:
        """A hash that changes if any object does."""
        return hash(tuple(chunk.fingerprint for chunk in self.chunks))

    def read_segments(self, keys: Keys) -> list[ListedSegment]:
        """Return the segments in offset order, including incomplete ones. Raises OSError."""
        rows = (row for chunk in self.chunks for row in json.loads(chunk.stored.read()))
        objects = (ObjectInfo(key=key, size=size, etag=etag, modified_ms=at_ms) for key, size, etag, at_ms in rows)
        return group_segments(keys, objects)


class ObjectLister:
    """Remembers the last listing of the whole bucket, so that the next one writes only what has changed."""

    def __init__(self, bucket: Bucket, spill: SpillFile) -> None:
        self._bucket = bucket
        self._spill = spill
        self._known: dict[int, _Chunk] = {}

    def list_bucket(self, group: TaskGroup, skipped: Collection[PartitionId]) -> dict[PartitionId, SpilledListing]:
        """List all topics, except for the partitions *skipped*. Raises RemoteUnavailable."""
        keys, topics, divided = self._bucket.keys, [*list_topics(self._bucket)], {part.topic_id for part in skipped}
        folders = [keys.topic_folder(*topic) for topic in topics if topic[1] not in divided]
        listed = group.imap(lambda topic: list_partitions(self._bucket, *topic), (t for t in topics if t[1] in divided))
        folders += [key.folder(keys) for found in listed for key in found if key.part not in skipped]
        by_part = self.list_folders(group, folders)
        self._known = {chunk.fingerprint: chunk for listing in by_part.values() for chunk in listing.chunks}
        return by_part

    def find_partition_folders(self, group: TaskGroup, names: Iterable[str]) -> list[str]:
        """Return the partition folders of the topics with these names, which can be listed in parallel."""
        topics = [topic for name in names for topic in list_topics(self._bucket, name)]
        listed = group.imap(lambda topic: list_partitions(self._bucket, *topic), topics)
        return [key.folder(self._bucket.keys) for found in listed for key in found]

    def list_folders(self, group: TaskGroup, folders: Iterable[str]) -> dict[PartitionId, SpilledListing]:
        """List the given topic or partition folders in parallel. Raises RemoteUnavailable."""
        by_part: dict[PartitionId, SpilledListing] = {}
        for found in group.imap(lambda folder: list(self._list_chunks(folder)), folders):
            for part, chunk in found:
                if part.partition < MAX_PARTITIONS:  # every lower partition number must be served too
                    by_part.setdefault(part, SpilledListing([])).chunks.append(chunk)
        return by_part

    def _list_chunks(self, folder: str) -> Iterator[tuple[PartitionId, _Chunk]]:
        for _, objects in groupby(self._bucket.store.list(folder), lambda info: info.key.rpartition("/")[0]):
            for batch in iter(partial(_take_chunk, objects), []):
                for key in group_by_partition(self._bucket.keys, batch):
                    fingerprint = hash(tuple([(info.key, info.size, info.etag) for info in batch]))
                    if (chunk := self._known.get(fingerprint)) is None:
                        raw = json.dumps([(info.key, info.size, info.etag, info.modified_ms) for info in batch])
                        chunk = _Chunk(key.topic, len(batch), fingerprint, self._spill.put(raw.encode()))
                    yield key.part, chunk


def join_small_topics(wanted: Collection[str], segments: Mapping[str, int]) -> Iterator[str]:
    """Yield the *wanted* partition folders, or the folder of a topic with many small partitions that are all wanted.

    *segments* has the number of segments of each folder that has a head. Any other may be large.
    """
    by_topic = defaultdict(list)
    for folder in sorted({*wanted, *segments}):
        by_topic[folder.rstrip("/").rpartition("/")[0] + "/"].append(folder)
    for topic_folder, folders in by_topic.items():
        may_join = len(folders) > _FEW_PARTITIONS and all(item in wanted and item in segments for item in folders)
        if may_join and is_small_topic(sum(segments[item] for item in folders), len(folders)):
            yield topic_folder
        else:
            yield from (item for item in folders if item in wanted)


def _take_chunk(objects: Iterator[ObjectInfo]) -> list[ObjectInfo]:
    return list(islice(objects, _MAX_CHUNK_OBJECTS))

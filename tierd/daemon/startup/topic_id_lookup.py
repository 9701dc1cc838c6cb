"""Finds the topic id of a partition directory whose `partition.metadata` is missing.

The sources are tried in this order: the registry, the topic's other partitions, the catalog, the bucket. If two live
topics have had the name, no id is chosen, because a wrong id would join the log to another topic's segments.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from pathlib import Path

from tierd.archive.catalog.catalog import Catalog
from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import TierdError
from tierd.base.files import is_directory, path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.model import RemoteSettings
from tierd.remote.metadata.topic_files import TopicFile, read_topic
from tierd.remote.metadata.topic_ids import read_topic_ids
from tierd.remote.object_keys import TopicFileKey
from tierd.remote.open_bucket import open_bucket
from tierd.remote.store_factory import Bucket
from tierd.storage.format.file_names import parse_partition_directory
from tierd.storage.fs.node_and_topic_ids import placeholder_topic_id, read_topic_id

log = logging.getLogger(__name__)

Source = Callable[[str], Iterable[Uuid]]
"""Returns the ids of the live topics with a name. Raises TierdError or OSError if the source is unavailable."""


class TopicIdLookup:
    """A thread-safe, caching lookup of the topic id for a partition directory without `partition.metadata`.

    It is the `topic_id_for` callback of `LogDirectory.load`.
    """

    def __init__(self, sources: Sequence[tuple[str, Source]]) -> None:
        """*sources* are (name, function) pairs, tried in order. The name is used in log lines."""
        self._sources = sources
        self._lock = threading.Lock()
        self._known: dict[str, Uuid | None] = {}

    def __call__(self, partition: TopicPartition) -> Uuid | None:
        with self._lock:
            if partition.topic not in self._known:
                self._known[partition.topic] = self._find(partition.topic)
            return self._known[partition.topic]

    def _find(self, topic: str) -> Uuid | None:
        for name, source in self._sources:
            try:
                ids = set(source(topic))
            except (TierdError, OSError) as error:
                log.warning("cannot look up the topic id", extra={"topic": topic, "asked": name, "why": str(error)})
                continue
            if len(ids) == 1:
                topic_id = ids.pop()
                log.info("topic id found", extra={"topic": topic, "topic_id": str(topic_id), "asked": name})
                return topic_id
            if ids:
                log.error("ambiguous topic id", extra={"topic": topic, "asked": name, "ids": sorted(map(str, ids))})
                return None
        return None


def sibling_source(data_dirs: Iterable[Path]) -> Source:
    """Return a function that finds a topic's ids in the directories of its other partitions."""
    dirs = tuple(data_dirs)

    def ids(topic: str) -> Iterator[Uuid]:
        for directory in (entry for path in dirs for entry in sorted(path.iterdir()) if is_directory(entry)):
            partition = parse_partition_directory(directory.name)
            if partition is not None and partition.topic == topic:
                topic_id = read_topic_id(directory)
                if topic_id is not None:
                    yield topic_id

    return ids


def catalog_source(path: Path) -> Source:
    """Return a function that finds the ids of live topics with a given name in the catalog.

    It finds none for an adopted topic, because only the bucket records whether tierd assigned that id.
    """

    def ids(topic: str) -> list[Uuid]:
        if not path_exists(path):
            return []
        with closing(Catalog.open(path)) as catalog:
            live = [row for row in catalog.topics() if row.topic == topic and row.deleted_ms is None]
            return [] if any(row.adopted for row in live) else [row.topic_id for row in live]

    return ids


def bucket_source(remote: RemoteSettings, disk: Disk, clock: Clock) -> Source:
    """Return a function that finds a topic's ids in the bucket. It blocks for up to the bucket's request timeouts."""

    def ids(topic: str) -> list[Uuid]:
        if remote.url is None:
            return []
        with open_bucket(remote.url, remote, disk, clock) as bucket:
            return list(_live_topic_ids(bucket, topic))

    return ids


def _live_topic_ids(bucket: Bucket, topic: str) -> Iterator[Uuid]:
    """Yield the ids of the live topics named *topic* in the bucket, or nothing if it has an id history for that name.

    An id that tierd assigned is never taken by name alone: `tierd assign-ids` compares the records first.
    """
    if read_topic_ids(bucket.store, bucket.keys, topic)[0].histories:
        return
    for info in bucket.store.list(f"{bucket.keys.topics_folder}{topic}-"):
        key = bucket.keys.parse(info.key)
        # Version 0.1.0 also wrote topic files for topics without an id.
        if isinstance(key, TopicFileKey) and key.topic == topic and key.topic_id != placeholder_topic_id(topic):
            file = read_topic(bucket.store, bucket.keys, topic, key.topic_id)
            if file is not None and file.deleted_ms is None:
                yield key.topic_id


def is_retired(open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid) -> bool:
    """Return whether the bucket says that a mirror has ended this history of a topic. Blocking."""
    file = _read_topic_file(open_remote, topic, topic_id)
    return file is not None and file.retired_ms is not None


def find_deletion(
    catalog_path: Path, open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid
) -> int | None:
    """Return when a topic was deleted according to the catalog or the bucket, or None if neither says so. Blocking."""
    try:
        if path_exists(catalog_path):
            with closing(Catalog.open(catalog_path)) as catalog:
                if (known := catalog.topic(topic_id)) is not None and known[0].deleted_ms is not None:
                    return known[0].deleted_ms
    except (TierdError, OSError) as error:
        log.warning(
            "cannot check in the catalog whether the topic was deleted", extra={"topic": topic, "why": str(error)}
        )
    file = _read_topic_file(open_remote, topic, topic_id)
    return None if file is None else file.deleted_ms


def _read_topic_file(
    open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid
) -> TopicFile | None:
    if open_remote is None:
        return None
    try:
        with open_remote() as bucket:
            return read_topic(bucket.store, bucket.keys, topic, topic_id)
    except (TierdError, OSError) as error:
        log.warning(
            "cannot check in the bucket whether the topic was deleted", extra={"topic": topic, "why": str(error)}
        )
        return None

"""Gives topic ids to partition directories that have none. Blocking; no daemon may use the directories meanwhile.

A new id is recorded in the bucket before any `partition.metadata` is written, and each file is written atomically. An
interrupted run therefore finds the same id again, in the bucket or in the partitions that already have it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import Uuid
from tierd.config.topic_names import KRAFT_LOG
from tierd.config.topic_precedence import is_internal
from tierd.remote.format.topic_files import read_topic_ids
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import PARTITION_METADATA
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.fs.node_and_topic_ids import generate_id, kafka_cluster_id, read_topic_id
from tierd.storage.recovery.directory_inspection import list_log_directory
from tierd.tiering.topic_ids import TopicIdResolution, resolve_topic_id


class IdOrigin(StrEnum):
    REGISTRY = "registry"
    PARTITIONS = "partitions"
    """The other partitions of the topic."""
    BUCKET = "bucket"
    """The topic continues a history in the bucket."""
    NEW = "new"


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    topic: str
    partitions: tuple[int, ...]
    """The partitions that get the id."""
    topic_id: Uuid | None = None
    """None after an error, and for a new id in a dry run."""
    origin: IdOrigin | None = None
    warning: str | None = None
    error: str | None = None


@dataclass(slots=True)
class _Topic:
    directories: dict[int, Path] = field(default_factory=dict)
    ids: dict[int, Uuid | None] = field(default_factory=dict)
    duplicate: str | None = None


def assign_topic_ids(
    data_dirs: Sequence[Path],
    registered: Mapping[str, Uuid],
    bucket: Bucket | None,
    disk: Disk,
    *,
    now_ms: int,
    is_selected: Callable[[str], bool] = lambda topic: True,
    dry_run: bool = False,
) -> Iterator[Assignment]:
    """Write a topic id to each partition directory that has none, and yield one result for each topic concerned.

    Raise RemoteUnavailable, DiskFull or OSError.
    """
    chooser = _IdChooser(bucket, next(filter(None, map(kafka_cluster_id, data_dirs)), None), now_ms, dry_run)
    for name, topic in sorted(_find_topics(data_dirs).items()):
        result = chooser.choose(name, topic, registered.get(name)) if is_selected(name) else None
        if result is None or not result.partitions:
            continue
        if dry_run and result.origin is IdOrigin.NEW:
            result = replace(result, topic_id=None)
        if result.topic_id is not None and not dry_run:
            for number in result.partitions:
                path = topic.directories[number] / PARTITION_METADATA
                write_atomically(disk, path, encode_partition_metadata(result.topic_id))
        yield result


@dataclass(frozen=True, slots=True)
class _IdChooser:
    bucket: Bucket | None
    cluster_id: str | None
    now_ms: int
    dry_run: bool

    def choose(self, name: str, topic: _Topic, registered: Uuid | None) -> Assignment:
        result = Assignment(topic=name, partitions=tuple(n for n in sorted(topic.ids) if topic.ids[n] is None))
        known = set(filter(None, (*topic.ids.values(), registered)))
        if topic.duplicate is not None:
            return replace(result, error=topic.duplicate)
        try:
            if known and registered is None and (assigned := self._earlier_id(name, topic, known)):
                partitions = tuple(n for n in sorted(topic.ids) if topic.ids[n] != assigned)
                return replace(result, partitions=partitions, topic_id=assigned, origin=IdOrigin.BUCKET)
            resolution = None if known else self._resolve(name, topic, None)
        except CorruptFile as error:
            return replace(result, partitions=tuple(sorted(topic.ids)), error=str(error))
        if resolution is not None:
            warning = (
                f"it does not continue the archived topic because {resolution.reason}" if resolution.reason else None
            )
            origin = IdOrigin.NEW if resolution.is_new else IdOrigin.BUCKET
            return replace(result, topic_id=resolution.topic_id, origin=origin, warning=warning)
        if len(known) > 1:
            ids = ", ".join(sorted(map(str, known)))
            return replace(result, error=f"the topic has several ids ({ids}); move the outdated directories away")
        return replace(result, topic_id=known.pop(), origin=IdOrigin.REGISTRY if registered else IdOrigin.PARTITIONS)

    def _earlier_id(self, name: str, topic: _Topic, known: set[Uuid]) -> Uuid | None:
        """Return the id under which the topic was archived before Kafka gave it one. An interrupted run leaves both."""
        histories = read_topic_ids(self.bucket.store, self.bucket.keys, name)[0].histories if self.bucket else ()
        kafka_ids = known - {history.topic_id for history in histories}
        if not histories or len(kafka_ids) != 1:
            return None
        (kafka_id,) = kafka_ids
        topic_id = self._resolve(name, topic, kafka_id).topic_id
        return topic_id if topic_id != kafka_id and known <= {topic_id, kafka_id} else None

    def _resolve(self, name: str, topic: _Topic, kafka_topic_id: Uuid | None) -> TopicIdResolution:
        if self.bucket is None:
            return TopicIdResolution(generate_id(), is_new=True)
        return resolve_topic_id(
            self.bucket,
            name,
            topic.directories,
            now_ms=self.now_ms,
            cluster_id=self.cluster_id,
            kafka_topic_id=kafka_topic_id,
            dry_run=self.dry_run,
        )


def _find_topics(data_dirs: Sequence[Path]) -> dict[str, _Topic]:
    """Return the partition directories in *data_dirs* and their topic ids, grouped by topic name.

    Internal topics are left out: they are never archived, and work without an id.
    """
    topics: dict[str, _Topic] = {}
    for data_dir in data_dirs:
        for name, directory in list_log_directory(data_dir).partitions.items():
            if is_internal(name.topic) or name.topic == KRAFT_LOG:
                continue
            topic = topics.setdefault(name.topic, _Topic())
            if (other := topic.directories.setdefault(name.partition, directory)) != directory:
                topic.duplicate = f"{other} and {directory} are the same partition; move the outdated one away"
            topic.ids[name.partition] = read_topic_id(directory)
    return topics

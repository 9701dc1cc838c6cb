"""Gives topic ids to partition directories that have none. Blocking; no daemon may use the directories meanwhile.

A new id is recorded in the bucket before any `partition.metadata` is written, and each file is written atomically. An
interrupted run therefore finds the same id again, in the bucket or in the partitions that already have it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from tierd.base.disk import Disk, publish
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.config.resolve import is_internal
from tierd.config.topic_names import KRAFT_LOG
from tierd.remote.open import Bucket
from tierd.storage.identity import generate_id, kafka_cluster_id, topic_id_of
from tierd.storage.inspection import list_log_directory
from tierd.storage.metadata import encode_partition_metadata
from tierd.storage.names import PARTITION_METADATA
from tierd.tiering.id_assignment import TopicIdResolution, resolve_topic_id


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
    """Those without an id."""
    topic_id: Uuid | None = None
    """None after an error, and for a new id in a dry run."""
    origin: IdOrigin | None = None
    warning: str | None = None
    error: str | None = None


@dataclass(slots=True)
class _Topic:
    without_id: dict[int, Path] = field(default_factory=dict)
    ids: set[Uuid] = field(default_factory=set)
    seen: dict[int, Path] = field(default_factory=dict)
    duplicate: str | None = None


def assign_topic_ids(
    data_dirs: Sequence[Path],
    registered: Mapping[str, Uuid],
    bucket: Bucket | None,
    disk: Disk,
    *,
    now_ms: int,
    wanted: Callable[[str], bool] = lambda topic: True,
    dry_run: bool = False,
) -> Iterator[Assignment]:
    """Yield one result for each topic with partitions that have no id. Raises RemoteUnavailable, DiskFull, OSError."""
    cluster_id = next(filter(None, map(kafka_cluster_id, data_dirs)), None)

    def resolve(name: str, directories: Mapping[int, Path]) -> TopicIdResolution:
        if bucket is None:
            return TopicIdResolution(generate_id(), is_new=True)
        return resolve_topic_id(bucket, name, directories, now_ms=now_ms, cluster_id=cluster_id, dry_run=dry_run)

    for name, topic in sorted(_find_topics(data_dirs).items()):
        if not topic.without_id or not wanted(name):
            continue
        result = _choose_id(name, topic, registered.get(name), resolve)
        if dry_run and result.origin is IdOrigin.NEW:
            result = replace(result, topic_id=None)
        if result.topic_id is not None and not dry_run:
            for directory in topic.without_id.values():
                publish(disk, directory / PARTITION_METADATA, encode_partition_metadata(result.topic_id))
        yield result


def _choose_id(
    name: str, topic: _Topic, registered: Uuid | None, resolve: Callable[[str, Mapping[int, Path]], TopicIdResolution]
) -> Assignment:
    result = Assignment(topic=name, partitions=tuple(sorted(topic.without_id)))
    known = topic.ids | ({registered} if registered else set())
    if topic.duplicate is not None:
        return replace(result, error=topic.duplicate)
    if len(known) > 1:
        ids = ", ".join(sorted(map(str, known)))
        return replace(result, error=f"the topic has several ids ({ids}); move the outdated directories away")
    if known:
        return replace(result, topic_id=known.pop(), origin=IdOrigin.REGISTRY if registered else IdOrigin.PARTITIONS)
    try:
        found = resolve(name, topic.without_id)
    except CorruptFile as error:
        return replace(result, error=str(error))
    warning = f"it does not continue the archived topic because {found.reason}" if found.reason else None
    origin = IdOrigin.NEW if found.is_new else IdOrigin.BUCKET
    return replace(result, topic_id=found.topic_id, origin=origin, warning=warning)


def _find_topics(data_dirs: Sequence[Path]) -> dict[str, _Topic]:
    """Internal topics are left out: they are never archived, and work without an id."""
    topics: dict[str, _Topic] = {}
    for data_dir in data_dirs:
        for name, directory in list_log_directory(data_dir).partitions.items():
            if is_internal(name.topic) or name.topic == KRAFT_LOG:
                continue
            topic = topics.setdefault(name.topic, _Topic())
            if (other := topic.seen.setdefault(name.partition, directory)) != directory:
                topic.duplicate = f"{other} and {directory} are the same partition; move the outdated one away"
            if (topic_id := topic_id_of(directory)) is None:
                topic.without_id[name.partition] = directory
            else:
                topic.ids.add(topic_id)
    return topics

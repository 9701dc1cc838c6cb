"""The settings of a Kafka cluster's topics, as `tierd watch` uploads them (LAYOUT.md, "Kafka snapshots").

They are separate from the `config` in `topic_files`, which holds settings that tierd applies unconditionally.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import zstandard
from pydantic import TypeAdapter

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.text import counted, parse_unsigned
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.source_policy import SourcePolicy
from tierd.remote.metadata.json_document import VERSION, DocumentCodec, Id, check_version
from tierd.remote.metadata.json_lines import describe_parse_error, read_lines, write_lines
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries, Keys
from tierd.remote.store import ObjectStore

_DEFAULT_DELETE_RETENTION_MS = 86_400_000


@dataclass(frozen=True, slots=True)
class EarlierRetention:
    """A value of `delete.retention.ms` that was found raised at *until_ms*."""

    retention_ms: int
    until_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaTopicSettings:
    """One topic as Kafka last described it. Values are in Kafka's format, and sensitive ones are omitted."""

    topic: str
    topic_id: Id | None
    """The id under which the topic is archived, or would be. None if neither Kafka nor tierd has given it one."""
    kafka_topic_id: Id | None = None
    partitions: int
    replication_factor: int
    overrides: Mapping[str, str] | None
    """The settings of the topic itself. None if tierd was never permitted to read them."""
    inherited: Mapping[str, str] = field(default_factory=dict)
    """The values that come from the broker's configuration. The cleanup policy and the retention limits are included
    even if they are Kafka's defaults."""
    deleted_ms: int | None = None
    """When the topic was found deleted."""
    earlier_delete_retention: tuple[EarlierRetention, ...] = ()
    """Those that are lower than all later values, oldest first."""
    became_compacted: bool = False
    """Whether the topic is compacted, but an earlier snapshot showed it without compaction."""

    @property
    def effective(self) -> dict[str, str]:
        return {**self.inherited, **(self.overrides or {})}

    @property
    def is_compacted(self) -> bool:
        """False if that is unknown."""
        return CleanupPolicy.of(self.effective).is_compacted

    @property
    def source_policy(self) -> SourcePolicy:
        return SourcePolicy.of(self.topic, self.inherited, self.overrides or {})

    @property
    def delete_retention_ms(self) -> int | None:
        """None if it is unknown."""
        text = self.effective.get("delete.retention.ms", str(_DEFAULT_DELETE_RETENTION_MS))
        return None if self.overrides is None else parse_unsigned(text)

    def find_lowest_delete_retention_ms(self, since_ms: int) -> int | None:
        """Return the lowest known value that the cleaner may have applied since *since_ms*."""
        earlier = (item.retention_ms for item in self.earlier_delete_retention if item.until_ms >= since_ms)
        return min(earlier, default=self.delete_retention_ms)


@dataclass(frozen=True, slots=True)
class KafkaTopicFile:
    taken_ms: int
    topics: tuple[KafkaTopicSettings, ...]
    """The selected topics, whether or not their records are archived, and the deleted ones that the bucket has."""

    def by_id(self) -> dict[Uuid, KafkaTopicSettings]:
        """Return the topics by the id under which they are archived."""
        return {topic.topic_id: topic for topic in self.topics if topic.topic_id is not None}


_TOPIC = TypeAdapter(KafkaTopicSettings)
_CODEC = DocumentCodec(KafkaTopicSettings)


def _encode_topic(topic: KafkaTopicSettings) -> Any:
    omitted = {name for name in ("earlier_delete_retention", "became_compacted") if not getattr(topic, name)}
    return _TOPIC.dump_python(topic, mode="json", exclude=omitted)


def encode_kafka_topics(file: KafkaTopicFile) -> bytes:
    topics = map(_encode_topic, file.topics)
    return write_lines([{"version": VERSION, "taken_ms": file.taken_ms}, *topics, {"topics": len(file.topics)}])


def parse_kafka_topics(raw: bytes, where: str) -> KafkaTopicFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    try:
        lines = read_lines(raw, where)
        head = next(lines)
        check_version(head["version"], where)
        taken_ms, topics = int(head["taken_ms"]), list[KafkaTopicSettings]()
        for line in lines:
            if "topic" not in line:
                if line["topics"] != len(topics) or next(lines, None) is not None:
                    raise CorruptFile(where, 0, f"found {counted(len(topics), 'topic')}, expected {line['topics']!r}")
                return KafkaTopicFile(taken_ms, tuple(topics))
            topics.append(_CODEC.validate(line, where))
    except (ValueError, OverflowError, KeyError, TypeError, StopIteration, zstandard.ZstdError) as error:
        raise CorruptFile(where, 0, f"not a file of topic settings: {describe_parse_error(error)}") from error
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")


def read_kafka_topic_settings(store: ObjectStore, keys: Keys) -> KafkaTopicFile | None:
    """Return the newest readable snapshot, or None. Blocking. Raises NewerFormat, RemoteUnavailable."""
    return next(read_snapshots(store, list_snapshots(store, keys, KafkaSeries.TOPICS), parse_kafka_topics), None)

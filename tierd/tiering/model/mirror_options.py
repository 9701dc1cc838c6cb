"""The settings and the source's state that a mirror's broker process sends to the tierer."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.base.ids import Uuid
from tierd.config.mirror import Mirror
from tierd.config.watch import is_archived_by_name
from tierd.kafka_client.client_properties import load_source_properties


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorOptions:
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    client: Mapping[str, str]
    """The properties for connecting to the source."""

    def is_selected(self, topic: str) -> bool:
        return is_archived_by_name(topic, self.include, self.exclude)


def mirror_options(mirror: Mirror) -> MirrorOptions:
    client = load_source_properties(mirror)
    return MirrorOptions(include=mirror.include, exclude=mirror.exclude, client=client)


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceTopic:
    topic: str
    topic_id: Uuid
    """The id of the local topic, under which it is archived."""
    source_topic_id: Uuid | None
    samples: tuple[tuple[int, int, int], ...]
    """A partition, an offset, and a wall clock time at which the source's high watermark was at or below that offset.
    Partitions whose local log is not known to agree with the source are omitted."""
    stop_reason: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceState:
    """What the fetcher knows about the source cluster."""

    cluster_id: str | None = None
    """The accepted cluster, even while another one responds."""
    topics: tuple[SourceTopic, ...] = ()
    unreachable_since_ms: int | None = None
    unfetched_since_ms: int | None = None
    problems: tuple[str, ...] = ()

"""The settings and the source's state that a mirror's broker process sends to the tierer."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.base.ids import PartitionId, Uuid
from tierd.config.mirror import Mirror
from tierd.config.watch import is_archived_by_name
from tierd.kafka_client.client_properties import load_source_properties
from tierd.remote.status.views import Waiting, WaitReason


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorOptions:
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    client: Mapping[str, str]
    """The properties for connecting to the source."""
    refresh_ms: int = 0

    def is_selected(self, topic: str) -> bool:
        return is_archived_by_name(topic, self.include, self.exclude)


def mirror_options(mirror: Mirror) -> MirrorOptions:
    client = load_source_properties(mirror)
    return MirrorOptions(include=mirror.include, exclude=mirror.exclude, client=client, refresh_ms=mirror.refresh_ms)


@dataclass(frozen=True, slots=True)
class SourceWait:
    partition: int
    waiting: Waiting


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceTopic:
    topic: str
    topic_id: Uuid
    """The id of the local topic, under which it is archived."""
    source_topic_id: Uuid | None
    samples: tuple[tuple[int, int, int], ...]
    """A partition, an offset, and a wall clock time at which the source's high watermark was at or below that offset.
    Partitions whose local log is not known to agree with the source are omitted."""
    partitions: int | None = None
    """How many the source has listed."""
    empty_times: tuple[tuple[int, int], ...] = ()
    """A new partition and a wall clock time before its first record: its recovery point until the first upload."""
    stop_reason: str | None = None
    waits: tuple[SourceWait, ...] = ()
    """The partitions that are not fetched up to the source's high watermark, each with the reason."""
    log_starts: tuple[tuple[int, int], ...] = ()
    """For a repartition topic, each partition with its log start offset in the source."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceState:
    """What the fetcher knows about the source cluster."""

    cluster_id: str | None = None
    """The accepted cluster, even while another one responds."""
    topics: tuple[SourceTopic, ...] = ()
    unreachable_since_ms: int | None = None
    unfetched_since_ms: int | None = None
    problems: tuple[str, ...] = ()

    def explain_wait(self, part: PartitionId) -> Waiting | None:
        """Return why the source has, or may have, records that the partition's local log lacks."""
        if self.cluster_id is None or self.unreachable_since_ms is not None:
            return Waiting(WaitReason.SOURCE, "the source cluster is unavailable")
        waits = next((topic.waits for topic in self.topics if topic.topic_id == part.topic_id), ())
        return next((wait.waiting for wait in waits if wait.partition == part.partition), None)

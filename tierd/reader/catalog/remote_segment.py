"""The descriptions of a remote segment and of a topic, which the catalog shares with its users."""

from dataclasses import dataclass, field, replace
from typing import Protocol

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import RevisedConfig
from tierd.remote.format.segment.manifest import IndexLayout
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import SegmentName
from tierd.storage.view import LogSlice, SegmentView, TimestampOffset


# --- The description of a remote segment, and the interface between the remote reader and the tierer.
@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteSegment:
    """A committed segment over offsets [base, next_base)."""

    part: PartitionId
    topic: str
    """The topic's name at upload time. It is part of the key."""
    base: int
    next_base: int
    segment_id: Uuid
    stem: str
    """The full key of its three objects, without the suffix."""
    size_bytes: int
    """The size of the local file. An empty segment has no objects."""
    indexes_bytes: int
    log_etag: str | None
    """A hint (see `ConditionalReads`). If it is None, the content is checked before the first read."""
    indexes_etag: str | None
    log_crc: int | None
    """The CRC-32C of the whole object, if it was recorded."""
    indexes_crc: int | None
    layout: IndexLayout
    largest_timestamp_ms: int | None
    largest_timestamp_offset: int | None
    """The offset of the first record with the largest timestamp, if known."""
    append_ms: int
    """The wall clock time of the last append."""
    epochs: tuple[EpochStart, ...]
    """The leader epochs in the segment, with start offsets clipped to `base`."""
    stored_bytes: int | None = None
    """The size of the `.log` object if it is compressed or encrypted. None if it is identical to the local file."""
    key_id: str | None = None
    smallest_timestamp_ms: int | None = None
    """The smallest timestamp of any data record, or None if it is unknown. It is -1 if a record has no timestamp or a
    batch header lacks its max timestamp, so with any other value `largest_timestamp_ms` and the time index cover all
    batches. A segment without data records has its largest timestamp here."""

    @property
    def log_bytes(self) -> int:
        """The size of the `.log` object."""
        return self.size_bytes if self.stored_bytes is None else self.stored_bytes

    @property
    def has_snapshot(self) -> bool:
        """Whether a producer snapshot shows the transactions that are open at its end. Old Aiven plugins store none."""
        return self.layout.producer_snapshot.length > 0

    @property
    def name(self) -> SegmentName:
        return SegmentName(self.topic, self.part.topic_id, self.part.partition, self.base, self.segment_id)

    @property
    def view(self) -> SegmentView:
        return SegmentView(
            base=self.base,
            next_base=self.next_base,
            size_bytes=self.size_bytes,
            largest_timestamp_ms=self.largest_timestamp_ms,
            append_ms=self.append_ms,
        )

    @property
    def log_key(self) -> str:
        return self.stem + ".log"

    @property
    def indexes_key(self) -> str:
        return self.stem + ".indexes"

    @property
    def manifest_key(self) -> str:
        return self.stem + ".rsm-manifest"


class RemoteReads(Protocol):
    """The tierer's interface to `RemoteReader`, with the semantics of the broker's `RemoteTier`. Event loop only.

    A returned LogSlice refers to cache files, which stay open until the broker has sent and released it.
    """

    async def read(
        self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool, following: bool = False
    ) -> LogSlice: ...

    async def by_time(
        self, part: PartitionId, timestamp_ms: int, *, start: int, stop: int
    ) -> TimestampOffset | None: ...

    async def largest_timestamp(self, part: PartitionId, *, start: int, stop: int) -> TimestampOffset | None: ...

    def forget(self, segment_id: Uuid) -> None:
        """Drop the unused cache entries of a segment that is being deleted."""

    async def close(self) -> None: ...


# --- The description of a topic that the catalog, the registry and the bucket share.
@dataclass(frozen=True, slots=True, kw_only=True)
class TopicState:
    """A topic as recorded in the registry or in the bucket's topic file."""

    topic: str
    topic_id: Uuid
    partitions: int
    config: dict[str, str]
    created_ms: int
    deleted_ms: int | None = None
    adopted: bool | None = None
    """Whether it was adopted from a Kafka log directory, so that retention defaults to unlimited. None if unknown."""
    revisions: dict[str, int] = field(default_factory=dict)

    @property
    def settings(self) -> RevisedConfig:
        return RevisedConfig(self.config, self.revisions)

    def with_settings(self, settings: RevisedConfig) -> TopicState:
        return replace(self, config=dict(settings.config), revisions=dict(settings.revisions))

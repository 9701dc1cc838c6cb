"""Value types for watch mode: local replicas, segments kept for upload (pinned), end offsets and cluster metadata."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from tierd.base.ids import ID_BYTES, NO_ID, PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.storage.format.file_names import PARTITION_METADATA, Mark
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.fs.directory_identity import DirectoryIdentity, identify_directory
from tierd.storage.view import SegmentView
from tierd.tiering.upload.segment_slice import ConfirmedPrefix
from tierd.watch.model.small_files import read_small_file

_PROCESS_SALT = os.urandom(ID_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """A partition directory of the broker, as found by a scan."""

    name: TopicPartition
    id: PartitionId
    directory: Path
    bases: tuple[int, ...]
    """The ascending base offsets of its `.log` files. Never empty; the last one is the active segment."""
    expired: tuple[int, ...] = ()
    """The ascending base offsets of earlier segments that Kafka has renamed to `.deleted` and will soon delete."""
    removed: bool = False
    """Whether Kafka has renamed the directory and no longer serves it."""
    swapped: frozenset[str] = frozenset()
    """Files whose current content is still under their `.swap` name, because compaction has not finished."""
    superseded: frozenset[str] = frozenset()
    """Files that still exist but belong to a segment that a `.swap` file replaces."""
    vanished: tuple[int, ...] = ()
    """Base offsets of segments that have index files but no `.log`."""
    identity: DirectoryIdentity | None = None
    has_topic_id: bool = True
    """Whether the directory has `partition.metadata`."""
    replaced_topic_id: Uuid | None = None
    """The id in `partition.metadata`, if `id` has an assigned one instead."""

    @property
    def kafka_topic_id(self) -> Uuid | None:
        return (self.replaced_topic_id or self.id.topic_id) if self.has_topic_id else None

    @property
    def local_topic_ids(self) -> tuple[Uuid, ...]:
        """The topic ids that the replica has unless tierd assigns one: its provisional (temporary) id, then Kafka's."""
        provisional = None if self.identity is None else derive_provisional_id(self.identity)
        return tuple(topic_id for topic_id in (provisional, self.kafka_topic_id) if topic_id is not None)

    @property
    def is_provisional(self) -> bool:
        """Whether the replica has neither Kafka's topic id nor an assigned one.

        It is then pinned, but not archived or served.
        """
        return not self.has_topic_id and self.id.topic_id in self.local_topic_ids

    def is_same_directory(self) -> bool:
        """Whether its path still leads to the directory that was scanned. Blocking; raises OSError."""
        return self.identity is None or identify_directory(self.directory) == self.identity

    def is_same_topic(self) -> bool:
        """Whether its path still belongs to this topic, which may have been deleted and created again.

        Blocking; raises CorruptFile, OSError.
        """
        if not self.has_topic_id:
            return self.is_same_directory()
        return parse_partition_metadata(read_small_file(self.directory / PARTITION_METADATA)) == self.kafka_topic_id

    def list_paths(self, name: str) -> list[Path]:
        """The paths under which the file *name* may exist now, in the order in which Kafka renames it."""
        if name in self.swapped:
            return [self.directory / f"{name}{Mark.SWAP}", self.directory / name]
        return [] if name in self.superseded else [self.directory / name, self.directory / f"{name}{Mark.DELETED}"]


def derive_provisional_id(identity: DirectoryIdentity) -> Uuid:
    """Derive a temporary topic id from the identity of a partition directory that has no id yet.

    The id is stable across restarts if the identity is unique. If the file system reports only an inode number, which a
    later directory could reuse, the id is salted and differs in each process.
    """
    salt = b"" if identity.is_unique else _PROCESS_SALT
    return Uuid(hashlib.sha256(salt + identity.digest.encode()).digest()[:ID_BYTES])


@dataclass(frozen=True, slots=True)
class PinnedTail:
    """What is pinned of a partition apart from its stable segments."""

    directory: Path
    prefixes: tuple[ConfirmedPrefix, ...]
    """In offset order."""
    active: SegmentView | None
    """The active segment, confirmed or not."""


@dataclass(frozen=True)
class PinnedSegments:
    """The closed segments of one partition that are kept until the bucket has them, in offset order."""

    directory: Path
    """The folder that has their files, under Kafka's names."""
    closed: tuple[SegmentView, ...]
    unconfirmed: frozenset[int] = frozenset()
    """The base offsets of the segments not known to be below the last stable offset. They may still be truncated."""
    contiguous_from: int = 0
    """From here on, the segments are contiguous with Kafka's log. Unconfirmed segments below it stay unconfirmed."""
    lost: tuple[Span, ...] = ()
    """Offsets within these segments whose records are missing although Kafka's index files mention them."""

    @cached_property
    def stable(self) -> PinnedSegments:
        stable = (segment for segment in self.closed if segment.base not in self.unconfirmed)
        return PinnedSegments(self.directory, tuple(stable))

    @property
    def spans(self) -> list[Span]:
        return [(segment.base, segment.next_base) for segment in self.closed]


def contiguous_start(closed: Sequence[SegmentView], start: int) -> int:
    """Return the base offset of the contiguous run of *closed* segments that ends exactly at *start*."""
    for segment in reversed(closed):
        if segment.next_base == start:
            start = segment.base
    return start


@dataclass(frozen=True, slots=True, kw_only=True)
class EndOffsets:
    """The offsets up to which a partition may be read and uploaded, as reported by its leader."""

    high_watermark: int
    last_stable: int
    leader_epoch: int
    log_start: int = 0

    @property
    def decided_to(self) -> int:
        """The offset below which all transactions are known to have ended.

        Kafka raises its last stable offset to its log start offset even if a transaction is open below that.
        """
        return self.last_stable if self.last_stable > self.log_start else 0


@dataclass(frozen=True, slots=True)
class Placement:
    leader: int | None
    """None if the partition has no leader."""
    in_sync: frozenset[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTopic:
    """A topic's cluster metadata. A re-created topic has a different id."""

    id: Uuid
    """NO_ID if the cluster has no topic ids."""
    compacted: bool
    is_policy_known: bool = True
    """False without the DescribeConfigs permission. The topic is then archived like one that is not compacted, but
    missing offsets are not taken for losses."""
    partitions: Mapping[int, Placement]
    delete_retention_ms: int | None = None
    """How long the cleaner keeps a transaction marker at least. None if it is unknown."""
    is_tiered: bool = False
    """Whether Kafka moves its old segments to its own tiered storage."""

    @property
    def kafka_id(self) -> Uuid | None:
        return None if self.id == NO_ID else self.id

    @property
    def may_be_tiered(self) -> bool:
        return self.is_tiered or not self.is_policy_known

    @property
    def may_be_compacted(self) -> bool:
        return self.compacted or not self.is_policy_known


class FirstUpload(NamedTuple):
    """Pins from offset `start` on that will be the first records of their partition in the bucket."""

    name: TopicPartition
    part: PartitionId
    start: int

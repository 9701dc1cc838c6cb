"""What is known of a Kafka broker's partitions: from its directories, and from its cluster."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tierd.base.ids import ID_BYTES, PartitionId, TopicPartition, Uuid
from tierd.base.spans import Span
from tierd.storage.directory_identity import DirectoryIdentity, identify_directory
from tierd.storage.names import Mark
from tierd.storage.view import SegmentView

_PROCESS_SALT = os.urandom(ID_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """One partition directory of the broker, as a look at it has found it."""

    name: TopicPartition
    id: PartitionId
    directory: Path
    bases: tuple[int, ...]
    """Base offsets of its `.log` files, ascending; the last one is still written to. Never empty."""
    leaving: tuple[int, ...] = ()
    """Base offsets of files below these that Kafka has renamed and deletes within a minute, ascending."""
    removed: bool = False
    """Kafka has renamed the directory, and serves it no more."""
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
        """The ids that it has had, or would have, without an assigned one: its provisional id, then Kafka's."""
        provisional = None if self.identity is None else derive_provisional_id(self.identity)
        return tuple(topic_id for topic_id in (provisional, self.kafka_topic_id) if topic_id is not None)

    @property
    def is_provisional(self) -> bool:
        """Whether it has neither Kafka's id nor an assigned one. It is then pinned, but not archived or served."""
        return not self.has_topic_id and self.id.topic_id in self.local_topic_ids

    def is_same_directory(self) -> bool:
        """Whether its path still leads to the directory that was scanned. Blocking; raises OSError."""
        return self.identity is None or identify_directory(self.directory) == self.identity

    def list_paths(self, name: str) -> list[Path]:
        """The paths under which the file *name* may exist now, in the order in which Kafka renames it."""
        if name in self.swapped:
            return [self.directory / f"{name}{Mark.SWAP}", self.directory / name]
        return [] if name in self.superseded else [self.directory / name, self.directory / f"{name}{Mark.DELETED}"]


def derive_provisional_id(identity: DirectoryIdentity) -> Uuid:
    """Stable across restarts, unless a later directory could have the same identity."""
    salt = b"" if identity.is_unique else _PROCESS_SALT
    return Uuid(hashlib.sha256(salt + identity.digest.encode()).digest()[:ID_BYTES])


@dataclass(frozen=True)
class Stock:
    """Closed segments of one partition that stay on this disk until the bucket has them, ascending."""

    directory: Path
    """Where they lie under Kafka's names, with what belongs to them."""
    closed: tuple[SegmentView, ...]
    unsure: frozenset[int] = frozenset()
    """Bases of those that are not known to lie below the last stable offset: a replica may still cut them off."""
    joined_from: int = 0
    """From this offset on they lead without a hole to Kafka's log. What is unsure below it stays so."""
    lost: tuple[Span, ...] = ()
    """Offsets within these segments whose records are missing although Kafka's index files mention them."""

    @cached_property
    def stable(self) -> "Stock":
        return Stock(self.directory, tuple(one for one in self.closed if one.base not in self.unsure))

    @property
    def spans(self) -> list[Span]:
        return [(one.base, one.next_base) for one in self.closed]


def joined_from(closed: Sequence[SegmentView], start: int) -> int:
    """Where the run of *closed* segments begins that ends exactly at *start*."""
    for segment in reversed(closed):
        if segment.next_base == start:
            start = segment.base
    return start


@dataclass(frozen=True, slots=True, kw_only=True)
class Ends:
    """How far one partition may be read and copied, as its leader says."""

    high_watermark: int
    last_stable: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class Placement:
    """Which brokers have one partition, as the cluster's controller has last decided."""

    leader: int | None
    """None: nobody leads it now."""
    in_sync: frozenset[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTopic:
    """One topic as the cluster knows it; another topic of the same name has another id."""

    id: Uuid
    """NO_ID if the cluster has no topic ids."""
    compacted: bool
    partitions: Mapping[int, Placement]

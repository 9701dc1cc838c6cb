"""What is known of a Kafka broker's partitions: from its directories, and from its cluster."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.spans import Span
from tierd.storage.view import SegmentView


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
    compacted: bool
    partitions: Mapping[int, Placement]

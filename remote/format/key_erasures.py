"""The record of one `tierd erase --key` (LAYOUT.md, "Key erasures"). It has only salted hashes of the keys.

It is kept forever, so that the erasure can be applied to any copy of the records that appears later.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from tierd.base.ids import PartitionId
from tierd.remote.format.documents import DocumentCodec, Id

Hex = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]


class EndState(StrEnum):
    PENDING = "pending"
    FAILED = "failed"
    """The last pass has left records, for a reason that an operator must remove."""
    ERASED = "erased"
    SETTLED = "settled"
    """A pass has found nothing after the last time at which an earlier request could take effect."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ErasureProblem:
    """A place that may still have the keys."""

    where: str
    detail: str
    until_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EndProgress:
    """How far the nodes of watch mode have erased one partition."""

    state: EndState = EndState.PENDING
    segments: int = 0
    records: int = 0
    problems: tuple[ErasureProblem, ...] = ()
    clean_segments: tuple[Id, ...] = ()
    clean_index: tuple[str, ...] = ()
    """The segments and index objects without the keys, according to the key index. Only the command can search it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OriginalEnd:
    """The end before a run with the leader *epoch* lowered it. Another disk may still have the offsets between."""

    stop: int
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ErasureEnd:
    """The keys are erased below the offset *stop* of one partition. Later records with them stay."""

    topic_id: Id
    partition: int
    stop: int
    source_id: Id | None = None
    """In a mirror, the source's topic id. The end also applies to a later history of that topic."""
    original: OriginalEnd | None = None
    """In own mode, set once *stop* has been lowered."""
    leader_epoch: int | None = None
    """In watch mode, Kafka's epoch at *stop*. A truncated replica can have records of earlier ones above *stop*."""
    strays: tuple[Id, ...] = ()
    """In watch mode, the segments of a truncated history at or above *stop*."""
    is_live: bool = False
    """In watch mode, whether Kafka had the topic, so that the partition has a leader."""
    progress: EndProgress = EndProgress()

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyErasure:
    erasure_id: Id
    topic: str
    requested_ms: int
    ends: tuple[ErasureEnd, ...]
    salt: Hex
    digests: tuple[Hex, ...]
    topic_id: Id | None = None
    """None covers every topic that has had the name."""
    is_complete: bool = False
    """Whether the records have been removed from every place. Until then, any owner of the bucket repeats it."""
    node: int | None = None
    """In watch mode, the node that received the command. It checks the partitions without a leader."""
    revision: int = 0
    """Each update in watch mode raises it, which shows the command that a node is still working."""

    def find_stop(self, part: PartitionId, source_id: Id | None = None) -> int:
        """Return the partition's end offset, or 0 if the erasure does not cover it."""
        ends = (end for end in self.ends if end.partition == part.partition)
        same = (end for end in ends if end.topic_id == part.topic_id or (source_id and end.source_id == source_id))
        return max((end.stop for end in same), default=0)


PartitionErasures = tuple[tuple[KeyErasure, ErasureEnd], ...]
"""The erasures that cover one partition, each with its end there."""

KEY_ERASURE = DocumentCodec(KeyErasure)

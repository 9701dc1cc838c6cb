"""The record of one `tierd erase --key` (LAYOUT.md, "Key erasures"). It has only salted hashes of the keys.

It is kept forever, so that the erasure can be applied to any copy of the records that appears later.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from tierd.base.ids import PartitionId
from tierd.remote.format.documents import DocumentCodec, Id

Hex = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]


@dataclass(frozen=True, slots=True, kw_only=True)
class ErasureEnd:
    """The keys are erased below the offset *stop* of one partition. Later records with them stay."""

    topic_id: Id
    partition: int
    stop: int
    source_id: Id | None = None
    """In a mirror, the source's topic id. The end also applies to a later history of that topic."""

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

    def find_stop(self, part: PartitionId, source_id: Id | None = None) -> int:
        """Return the partition's end offset, or 0 if the erasure does not cover it."""
        ends = (end for end in self.ends if end.partition == part.partition)
        same = (end for end in ends if end.topic_id == part.topic_id or (source_id and end.source_id == source_id))
        return max((end.stop for end in same), default=0)


KEY_ERASURE = DocumentCodec(KeyErasure)

"""The interface through which each mode reads `__consumer_offsets`."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from tierd.base.errors import TierdError

PARTITION_READ_BYTES: Final = 1 << 20
READ_BYTES: Final = 4 << 20


class OffsetsTopicDenied(TierdError):
    """The message names the missing permission."""


class LogEnd(NamedTuple):
    high_watermark: int
    leader_epoch: int | None


@dataclass(frozen=True, slots=True)
class OffsetsTopicState:
    partition_count: int = 0
    assigned: Collection[int] = ()
    """The partitions that this instance should follow."""
    ends: Mapping[int, LogEnd] = field(default_factory=dict)
    """Of those whose leader has responded."""


class OffsetsTopicSource(Protocol):
    """Calls run on the event loop and do not overlap. They raise TierdError or OSError."""

    async def describe(self) -> OffsetsTopicState: ...

    async def read(self, offsets: Mapping[int, int]) -> Mapping[int, memoryview]:
        """Return whole batches by partition, from the first one that ends after its offset.

        The partitions are read in the given order until `READ_BYTES` is reached, so any of them may be absent.
        """

    async def confirm_leaders(self) -> Collection[int]:
        """Return the partitions whose leader has not been replaced since before the last `describe`.

        A broker that is cut off from its cluster keeps reporting its last high watermark, so another one must agree.
        """

    def close(self) -> None: ...

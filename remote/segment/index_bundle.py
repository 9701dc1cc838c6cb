"""The `.indexes` object, which is the concatenation of a segment's index files (see LAYOUT.md).

The order is offset, timestamp, producerSnapshot and leaderEpoch, then transaction if the segment has aborted
transactions.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.remote.byte_range import ByteRange


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexFiles:
    """The exact contents of a segment's trimmed index files, producer snapshot and leader epoch checkpoint."""

    offset: bytes
    timestamp: bytes
    producer_snapshot: bytes
    """The snapshot at the segment's end offset (`<next base>.snapshot`)."""
    leader_epoch: bytes
    """The checkpoint text with all epochs from the start of the log to the end of the segment."""
    transaction: bytes | None = None
    """None when the segment has no `.txnindex`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexLayout:
    """The byte range of each index file within the object."""

    offset: ByteRange
    timestamp: ByteRange
    producer_snapshot: ByteRange
    leader_epoch: ByteRange
    transaction: ByteRange | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the whole object."""
        return max(part.stop for part in self.parts())

    def parts(self) -> tuple[ByteRange, ...]:
        """Return the ranges in stored order."""
        first = (self.offset, self.timestamp, self.producer_snapshot, self.leader_epoch)
        return first if self.transaction is None else (*first, self.transaction)


def join_indexes(files: IndexFiles, store: Callable[[bytes], bytes] = lambda part: part) -> tuple[bytes, IndexLayout]:
    """Return the object's bytes and layout. *store* transforms each file (`Transform.store_index`)."""
    bodies = [store(raw) for raw in (files.offset, files.timestamp, files.producer_snapshot, files.leader_epoch)]
    if files.transaction is not None:
        bodies.append(store(files.transaction))
    ranges = []
    position = 0
    for body in bodies:
        ranges.append(ByteRange(position, position + len(body)))
        position += len(body)
    return b"".join(bodies), IndexLayout(
        offset=ranges[0],
        timestamp=ranges[1],
        producer_snapshot=ranges[2],
        leader_epoch=ranges[3],
        transaction=ranges[4] if files.transaction is not None else None,
    )


def split_indexes(raw: bytes, layout: IndexLayout, where: str) -> IndexFiles:
    """Split the object into its files. Raise CorruptFile if it is shorter than *layout* requires."""
    if layout.size_bytes > len(raw):
        raise CorruptFile(
            where, len(raw), f"the object is truncated: the manifest lists {layout.size_bytes} bytes of indexes"
        )
    offset, timestamp, snapshot, epochs, *transaction = (raw[part.start : part.stop] for part in layout.parts())
    return IndexFiles(
        offset=offset,
        timestamp=timestamp,
        producer_snapshot=snapshot,
        leader_epoch=epochs,
        transaction=transaction[0] if transaction else None,
    )

"""The fast path of a mirror's append: one C call checks the batches, sets their epoch and builds their index entries.

A batch is *plain* if it directly follows the previous one, has a record at each of its offsets and a max timestamp, and
belongs to no transaction. It may have a producer id. The general path of `MirrorAppender` is the reference.
"""

from struct import Struct
from typing import NamedTuple

from tierd import native
from tierd.storage.format.batch_header import NO_TIMESTAMP, BatchHeader, parse_header
from tierd.storage.segment.sparse_index import IndexBuilder

_PRODUCER = Struct("qq")


class PlainRun(NamedTuple):
    """Plain batches that are ready to be written, with the state of the `IndexBuilder` after them."""

    size_bytes: int
    next_offset: int
    first_timestamp_ms: int
    since_bytes: int
    max_timestamp_ms: int
    max_offset: int
    relatives: bytes
    """This and the next three are the new items of the arrays in `OffsetEntries` and `TimeEntries`."""
    positions: bytes
    timestamps: bytes
    offsets: bytes
    producers: bytes
    """Pairs of a producer id and the position of a batch, in order. They include each producer's last batch."""

    def list_last_headers(self, batches: memoryview) -> list[BatchHeader]:
        """Return the header of each producer's last batch."""
        positions = dict(_PRODUCER.iter_unpack(self.producers))
        return [parse_header(batches, position) for position in positions.values()]

    def extend_indexes(self, builder: IndexBuilder) -> None:
        builder.offsets.relatives.frombytes(self.relatives)
        builder.offsets.positions.frombytes(self.positions)
        builder.times.timestamps.frombytes(self.timestamps)
        builder.times.offsets.frombytes(self.offsets)
        builder.since_bytes = self.since_bytes
        builder.max_timestamp_ms = self.max_timestamp_ms
        builder.max_offset = self.max_offset
        if builder.first_timestamp_ms is None:
            builder.first_timestamp_ms = self.first_timestamp_ms


def prepare_plain_run(
    batches: memoryview, builder: IndexBuilder, *, offset: int, position: int, epoch: int, interval_bytes: int
) -> PlainRun | None:
    """Prepare *batches* for *position* in the segment of *builder*, which is not changed.

    Return None without the C module, or unless all are valid and plain, and begin at *offset*. Some may then have the
    new leader epoch.
    """
    if native.compiled is None or batches.readonly or not batches:
        return None
    timestamps = builder.times.timestamps
    fields = native.compiled.prepare_plain_run(
        batches,
        offset,
        epoch,
        builder.offsets.base,
        position,
        interval_bytes,
        builder.since_bytes,
        builder.max_timestamp_ms,
        builder.max_offset,
        timestamps[-1] if timestamps else NO_TIMESTAMP,
    )
    run = PlainRun(*fields)
    return run if run.size_bytes == batches.nbytes else None

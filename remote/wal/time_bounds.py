"""The section of a WAL object with which a read of older records can skip the write-ahead log. No I/O.

Like the state, it has a row for every logged partition, so a reader needs only the newest object's. A row covers the
logged offsets of the partition's last local segment. The earlier segments are usually uploaded, and have their own
bounds.
"""

import struct
from collections.abc import Mapping
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.wal.cut import LocalRange
from tierd.remote.wal.tables import compress_section, decompress_section, unpack_rows

TIMES = "times"

_ROW = struct.Struct("<16sIqqq")


class TimeBound(NamedTuple):
    """No data record with offsets [start, stop) is older than *smallest_ms*, which is -1 if that is unknown."""

    start: int
    stop: int
    smallest_ms: int


TimeBounds = Mapping[PartitionId, TimeBound]


def extend_bound(bound: TimeBound | None, added: LocalRange, smallest_ms: int) -> TimeBound:
    """Return the bound after the *added* range. It starts over with each segment, and unless the range continues it."""
    if bound is None or bound.stop != added.start or not added.position:
        return TimeBound(added.start, added.stop, smallest_ms)
    return TimeBound(bound.start, added.stop, min(bound.smallest_ms, smallest_ms))


def encode_time_bounds(bounds: TimeBounds) -> bytes:
    rows = (_ROW.pack(part.topic_id.raw, part.partition, *bound) for part, bound in bounds.items())
    return compress_section(b"".join(rows))


def parse_time_bounds(raw: bytes, where: str) -> TimeBounds:
    """Raise CorruptFile."""
    rows = unpack_rows(_ROW, decompress_section(raw, where), where)
    return {PartitionId(Uuid(topic_id), number): TimeBound(*bound) for topic_id, number, *bound in rows}

"""The offsets, times and leader epochs of an aged archive. No I/O.

It has one topic. Every partition has the same records: a small segment per hour, and a leader epoch per week.
"""

from dataclasses import dataclass
from functools import cached_property

from bench.archive.workload import Shape
from bench.reading.topic import HOUR_MS, Topic
from tierd.base.ids import Uuid
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys

WRITERS = ("own", "mirror", "watch")
"""The modes that write an archive."""
KEYS = Keys("data/")
CLUSTER_ID = Uuid(b"benchmark source")
MAX_PARTITIONS = 10_000
"""A segment id has four digits for its partition."""
_SEGMENT_BYTES = 2048
_SEGMENTS_PER_EPOCH = 7 * 24


@dataclass(frozen=True)
class _RecentTopic(Topic):
    end_ms: int = 0

    def timestamp_ms(self, batch: int) -> int:
        return self.end_ms - self.shape.segments * HOUR_MS + batch * HOUR_MS // self.segment_batches


@dataclass(frozen=True, kw_only=True)
class AgedArchive:
    """What a daemon in *mode* has left after *hours*, which end at *end_ms*."""

    mode: str
    partitions: int
    hours: int
    end_ms: int
    has_totals: bool = True
    """Whether the page references in heads have totals, which release 0.2.0 did not write."""
    is_encrypted: bool = False

    @cached_property
    def topic(self) -> Topic:
        return _RecentTopic(Shape(self.partitions, self.hours, _SEGMENT_BYTES), end_ms=self.end_ms)

    @cached_property
    def epochs(self) -> tuple[EpochStart, ...]:
        weeks = range(0, self.hours, _SEGMENTS_PER_EPOCH)
        return tuple(EpochStart(epoch, self.offset_at(hour)) for epoch, hour in enumerate(weeks))

    @property
    def segments(self) -> int:
        return self.partitions * self.hours

    @property
    def end_offset(self) -> int:
        return self.offset_at(self.hours)

    def offset_at(self, hour: int) -> int:
        """Return the base offset of a partition's segment number *hour*."""
        return hour * self.topic.segment_records

    def time_at(self, hour: int) -> int:
        """Return the first timestamp of that segment."""
        return self.end_ms - (self.hours - hour) * HOUR_MS

    def epoch_at(self, hour: int) -> int:
        return hour // _SEGMENTS_PER_EPOCH

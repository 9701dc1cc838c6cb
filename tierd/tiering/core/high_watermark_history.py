"""Keeps timestamped samples of each partition's high watermark. No I/O; event loop only.

Record timestamps are set by clients, so they do not show how long a record has waited for its upload. These samples do.
A sample states that every record committed before its time is below its offset. All times are monotonic.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.ids import PartitionId

_MAX_SAMPLES = 32
_RESOLUTION_MS = 10_000
"""Errors in ages below this do not matter."""


@dataclass(frozen=True, slots=True)
class _Samples:
    offsets: array[int] = field(default_factory=lambda: array("q"))
    times_ms: array[int] = field(default_factory=lambda: array("q"))

    def remove(self, indexes: slice) -> None:
        del self.offsets[indexes], self.times_ms[indexes]

    def find_least_useful(self) -> int:
        """Return the index of the inner sample whose removal adds the least to any age, relative to that age."""
        times_ms = self.times_ms
        return min(
            range(1, len(times_ms) - 1),
            key=lambda at: (times_ms[at + 1] - times_ms[at - 1]) / (times_ms[-1] - times_ms[at + 1] + _RESOLUTION_MS),
        )


class _Election(NamedTuple):
    leader_epoch: int
    seen_ms: int


@dataclass(slots=True)
class HighWatermarkHistory:
    """The samples of all partitions, bounded in number for each. Dropping a sample only makes records seem older."""

    archived_to: Callable[[PartitionId], int] = lambda _: 0
    """Returns an offset below which a partition needs no samples."""
    _samples: dict[PartitionId, _Samples] = field(default_factory=dict)
    _idle: set[PartitionId] = field(default_factory=set)
    """The partitions whose last sample still held at `_checked_ms`. They cost nothing as time passes."""
    _checked_ms: int = 0
    _elections: dict[PartitionId, _Election] = field(default_factory=dict)

    def record_from_leader(self, part: PartitionId, high_watermark: int, time_ms: int, leader_epoch: int) -> None:
        """Like `record`, but ignore the response of a leader that is known to be replaced."""
        known = self._elections.get(part)
        if known is None or leader_epoch > known.leader_epoch:
            self._elections[part] = _Election(leader_epoch, time_ms)
        elif leader_epoch < known.leader_epoch:
            return
        self.record(part, high_watermark, time_ms)

    def find_recovery_point_ms(self, part: PartitionId, offset: int) -> int | None:
        """Like `last_time_at`, but ignore the samples of an earlier leader, which may have been isolated by then."""
        time_ms, election = self.last_time_at(part, offset), self._elections.get(part)
        predates_election = time_ms is not None and election is not None and time_ms < election.seen_ms
        return None if predates_election else time_ms

    def record(self, part: PartitionId, high_watermark: int, time_ms: int) -> None:
        """Add the result of a query that was sent at *time_ms*."""
        if (samples := self._samples.get(part)) is None:
            samples = self._samples[part] = _Samples()
        elif samples.offsets[-1] == high_watermark:
            samples.times_ms[-1] = max(samples.times_ms[-1], time_ms)
            return
        self.end_idle(part)
        if samples.times_ms and time_ms < samples.times_ms[-1]:
            return
        samples.remove(slice(bisect_right(samples.offsets, high_watermark - 1), None))  # truncated
        samples.offsets.append(high_watermark)
        samples.times_ms.append(time_ms)
        if len(samples.offsets) > _MAX_SAMPLES:
            samples.remove(slice(max(0, bisect_right(samples.offsets, self.archived_to(part)) - 1)))
        if len(samples.offsets) > _MAX_SAMPLES:
            at = samples.find_least_useful()
            samples.remove(slice(at, at + 1))

    def end_idle(self, part: PartitionId) -> None:
        """Record that the partition may have changed since the last `confirm_idle`."""
        if part in self._idle:
            self._idle.remove(part)
            times_ms = self._samples[part].times_ms
            times_ms[-1] = max(times_ms[-1], self._checked_ms)

    def confirm_idle(self, parts: Iterable[PartitionId], time_ms: int) -> None:
        """Record that the last samples of *parts*, and of those that were idle already, still held at *time_ms*."""
        self._idle.update(part for part in parts if part in self._samples)
        self._checked_ms = time_ms

    def forget(self, part: PartitionId) -> None:
        self._samples.pop(part, None)
        self._elections.pop(part, None)
        self._idle.discard(part)

    def last_time_at(self, part: PartitionId, offset: int) -> int | None:
        """Return the latest time at which all committed records were below *offset*, or None if none is known."""
        samples = self._samples.get(part)
        if samples is None or not (count := bisect_right(samples.offsets, offset)):
            return None
        is_current = count == len(samples.offsets) and part in self._idle
        return max(samples.times_ms[count - 1], self._checked_ms) if is_current else samples.times_ms[count - 1]

    def first_sample_after(self, part: PartitionId, time_ms: int) -> tuple[int, int] | None:
        """Return the offset and time of the first sample after *time_ms*, or None."""
        samples = self._samples.get(part)
        if samples is None or (at := bisect_right(samples.times_ms, time_ms)) == len(samples.offsets):
            return None
        return samples.offsets[at], samples.times_ms[at]

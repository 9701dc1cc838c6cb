"""The end of the commit history that no file has yet, for a mirror's write-ahead log. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from tierd.remote.metadata.commit_files import CommitFile, CommitPoint, CommitRange, encode_commit_file
from tierd.tiering.commit_history.followed_partition import FollowedPartition


@dataclass(frozen=True)
class UnwrittenCommits:
    """By partition, the latest point, and the range that leads there from a stored file if one is needed."""

    points: Mapping[int, CommitPoint] = field(default_factory=dict)
    ranges: Mapping[int, CommitRange] = field(default_factory=dict)

    def advance(self, complete: Iterable[FollowedPartition], time_ms: int) -> UnwrittenCommits:
        """Return the state in which these partitions were *complete* at *time_ms*."""
        points, ranges = dict(self.points), dict(self.ranges)
        for item in complete:
            if item.stored_position is not None:
                points[item.number] = CommitPoint(item.number, item.stored_position, time_ms)
                ranges.pop(item.number, None)
            elif (unwritten := next(item.list_ranges(with_checkpoint=False), None)) is not None:
                points[item.number] = CommitPoint(item.number, unwritten.stop, time_ms)
                ranges[item.number] = unwritten
        return UnwrittenCommits(points, ranges)

    @cached_property
    def encoded(self) -> bytes | None:
        """A commit file, or None if the points need none. Raises LimitExceeded."""
        file = CommitFile(list(self.points.values()), list(self.ranges.values()))
        return encode_commit_file(file) if self.ranges else None

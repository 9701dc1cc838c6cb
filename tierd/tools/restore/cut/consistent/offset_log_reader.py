"""Reads as much of the commit history as a cut needs, for `offset_logs.py`. Blocking. Raises RemoteUnavailable.

A *point* is a position up to which the history of a partition of `__consumer_offsets` is complete, with its time.
remote/LAYOUT.md, "Commit history", has the format. A history that is denied or in cold storage counts as absent, so
the cut succeeds and names the groups as inexact.
"""

import logging
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property

from tierd.archive.listing.commit_history import StoredHistory
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.metadata.commit_coverage import MAX_STEP_BACK_MS, count_partitions, find_latest_points
from tierd.remote.metadata.commit_files import CommitPoint
from tierd.remote.metadata.node_reports import NodeReport
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.cut.consistent.offset_logs import Inputs, OffsetLog, OffsetLogs
from tierd.tools.restore.journal import ConsistentTime

log = logging.getLogger(__name__)

_MAX_LAG_MS = 90_000
"""Nodes report at different times, so a healthy history may end this long before the cut."""
_LATER_FILES = 64
"""How many files after the cut may be needed for a point, while the writer was catching up."""


class OffsetLogReader:
    def __init__(self, bucket: Bucket, reports: Iterable[NodeReport]) -> None:
        self._bucket = bucket
        self._coverages = [report.commit_history for report in reports if report.commit_history is not None]
        self._partition_count = count_partitions(self._coverages)

    @cached_property
    def _stored(self) -> StoredHistory:
        return StoredHistory(self._bucket, (point for coverage in self._coverages for point in coverage.points))

    def read_points(self, cut: ConsistentTime) -> dict[int, list[CommitPoint]]:
        """Return the points around *cut* up to which each partition is complete, oldest first."""
        points: dict[int, list[CommitPoint]] = {}
        if not self._partition_count:
            return points
        since_ms = min(cut.end_ms or cut.time_ms, cut.time_ms) - MAX_STEP_BACK_MS
        for later_files in (1, _LATER_FILES):
            try:
                self._stored.load(since_ms, cut.time_ms, later_files)
            except (AccessRefused, ObjectArchived) as error:
                log.warning("cannot read the commit history: %s", error)
                self._partition_count = 0
                return {}
            points = {number: self._stored.list_points(number) for number in range(self._partition_count)}
            if all(self._spans(found, cut.time_ms) for found in points.values()):
                break
        return points

    def _spans(self, points: Sequence[CommitPoint], time_ms: int) -> bool:
        """Return whether the loaded history has every entry between the *points* on either side of *time_ms*.

        A later checkpoint also makes a point reachable, but lacks the entries that were superseded by then.
        """
        index = bisect_left(points, time_ms, key=lambda point: point.time_ms)
        if index == len(points):
            return False
        return index == 0 or self._stored.assemble(points[index]).compacted_to <= points[index - 1].position.offset

    def lacks_newest_files(self, cut: ConsistentTime) -> bool:
        """Return whether the files of a partition's history end before *cut*, although a report says they reach it."""
        reported = {point.partition for point in find_latest_points(self._coverages) if point.time_ms >= cut.time_ms}
        stored = (points for number, points in self.read_points(cut).items() if number in reported)
        return any(points and points[-1].time_ms < cut.time_ms for points in stored)

    def read_logs(self, inputs: Inputs, cut: ConsistentTime) -> OffsetLogs:
        """Read each partition to its first point from *cut* on, or else to its last one if that is recent."""
        logs = {}
        for number, points in self.read_points(cut).items():
            recent = [point for point in points if point.time_ms >= cut.time_ms - _MAX_LAG_MS]
            if not recent:
                continue
            last_point = next((point for point in recent if point.time_ms >= cut.time_ms), recent[-1])
            logs[number] = OffsetLog(last_point, self._stored.assemble(last_point), inputs)
        return OffsetLogs(logs, inputs, self._partition_count)

"""Finds the purged ranges that a cut needs. Blocking.

Kafka Streams *purges* a repartition topic: it deletes the records that it has consumed, often before tierd could
archive them. That loses nothing, unless the cut returns to a time at which they had been written but not yet consumed.
The group would then skip them. `cut_planner.py` moves the cut before such a range, or else reports a gap.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from tierd.base.ids import Uuid
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.metadata.heads import Gap
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory
from tierd.tools.restore.cut.consistent.offset_times import find_time_before
from tierd.tools.restore.journal import ConsistentTime
from tierd.tools.restore.plan import PartitionRestorePlan


class NeededRange(NamedTuple):
    partition: str
    not_before_ms: int | None
    """The last time at which none of its records is known to have existed."""


def find_needed_ranges(
    bucket: Bucket,
    history: EndOffsetHistory,
    plans: Iterable[PartitionRestorePlan],
    cut: ConsistentTime,
    read_offsets: Callable[[], GroupFile | None],
) -> Iterator[NeededRange]:
    """Yield the purged ranges whose records a group may still need at the *cut*.

    *plans* are not truncated, and *read_offsets* returns the groups' offsets at the *cut*.
    """
    # What was purged before the time of the group offsets had been consumed by then.
    recent = [(plan, gap) for plan in plans for gap in plan.purged if (gap.accepted_ms or 0) > cut.offsets_ms]
    if not recent:
        return
    committed = _index_offsets(read_offsets(), cut.offsets_ms)
    for plan, gap in recent:
        is_consumed = committed.get((gap.purged_by or "", plan.source.topic_id, plan.source.partition), 0) >= gap.stop
        if is_consumed:
            continue
        not_before_ms = _date_range(bucket, history, plan, gap)
        is_written_later = not_before_ms is not None and not_before_ms >= cut.time_ms
        if not is_written_later:
            yield NeededRange(str(plan.name), not_before_ms)


def _date_range(bucket: Bucket, history: EndOffsetHistory, plan: PartitionRestorePlan, gap: Gap) -> int | None:
    """The gap's own time keeps the cut from moving before one that a standby has already reached."""
    times_ms = gap.not_before_ms, find_time_before(bucket, history, plan, gap.start)
    return max((time_ms for time_ms in times_ms if time_ms is not None), default=None)


def _index_offsets(file: GroupFile | None, until_ms: int) -> dict[tuple[str, Uuid | None, int], int]:
    """Return the offsets that were committed until *until_ms*, by group, topic id and partition."""
    offsets = {}
    for group in () if file is None else file.groups:
        for entry in group.offsets:
            if entry.commit_ms <= until_ms:
                offsets[group.group, entry.topic_id, entry.partition] = entry.offset
    return offsets

"""Decides what a recovery does about the records that an application has purged from its repartition topic. Pure.

Those that every group has consumed are left out. Those that the archive lacks are a loss for a group that needs them.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from tierd.archive.records.events import MissingRecords
from tierd.archive.records.partition_log import PartitionLog
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span, intersect, subtract, uncovered
from tierd.base.text import counted
from tierd.config.topic_names import is_repartition_topic_of
from tierd.remote.metadata.group_offset_files import GroupOffsets
from tierd.remote.metadata.heads import Gap
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan


def find_needed(purged: Iterable[Span], offsets: Mapping[str, int], log_end: int) -> Iterator[Gap]:
    """Yield the *purged* offsets below *log_end* that a group would skip if it resumed at its offset in *offsets*."""
    if not offsets:
        return
    offset, group = min((offset, group) for group, offset in offsets.items())
    reason = (
        f"they were purged before they were archived, but group {group!r} resumes at offset {offset} and will skip "
        "them; a consistent restore or replay chooses a time that does not need them"
    )
    for start, stop in intersect(purged, offset, log_end):
        yield Gap(start=start, stop=stop, reason=reason)


def _find_start(topic: str, log: Span, purged_to: int, offsets: Mapping[str, int], losses: Iterable[Span]) -> int:
    """Return the first offset of *log* to recover. It is not after any of the *losses*, so that those are reported."""
    log_start, log_end = log
    if not any(is_repartition_topic_of(topic, group) for group in offsets):
        return log_start
    loss_starts = (start for start, _ in intersect(losses, log_start, log_end))
    return max(log_start, min(purged_to, log_end, *offsets.values(), *loss_starts))


def apply_purges(plan: RestorePlan, groups: Iterable[GroupOffsets], *, include_deleted: bool) -> RestorePlan:
    """Return *plan*, which is already cut, for *groups* that resume at these offsets."""
    offsets: dict[TopicPartition, dict[str, int]] = defaultdict(dict)
    for group in groups:
        for entry in group.offsets:
            offsets[TopicPartition(entry.topic, entry.partition)][group.group] = entry.offset
    return plan.with_partitions(
        _apply_to_partition(part, offsets[part.name], include_deleted=include_deleted) for part in plan.partitions
    )


def _apply_to_partition(
    plan: PartitionRestorePlan, offsets: Mapping[str, int], *, include_deleted: bool
) -> PartitionRestorePlan:
    if not plan.evidence.purged_to:
        return plan
    purged = plan.purged_spans
    losses = [*plan.missing, *subtract(plan.evidence.losses.recorded, purged)]
    start = _find_start(plan.name.topic, (plan.log_start, plan.log_end), plan.evidence.purged_to, offsets, losses)
    plan = replace(plan, needed=tuple(find_needed(purged, offsets, plan.log_end)))
    return plan if include_deleted or start == plan.log_start else plan.without_consumed(start)


def describe_purges(plan: RestorePlan) -> Iterator[str]:
    if count := sum(part.consumed is not None for part in plan.partitions):
        yield (
            f"left out the records that applications had consumed and purged in {counted(count, 'partition')} of "
            "repartition topics; --include-deleted restores the archived ones"
        )
    for part in (part for part in plan.partitions if not part.needed):
        if remaining := [gap for gap in part.purged if gap.start < part.log_end]:
            ranges = counted(len(remaining), "range")
            yield f"{part.name}: lacks {ranges} that group {remaining[0].purged_by!r} had consumed and purged"


class ReplayPurges:
    """The same decisions for the replay of one topic."""

    def __init__(self, logs: Iterable[PartitionLog], offsets: Iterable[tuple[str, int, int]]) -> None:
        """Each of *offsets* is a group, a partition, and the offset at which the group resumes."""
        self._logs = {log.partition: log for log in logs if log.purged_to}
        self._offsets: dict[int, dict[str, int]] = defaultdict(dict)
        for group, partition, offset in offsets:
            self._offsets[partition][group] = offset

    def find_starts(self) -> dict[int, int]:
        """Return the first offset to replay in each partition that has records to leave out."""
        starts = {}
        for number, log in self._logs.items():
            bounds = log.log_start, log.log_end
            start = _find_start(log.topic, bounds, log.purged_to, self._offsets[number], _list_losses(log))
            if start > log.log_start:
                starts[number] = start
        return starts

    def assess(self, missing: Iterable[MissingRecords]) -> Iterator[MissingRecords]:
        """Yield *missing* without the purged offsets, except as a loss for those that a group needs."""
        for item in missing:
            log = self._logs.get(item.partition)
            if log is None or item.stop is None or not log.is_purged(item.start, item.stop, item.cause):
                yield item
                continue
            for gap in find_needed([(item.start, item.stop)], self._offsets[item.partition], item.stop):
                yield replace(item, start=gap.start, detail=gap.reason, is_accepted=False)


def _list_losses(log: PartitionLog) -> list[Span]:
    """A range that has offsets without a segment counts as a whole."""
    purged = log.losses.purged_spans
    with_holes = (span for span in uncovered(purged, log.log_start, log.log_end) if log.segments.has_gap(*span))
    return [*with_holes, *subtract(log.losses.recorded, purged)]

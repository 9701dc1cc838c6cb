"""Decides which offsets and transactions a recovery lacks, and what it does about purged records."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span, intersect, subtract, uncovered
from tierd.base.text import counted
from tierd.config.topic_names import is_repartition_topic_of
from tierd.query.records.events import MissingRecords
from tierd.query.records.plan import PartitionLog
from tierd.reader.segments.prefix import SegmentPrefix, back_to_gap, producers_after
from tierd.reader.verify.findings import Finding, Verdict
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.remote.errors import NotFound
from tierd.remote.format.group_offsets import GroupOffsets
from tierd.remote.format.heads import Gap, LossState
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.format.snapshot_file import ProducerEntry, open_transactions, parse_snapshot


# --- Decides which offsets a restored partition lacks, for a restore and for its dry run. No I/O.
@dataclass(frozen=True, slots=True)
class LostRange:
    """Offsets [start, stop) that are missing from the bucket."""

    start: int
    stop: int
    reason: str
    accepted: bool = False


def list_lost_ranges(
    plan: PartitionRestorePlan,
    *,
    holes: Iterable[Span],
    findings: Iterable[Finding],
    unknown: Iterable[Span],
    errors: Mapping[int, str],
) -> tuple[LostRange, ...]:
    """Return the losses in offset order. Purged offsets are lost only if a group needs them.

    No segment covers the *holes*, and *errors* has the segments that have failed, by base offset. *findings* are about
    offsets inside segments. The records in *unknown* have a transaction index entry without an outcome.
    """
    from tierd.reader.verify.partition_check import LOST_IN_SOURCE
    from tierd.tiering.upload.segment_rewrite import UNKNOWN_OUTCOME

    missing = [(hole, _explain_hole(plan, hole, errors)) for hole in holes]
    missing += (((item.start, item.stop), item.reason) for item in findings if item.verdict is Verdict.FAILURE)
    missing += ((span, UNKNOWN_OUTCOME) for span in unknown)
    missing += ((span, LOST_IN_SOURCE) for span in plan.lost_end)
    lost = [item for span, reason in missing for item in _classify(plan, span, reason)]
    lost += (LostRange(gap.start, gap.stop, gap.reason) for gap in plan.needed)
    return tuple(sorted(lost, key=lambda item: item.start))


def _classify(plan: PartitionRestorePlan, span: Span, reason: str) -> Iterator[LostRange]:
    for start, stop, state in plan.evidence.losses.classify(*span):
        if state is not LossState.PURGED:
            yield LostRange(start, stop, reason, state.is_accepted)


def _explain_hole(plan: PartitionRestorePlan, hole: Span, errors: Mapping[int, str]) -> str:
    start, stop = hole
    losses = plan.evidence.losses
    reasons = [error for base, error in sorted(errors.items()) if start <= base < stop]
    if stop <= plan.source_start and not losses.list_unaccepted([hole]):
        reasons += losses.list_reasons(start, stop)
    return "; ".join(reasons) or "no segment has these offsets"


# --- Lists the transactions that a restore drops because it has no marker for them. Blocking.
@dataclass(frozen=True, slots=True)
class DroppedTransaction:
    """A transaction that is open at a gap or at the end of the restored log, and is therefore aborted."""

    first_offset: int
    producer_id: int
    gap_start: int | None = None
    """The first missing offset at which it is open, if any. Its records from there on follow their own marker."""


def predict_dropped(bucket: Bucket, plan: PartitionRestorePlan) -> tuple[DroppedTransaction, ...]:
    """Return what a restore of *plan* would drop if all its segments are intact. Raises RemoteUnavailable."""
    prefixes, found = plan.prefixes, list[tuple[int, int]]()
    ends = [len(prefixes.before(stop)) - 1 for _, stop in prefixes.spans[:-1]]
    if prefixes and (plan.is_cut or plan.open_from is not None):
        ends.append(len(prefixes) - 1)
    for at in ends:
        try:
            found += open_transactions(producers_after(bucket, prefixes, at).entries())
        except NotFound, CorruptFile:
            continue  # the restore will report the segment as lost
    return _describe(found, prefixes.spans, plan.log_end)


def read_dropped(
    folder: Path, prefixes: Sequence[SegmentPrefix], at_end: Iterable[ProducerEntry], log_end: int
) -> tuple[DroppedTransaction, ...]:
    """Return what was dropped in the finished directory *folder*, which has the segments *prefixes*. *at_end* is the
    producer state after them. Raises CorruptFile, OSError."""
    from tierd.reader.segments.local_files import read_txn_index

    found = open_transactions(at_end)
    for at, (before, after) in enumerate(pairwise(prefixes)):
        if before.stop < after.base:
            last = next((prefix for prefix in back_to_gap(prefixes, at) if prefix.size_bytes), before)
            found += open_transactions(read_last_snapshot(folder, [last.stop]))
            # Old versions of Aiven's plugin stored no snapshots.
            index = read_txn_index(folder / segment_file(before.base, Suffix.TXN_INDEX))
            found += [(entry.first_offset, entry.producer_id) for entry in index if entry.marker_offset >= before.stop]
    return _describe(found, ((prefix.base, prefix.stop) for prefix in prefixes), log_end)


def read_last_snapshot(folder: Path, offsets: Sequence[int]) -> list[ProducerEntry]:
    """Return the producer snapshot at the last of *offsets* that has one. Raises CorruptFile, OSError."""
    for offset in reversed(offsets):
        if path_exists(path := folder / segment_file(offset, Suffix.SNAPSHOT)):
            return parse_snapshot(path.read_bytes(), str(path))
    return []


def _describe(
    found: Iterable[tuple[int, int]], present: Iterable[Span], log_end: int
) -> tuple[DroppedTransaction, ...]:
    """Describe each dropped transaction once, with the first hole after its start.

    *found* has first offsets and producer ids, and may repeat them.
    """
    holes = uncovered(present, 0, log_end)
    return tuple(
        DroppedTransaction(first, producer_id, next((start for start, _ in holes if start > first), None))
        for first, producer_id in sorted(set(found))
    )


# --- Decides what a recovery does about the records that an application has purged from its repartition topic. Pure.
# Those that every group has consumed are left out. Those that the archive lacks are a loss for a group that needs them.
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

"""Decides which pinned offsets may fill a gap without mixing two histories (PROTOCOLS.md, "Filling gaps"). No I/O.

Each node uploads only what leads up to the records after the gap, so what several nodes upload agrees too. At the end
of an archive there are no such records, and the first node to record its last one in the head decides.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tierd.archive.catalog.epoch_history import epoch_at
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.heads import Head
from tierd.remote.segment.epoch_start import EpochStart
from tierd.watch.model.epoch_comparison import (
    LastRecord,
    begins_after,
    find_doubtful,
    find_last_record,
    find_shared_end,
    is_continued,
)


@dataclass(frozen=True, slots=True)
class FillPlan:
    stop: int
    """The missing offsets below this one may be uploaded."""
    reservation: LastRecord | None = None
    """What the head must have as `filling` first."""
    unverified: Span | None = None
    """Archived offsets that an election may have truncated."""


def plan_fill(
    head: Head, archived: Sequence[RemoteSegment], epochs: Sequence[EpochStart], span: Span, *, continues: bool
) -> FillPlan:
    """Plan the upload of the missing offsets *span* from contiguous pins, whose history has these *epochs*.

    If that history *continues* with confirmed records after *span*, only a shared epoch connects it with the archive.
    Otherwise it is enough that it ends where the later records begin.
    """
    start, stop = span
    if not epochs:
        return FillPlan(stop)
    following = next((segment.epochs for segment in archived if segment.base >= stop and segment.epochs), ())
    has_leader_passed = stop <= head.end_offset and head.ended_at is None
    later = [history for history in (following, head.lineage if has_leader_passed else ()) if history]
    if not later:
        return _plan_at_end(head, archived, epochs, span)
    last = _describe_last(epochs, stop)
    leads_up = not continues and any(is_continued(history, last) for history in later)
    shared_end = stop if leads_up else max(find_shared_end(epochs, history) for history in later)
    fit_to = min(max(start, shared_end), stop)
    previous = find_last_record(archived, start)
    witnesses = [head.lineage, epochs] if fit_to > start else [head.lineage]
    if previous is None or previous.offset + 1 < start or any(is_continued(item, previous) for item in witnesses):
        return FillPlan(fit_to)
    # An epoch that is shared after the gap proves nothing about the records before it.
    earlier = [segment for segment in archived if segment.base < start]
    return FillPlan(fit_to, unverified=find_doubtful(earlier, witnesses[-1], start))


def _plan_at_end(head: Head, archived: Sequence[RemoteSegment], epochs: Sequence[EpochStart], span: Span) -> FillPlan:
    start, stop = span
    reserved = None if head.filling is None else LastRecord(*head.filling)
    unverified = None
    for record in filter(None, (find_last_record(archived), reserved)):
        if is_continued(epochs, record):
            continue
        if record.epoch < epochs[-1].epoch:
            unverified = unverified or find_doubtful(archived, epochs, record.offset + 1)
        if not begins_after(epochs, record):
            shared_end = find_shared_end(epochs, [EpochStart(record.epoch, record.offset)])
            stop = min(stop, max(start, shared_end))
    is_extended = start < stop and (reserved is None or reserved.offset < stop - 1)
    return FillPlan(stop, _describe_last(epochs, stop) if is_extended else None, unverified)


def _describe_last(epochs: Sequence[EpochStart], stop: int) -> LastRecord:
    epoch = epoch_at(epochs, stop - 1)
    return LastRecord(stop - 1, epochs[0].epoch if epoch is None else epoch)

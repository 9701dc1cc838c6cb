"""Leader epoch histories, which select the segments of a partition that has no head or claim. No I/O.

This is a part of the rule in overlap_resolution.py. A *history* lists each leader epoch of a log with its start offset,
like Kafka's leader epoch checkpoint. As in Kafka (`isRemoteSegmentWithinLeaderEpochs`), the history of the newest
segment is the right one, and a segment belongs to the log if all its records are within that history:

    history       epoch 0 from offset 0, epoch 2 from offset 80
    [0, 50)       epoch 0                          belongs to the log
    [50, 100)     epoch 0                          does not: an election has truncated epoch 0 at offset 80
    [60, 120)     epoch 0, and 2 from offset 80    belongs to the log

Replicas roll their segments at different offsets, so segments of the same history may overlap with identical records.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

from tierd.archive.catalog.schema import CatalogSegment
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, uncovered
from tierd.remote.segment.epoch_start import EpochStart


def newest_segment(segments: Iterable[CatalogSegment]) -> CatalogSegment | None:
    """Return the segment with the highest leader epoch and then the highest end offset. It defines the history."""
    return max(segments, key=_rank_by_age, default=None)


def _rank_by_age(segment: CatalogSegment) -> tuple[int, int, Uuid]:
    return last_epoch(segment), segment.remote.next_base, segment.remote.segment_id


def last_epoch(segment: CatalogSegment) -> int:
    """Return the last leader epoch in the segment, or -1 if it has none."""
    return segment.remote.epochs[-1].epoch if segment.remote.epochs else -1


def epoch_at(epochs: Sequence[EpochStart], offset: int) -> int | None:
    """Return the leader epoch of *offset*, or None if that is below the first of the ascending *epochs*."""
    index = bisect_right(epochs, offset, key=lambda entry: entry.start)
    return epochs[index - 1].epoch if index else None


def epochs_from_manifests(segments: Iterable[CatalogSegment]) -> tuple[EpochStart, ...]:
    """Return each leader epoch in the segments' manifests, with the lowest offset that any of them has for it."""
    starts: dict[int, int] = {}
    for segment in segments:
        for entry in segment.remote.epochs:
            starts[entry.epoch] = min(entry.start, starts.get(entry.epoch, entry.start))
    return tuple(EpochStart(epoch, start) for epoch, start in sorted(starts.items()))


def is_within_epochs(segment: CatalogSegment, history: Sequence[EpochStart]) -> bool:
    """Return whether all records of the segment belong to the leader epoch *history*, which is ascending."""
    log_epochs = _drop_empty_epochs(history)
    segment_epochs = _drop_empty_epochs(segment.remote.epochs)
    if not log_epochs or not segment_epochs:
        return True  # there is no evidence against it
    oldest_in_log = log_epochs[0]
    if not oldest_in_log.epoch <= segment_epochs[-1].epoch <= log_epochs[-1].epoch:
        return False

    # Retention removes the start of a history. So earlier epochs are ignored, and the oldest may have begun earlier.
    compared = [entry for entry in segment_epochs if entry.epoch >= oldest_in_log.epoch]
    log_entries = {entry.epoch: entry for entry in log_epochs}
    if any(entry.epoch not in log_entries for entry in compared):
        return False
    first_in_log = log_entries[compared[0].epoch]
    starts_before_its_epoch = first_in_log != oldest_in_log and compared[0].start < first_in_log.start
    if starts_before_its_epoch:
        return False

    successors = dict(pairwise(log_epochs))
    for entry, successor in pairwise(compared):
        has_same_election = successor == successors.get(log_entries[entry.epoch])
        if not has_same_election:
            return False

    next_election = successors.get(log_entries[compared[-1].epoch])
    ends_after_its_epoch = next_election is not None and segment.remote.next_base > next_election.start
    return not ends_after_its_epoch


def _drop_empty_epochs(epochs: Sequence[EpochStart]) -> list[EpochStart]:
    """Drop the epochs without records: of two that start at the same offset, keep the later one."""
    with_records = [entry for entry, successor in pairwise(epochs) if successor.start > entry.start]
    return [*with_records, *epochs[-1:]]


def without_contained(segments: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    """Sort the segments of one history by offset, and drop those that are contained in another."""
    kept: list[CatalogSegment] = []
    for segment in sorted(segments, key=_rank_by_start_and_length):
        if not kept or segment.remote.next_base > kept[-1].remote.next_base:
            kept.append(segment)
    return kept


def _rank_by_start_and_length(segment: CatalogSegment) -> tuple[int, int, Uuid]:
    return segment.remote.base, -segment.remote.next_base, segment.remote.segment_id


def missing_ranges(segments: Iterable[CatalogSegment], start: int, stop: int) -> list[Span]:
    """Return the offset ranges in [start, stop) that none of *segments* covers."""
    return uncovered(((segment.remote.base, segment.remote.next_base) for segment in segments), start, stop)

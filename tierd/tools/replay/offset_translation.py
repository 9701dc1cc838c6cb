"""Translates a group's offset in the source to one in the target. See `progress.py` for the whole rule and its terms.

A replayed record gets a new offset: the target starts elsewhere, has none of the source's holes, and has commit markers
of its own. The translation of an offset is the target offset of the first replayed record at or after it. It must never
be too high, because the group would skip records. If it is too low, the group only reads some again.

    The offset is                            Translation                                       Exact
    after all spans                          the end of the last span                          yes
    before a span, or at its start           the start of that span                            yes
    inside a span without source holes       its start + the distance in the source            yes*
    inside a span with source holes          its start + the records below, which are reread   yes*
    the same, but rereading is impossible**  the start of that span                            no

    *  Only if the span has no holes in the target. They move a record to a higher offset, so the result errs low.
    ** The archive has changed, or the selection has `decoding` or `latest_per_key`, so that the span alone does not
       decide which records it has.

This module performs no I/O. `group_offsets.py` rereads, combines the replays that share a target, moves an
offset after all spans past the markers that follow them, so that the group has no lag, and commits.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from tierd.remote.metadata.group_offset_files import GroupOffset
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.metadata.offset_clamping import LoweredOffset, UnverifiedCommit, clamp_offset
from tierd.tools.replay.progress import ReplayedRange


class SourceOffset(NamedTuple):
    group: str
    partition: int
    offset: int
    metadata: str
    lowered: LoweredOffset | None = None
    """Set if `offset` is below the committed one."""
    is_share: bool = False
    """Whether it is the start offset of a share group."""
    unverified: UnverifiedCommit | None = None
    """Set if `offset` may be above a truncation of the source."""


class Translation(NamedTuple):
    offset: int
    is_exact: bool
    """If False, the offset may be too low, so that the group reads some records again. It is never too high."""


def select_offsets(
    commits: Iterable[tuple[str, GroupOffset]],
    topic: ArchivedTopic,
    partitions: Collection[int],
    stops: Mapping[int, int],
    cut_ms: int | None,
) -> list[SourceOffset]:
    """Return the offsets of the groups in these partitions of *topic*, lowered as in a restore.

    *stops* has the offsets at which a consistent replay ends the partitions, and *cut_ms* is its time. `clamp_offset`
    lowers an offset that is beyond its stop, above a truncation of the source, or committed after that time.
    """
    selected = {}
    for group, committed in commits:
        partition = committed.partition
        if partition not in partitions or committed.offset < 0:
            continue
        end = stops.get(partition, committed.offset)
        epoch_starts = {entry.epoch: entry.start for entry in topic.partitions[partition].epochs}
        clamped = clamp_offset(group, committed, start=0, end=end, epoch_starts=epoch_starts, cut_ms=cut_ms)
        selected[group, partition] = SourceOffset(
            group,
            partition,
            clamped.entry.offset,
            clamped.entry.metadata,
            clamped.lowered,
            unverified=clamped.unverified,
        )
    return list(selected.values())


def cut_points(offsets: Iterable[SourceOffset]) -> dict[int, list[int]]:
    """Return, by partition, the sorted offsets at which spans must end to translate them without further reads."""
    cuts = defaultdict(set)
    for entry in offsets:
        cuts[entry.partition].add(entry.offset)
    return {partition: sorted(points) for partition, points in cuts.items()}


def translate(
    offset: int, spans: Sequence[ReplayedRange], read_offsets: Callable[[ReplayedRange], Sequence[int]]
) -> Translation:
    """Translate *offset*, given the non-empty *spans* of its partition, in order.

    *read_offsets* returns the source offsets of a span's records. It is called only for an offset inside a span whose
    source range has holes, and returns none if it cannot tell.
    """
    consumed_spans = bisect_right(spans, offset, key=lambda span: span.source_stop)
    if consumed_spans == len(spans):
        return Translation(spans[-1].target_stop, is_exact=True)
    span = spans[consumed_spans]
    if offset <= span.source_start:
        return Translation(span.target_start, is_exact=True)
    if span.is_source_dense:
        consumed_records = offset - span.source_start
    else:
        source_offsets = read_offsets(span)
        if len(source_offsets) != span.records:  # rereading has not found exactly the records that were replayed
            return Translation(span.target_start, is_exact=False)
        consumed_records = bisect_left(source_offsets, offset)
    return Translation(span.target_start + consumed_records, is_exact=span.is_target_dense)

"""Translates archived consumer group offsets to offsets in the topic that `tierd replay` produces to. No I/O.

The translation of an offset is the position of the first replayed record at or after it, or the position after the
last replayed record if there is none.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from tierd.remote.metadata.group_offset_files import GroupOffset
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.metadata.kafka_restore_policy import LoweredOffset, clamp_offset
from tierd.tools.replay.progress import Span


class SourceOffset(NamedTuple):
    group: str
    partition: int
    offset: int
    metadata: str
    lowered: LoweredOffset | None = None
    """Set if `offset` is below the committed one."""
    is_share: bool = False
    """Whether it is the start offset of a share group."""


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
    """Return the offsets of the groups in these partitions of *topic*, lowered as in a restore that ends at *stops*."""
    found = {}
    for group, entry in commits:
        if entry.partition in partitions and entry.offset >= 0:
            log, end = topic.partitions[entry.partition], stops.get(entry.partition, entry.offset)
            clamped, lowered = clamp_offset(
                group, entry, 0, end, {item.epoch: item.start for item in log.epochs}, cut_ms
            )
            found[group, entry.partition] = SourceOffset(
                group, entry.partition, clamped.offset, clamped.metadata, lowered
            )
    return list(found.values())


def cut_points(offsets: Iterable[SourceOffset]) -> dict[int, list[int]]:
    """Return, by partition, the sorted offsets at which spans must end to translate them without further reads."""
    cuts = defaultdict(set)
    for entry in offsets:
        cuts[entry.partition].add(entry.offset)
    return {partition: sorted(found) for partition, found in cuts.items()}


def translate(offset: int, spans: Sequence[Span], read_offsets: Callable[[Span], Sequence[int]]) -> Translation:
    """Translate *offset*, given the non-empty *spans* of its partition, in order.

    *read_offsets* returns the source offsets of a span's records. It is called only for an offset inside a span whose
    source range has holes.
    """
    index = bisect_right(spans, offset, key=lambda span: span.source_stop)
    if index == len(spans):
        return Translation(spans[-1].target_stop, True)
    span = spans[index]
    if offset <= span.source_start:
        return Translation(span.target_start, True)
    if span.is_source_dense:
        consumed = offset - span.source_start
    elif len(offsets := read_offsets(span)) == span.records:
        consumed = bisect_left(offsets, offset)
    else:  # the archive no longer has exactly the records that were replayed
        return Translation(span.target_start, False)
    return Translation(span.target_start + consumed, span.is_target_dense)

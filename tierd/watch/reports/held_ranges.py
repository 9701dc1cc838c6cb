"""Lists the offsets that may survive only in the segments that this instance keeps for upload (its pins). No I/O.

The node report in the bucket includes them.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import intersect, merge_spans, uncovered
from tierd.remote.metadata.node_reports import HeldRange
from tierd.watch.broker_state import BrokerState
from tierd.watch.model.head_coverage import list_with_gaps, missing_ranges
from tierd.watch.model.replicas import PinnedSegments, PinnedTail
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.unconnected_pins import UnconnectedPins

MAX_HELD_RANGES = 1_000
"""Limits their share of a node report to about 100 kB."""


def list_held_ranges(
    broker: BrokerState, pins: PinStore, unconnected: UnconnectedPins, heads: Mapping[PartitionId, HeadSummary]
) -> tuple[tuple[HeldRange, ...], int]:
    """Return the pinned ranges that the bucket lacks and that Kafka's log no longer has or the leader has passed.

    Also return the number of ranges omitted beyond MAX_HELD_RANGES. Those that are already gaps are listed first.
    """
    gaps: list[HeldRange] = []
    others: list[HeldRange] = []
    for part, name in pins.names.items():
        pinned, head, replica = pins.segments(part), heads.get(part), broker.replicas.get(part)
        if pinned is None or not broker.is_selected(name.topic):
            continue
        remote_end = 0 if head is None else head.end_offset
        below = None if replica is None else max(replica.bases[0], remote_end)
        for held in _missing(part, pinned, pins.tail(part), head, pins.first_starts.of(part)):
            if below is None or held.start < below:
                (gaps if held.start < remote_end else others).append(held)
    for part in sorted(list_with_gaps(heads)):
        gaps += _list_gaps_in_active(part, pins, heads[part])
    found = tuple(
        _with_epochs(piece, pins) for held in (*gaps, *others) for piece in _split_stranded(held, unconnected)
    )
    return found[:MAX_HELD_RANGES], len(found[MAX_HELD_RANGES:])


def _list_gaps_in_active(part: PartitionId, pins: PinStore, head: HeadSummary) -> Iterator[HeldRange]:
    """A follower may not have rolled the segment whose counterpart its leader has already deleted."""
    tail = pins.tail(part)
    if tail is None or tail.active is None:
        return
    confirmed = [(prefix.base, prefix.next_base) for prefix in tail.prefixes if prefix.base == tail.active.base]
    for start, stop in missing_ranges(head, confirmed, beyond_end=False, first_start=pins.first_starts.of(part)):
        yield HeldRange(topic_id=part.topic_id, partition=part.partition, start=start, stop=stop, stable=True)


def _split_stranded(held: HeldRange, unconnected: UnconnectedPins) -> list[HeldRange]:
    """A stable range promises an upload, so the offsets that a gap fill has left out are not stable.

    They are omitted once they are kept under another topic id.
    """
    part = PartitionId(held.topic_id, held.partition)
    left_out, copied = unconnected.list_spans(part), unconnected.list_copied_spans(part)
    if not held.stable or not (left_out or copied):
        return [held]
    pieces = [(span, True) for span in uncovered([*left_out, *copied], held.start, held.stop)]
    pieces += [
        (rest, False) for span in intersect(left_out, held.start, held.stop) for rest in uncovered(copied, *span)
    ]
    return [replace(held, start=start, stop=stop, stable=stable) for (start, stop), stable in sorted(pieces)]


def _with_epochs(held: HeldRange, pins: PinStore) -> HeldRange:
    confirmed = pins.last_confirmed(PartitionId(held.topic_id, held.partition))
    epochs = [epoch for base, (offset, epoch) in sorted(confirmed.items()) if base < held.stop and offset >= held.start]
    return replace(held, epochs=(epochs[0], epochs[-1])) if held.stable and epochs else held


def list_append_times_ms(held: Iterable[HeldRange], pins: PinStore) -> Iterator[int]:
    """Yield, for each stable range, when the segment with its first offset was last appended to."""
    for item in held:
        pinned = pins.segments(PartitionId(item.topic_id, item.partition)) if item.stable else None
        closed = () if pinned is None else pinned.closed
        if (first := next((segment for segment in closed if segment.next_base > item.start), None)) is not None:
            yield first.append_ms


def _missing(
    part: PartitionId, pinned: PinnedSegments, tail: PinnedTail | None, head: HeadSummary | None, first_start: int
) -> Iterator[HeldRange]:
    prefixes = [
        (prefix.base, prefix.next_base)
        for prefix in (tail.prefixes if tail else ())
        if prefix.base in pinned.unconfirmed
    ]
    stable = merge_spans([*pinned.stable.spans, *prefixes])
    unconfirmed = [rest for span in merge_spans(pinned.spans) for rest in uncovered(stable, *span)]
    for spans, is_stable in ((stable, True), (unconfirmed, False)):
        missing = spans if head is None else missing_ranges(head, spans, beyond_end=True, first_start=first_start)
        for start, stop in missing:
            yield HeldRange(topic_id=part.topic_id, partition=part.partition, start=start, stop=stop, stable=is_stable)

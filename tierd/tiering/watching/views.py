"""What the copier sees of a partition that a Kafka broker leads. Pure."""

from dataclasses import replace

from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic import TopicSettings
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.watching.values import Ends, Stock


def across(stock: Stock, copied_to: int | None) -> SegmentView | None:
    """The segment with records on both sides of *copied_to*: only its end is still to be copied."""
    if copied_to is None:
        return None
    return next((one for one in stock.closed if one.base < copied_to < one.next_base), None)


def in_a_row(stock: Stock, copied_to: int) -> Stock:
    """What the copier may take as it is, one after the other: up to the first segment that has to be cut."""
    row: list[SegmentView] = []
    end = copied_to
    for one in stock.closed:
        if one.base in stock.unsure and one.base < stock.joined_from:
            continue
        if one.next_base > copied_to and one.base < end:
            break
        row.append(one)
        end = max(end, one.next_base)
    return replace(stock, closed=tuple(row))


def view_of(
    name: TopicPartition,
    part: PartitionId,
    stock: Stock,
    ends: Ends,
    settings: TopicSettings,
    log_start: int,
) -> PartitionView:
    """What lies below the high watermark is on as many replicas as the cluster wants: nothing waits for a flush here.
    Local retention is Kafka's."""
    end = stock.closed[-1].next_base if stock.closed else log_start
    return PartitionView(
        name=name,
        id=part,
        directory=stock.directory,
        settings=replace(settings, local_retention_ms=None, local_retention_bytes=None),
        log_start=log_start,
        local_start=stock.closed[0].base if stock.closed else end,
        log_end=max(end, ends.high_watermark),
        last_stable=min([ends.last_stable, *(one.base for one in stock.closed if one.base in stock.unsure)]),
        recovery_point=ends.high_watermark,
        leader_epoch=ends.leader_epoch,
        closed=stock.closed,
        active_base=end,
        active_bytes=0,
        active_append_ms=None,
        pinned_by=f"the cluster says that the last stable offset is {ends.last_stable}",
    )

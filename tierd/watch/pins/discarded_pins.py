"""The id under which the pins that an election discarded are kept, and the archived topics that have their records.

A node can stop between an upload and the release of the pins. It then strands records that the archive has too.
"""

from collections.abc import Callable, Sequence

from tierd.archive.catalog.epoch_history import epoch_at
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect
from tierd.remote.metadata.displaced_topics import displaced_id
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.metadata.topic_histories import hash_id


def discarded_id(origin: PartitionId, last: tuple[int, int]) -> PartitionId:
    """Return the partition id under which discarded pins are kept.

    *last* is the offset and leader epoch of the last discarded record, which identify the history before it.
    """
    offset, epoch = last
    return PartitionId(hash_id(origin.topic_id.raw + f"discarded {offset} {epoch}".encode()), origin.partition)


def find_archived_copies(
    origin: PartitionId,
    last: tuple[int, int],
    spans: Sequence[Span],
    leader_epoch: int,
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]],
) -> dict[PartitionId, Span]:
    """Return the partitions that together have all *spans* of the history that ends with the record *last*. Blocking.

    A displaced topic has its end, or *origin* if a further election has brought that history back. The segments before
    the truncation stay in *origin*, whose current epoch is *leader_epoch*. Each partition comes with its offsets.
    """
    offset, epoch = last
    displaced_ids = (displaced_id(origin.topic_id, later, 0) for later in range(epoch + 1, leader_epoch + 1))
    for topic_id in (*displaced_ids, origin.topic_id):
        part = PartitionId(topic_id, origin.partition)
        head, durable = durable_ranges(part)
        if head is None:
            continue
        if not any(epoch_at(entry.epochs, offset) == epoch for entry in head.read_between(offset, offset + 1)):
            continue
        if all(covers(durable, *span) for span in spans):
            return {part: (0, ALL_OFFSETS)}
        split = head.begun_at or 0
        in_both = [*intersect(durable_ranges(origin)[1], 0, split), *durable]
        if all(covers(in_both, *span) for span in spans):
            return {origin: (0, split), part: (split, ALL_OFFSETS)}
    return {}

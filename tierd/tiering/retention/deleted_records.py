"""Lists the pending deletes and the kept records for `tierd status`, from a catalog or from the heads of a scan."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.heads import Expiry, PendingDelete
from tierd.status.retention import DeletedRecords, DeletionState
from tierd.tiering.upload.head_writer import pending_deletes


class _Deletions(NamedTuple):
    """What a partition's head says, or will say, about the offsets below its log start offset."""

    topic: str
    part: PartitionId
    first_offset: int
    """The first one that is stored and not erased."""
    log_start: int
    pending: Sequence[PendingDelete]
    expiry: Expiry | None
    kept_from: int | None


class _Range(NamedTuple):
    partition: int
    start: int
    stop: int
    deadlines_ms: Sequence[int]


def list_from_catalog(catalog: Catalog) -> tuple[DeletedRecords, ...]:
    """List the deleted records of each topic, according to the catalog.

    *catalog* is that of the bucket's only writer. Deleted topics are omitted. Blocking.
    """
    deleted = {topic.topic_id for topic in catalog.topics() if topic.deleted_ms is not None}
    return _group_by_topic(
        _Deletions(
            topic=row.topic,
            part=row.part,
            first_offset=max(spans[0][0], catalog.erased.of(row.part)),
            log_start=row.log_start,
            pending=pending_deletes(catalog, row),
            expiry=catalog.expiries.get(row.part),
            kept_from=catalog.expiries.find_kept_from(row.part),
        )
        for row in catalog.partitions()
        if row.log_start and row.part.topic_id not in deleted and (spans := catalog.list_spans(row.part))
    )


def list_from_scan(inventory: BucketInventory) -> tuple[DeletedRecords, ...]:
    """Like `list_from_catalog`, from the last scan. No I/O."""
    topics, heads = dict(inventory.topics), dict(inventory.heads)  # another thread may be scanning
    return _group_by_topic(
        _Deletions(
            topic=topics[part.topic_id].name,
            part=part,
            first_offset=max(head.spans[0][0], head.erased_end),
            log_start=head.log_start,
            pending=head.pending_deletes,
            expiry=head.expiry,
            kept_from=head.kept_from,
        )
        for part, head in heads.items()
        if head.log_start and head.spans and part.topic_id in topics
    )


def _group_by_topic(partitions: Iterable[_Deletions]) -> tuple[DeletedRecords, ...]:
    groups: dict[tuple[str, Uuid, DeletionState], list[_Range]] = {}
    for deletions in sorted(partitions, key=lambda item: (item.topic, item.part)):
        for state, found in _split_by_state(deletions):
            if found.start < found.stop:
                groups.setdefault((deletions.topic, deletions.part.topic_id, state), []).append(found)
    return tuple(_build_row(*key, ranges) for key, ranges in groups.items())


def _split_by_state(deletions: _Deletions) -> Iterator[tuple[DeletionState, _Range]]:
    """Yield the ranges in each state, without the offsets that expired before their upload. Some may be empty."""
    number, first, pending = deletions.part.partition, deletions.first_offset, deletions.pending
    final_to = max(first, deletions.log_start if deletions.expiry is None else deletions.expiry.start)
    holes = () if deletions.expiry is None else deletions.expiry.holes
    if pending:
        pending_to = pending[-1].stop
        yield DeletionState.FINAL, _select_pending(deletions, first, min(final_to, pending_to))
        for start, stop in uncovered(holes, final_to, pending_to):
            yield DeletionState.EXPIRED, _select_pending(deletions, start, stop)
    if deletions.kept_from is not None:
        for start, stop in uncovered(holes, max(final_to, deletions.kept_from), deletions.log_start):
            yield DeletionState.KEPT, _Range(number, start, stop, ())


def _select_pending(deletions: _Deletions, start: int, stop: int) -> _Range:
    deadlines_ms = []
    for item in deletions.pending:
        if item.stop > start:
            deadlines_ms.append(item.due_ms)
        if item.stop >= stop:
            break
    return _Range(deletions.part.partition, start, stop, deadlines_ms)


def _build_row(topic: str, topic_id: Uuid, state: DeletionState, ranges: Sequence[_Range]) -> DeletedRecords:
    deadlines_ms = [due_ms for found in ranges for due_ms in found.deadlines_ms]
    return DeletedRecords(
        topic=topic,
        topic_id=str(topic_id),
        state=state,
        ranges=tuple((found.partition, found.start, found.stop) for found in ranges),
        due_ms=min(deadlines_ms, default=None),
        last_due_ms=max(deadlines_ms, default=None),
    )

"""Compares local offset ranges with those in a partition's head, the metadata object that lists its remote segments.

It also builds the head after a gap is filled. No requests are sent.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from tierd.archive.catalog.epoch_history import epoch_at
from tierd.archive.catalog.gap_records import subtract_committed
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import ALL_OFFSETS, Gap, Head
from tierd.remote.segment.epoch_start import EpochStart
from tierd.tiering.metadata.head_writer import add_accepted_gaps
from tierd.tiering.startup.log_divergence import first_divergent_offset, since_last_shared_epoch
from tierd.watch.model.epoch_comparison import LastRecord, merge_epochs


def find_skipped(head: Head | HeadSummary, first_start: int) -> Span:
    """Return the offsets before the archive that Kafka had deleted when this instance first saw the partition."""
    return 0, min(first_start, head.log_start)


def missing_ranges(
    head: Head | HeadSummary, held: Iterable[Span], *, beyond_end: bool, first_start: int = 0
) -> list[Span]:
    """Return the parts of *held* that the bucket lacks and that the leader has already passed. With *beyond_end*, also
    return those after the remote end offset. For *first_start*, see `find_skipped`."""
    end, skipped = head.end_offset, find_skipped(head, first_start)
    return [
        span
        for start, stop in merge_spans(held)
        for span in uncovered([skipped, *_present(head, start, stop)], start, stop if beyond_end else min(stop, end))
    ]


def list_with_gaps(heads: Mapping[PartitionId, HeadSummary]) -> set[PartitionId]:
    """Return the partitions in which a leader has passed offsets that the bucket lacks."""
    return {part for part, head in heads.items() if uncovered(head.spans, head.log_start, head.end_offset)}


def _present(head: Head | HeadSummary, start: int, stop: int) -> list[Span]:
    """Return the released offsets, and the entries that may overlap [start, stop). Entries never overlap each other."""
    if isinstance(head, HeadSummary):
        return [(0, head.released_to), *head.spans]
    first, end = (bisect_left(head.entries, offset, key=lambda entry: entry.base) for offset in (start, stop))
    return [(0, head.released_to), *((entry.base, entry.next_base) for entry in head.entries[max(0, first - 1) : end])]


def unrecorded_gaps(head: Head | HeadSummary, dropped: Iterable[Gap]) -> tuple[Gap, ...]:
    """Return the parts of *dropped* that are missing from the bucket and not yet recorded as gaps."""
    missing = [
        replace(gap, start=start, stop=stop)
        for gap in dropped
        for start, stop in missing_ranges(head, [(gap.start, gap.stop)], beyond_end=False)
    ]
    return subtract_committed(missing, [(gap.start, gap.stop) for gap in head.gaps])


def is_divergent(history: Sequence[EpochStart], offset: int, epoch: int) -> bool:
    """Return whether an unclean election discarded the record: *history* has another leader epoch at *offset*."""
    return epoch_at(history, offset) not in (None, epoch) and epoch <= history[-1].epoch


def has_other_record(head: HeadSummary, offset: int, epoch: int) -> bool:
    """Return whether the head's segments are from another history than the record at *offset* in *epoch*. Blocking."""
    entry = head.last_entry
    if entry is None or epoch < 0:
        return False
    if offset < entry.base and (entry := next(head.read_backwards(offset + 1), None)) is None:
        return False
    if (archived := epoch_at(entry.epochs, offset)) is None:
        return False
    return archived > epoch or (archived < epoch and offset < entry.next_base)


def has_other_history(head: Head, archived: Sequence[RemoteSegment], epochs: Sequence[EpochStart], stop: int) -> bool:
    """Return whether an unclean election separates the *archived* segments from a replica's records below *stop*.

    *epochs* are the replica's. Only elections after the head's epoch count, because its writer has resolved the others.
    """
    local = since_last_shared_epoch([entry for entry in epochs if entry.start < stop], archived)
    remote = [entry for segment in archived for entry in segment.epochs]
    if not local or max(entry.epoch for entry in (*local, *remote)) <= head.epoch:
        return False
    later = [entry for entry in remote if entry.start >= stop and entry.epoch > local[-1].epoch]
    return first_divergent_offset([*local, *later], archived, ALL_OFFSETS) is not None


def divergence_start(head: HeadSummary, epochs: Sequence[EpochStart]) -> int | None:
    """Return the offset from which the next leader's tierd will discard remote segments, or None. *epochs* come from a
    local replica, and matter only if it has seen an election since the head was written. Blocking."""
    if (start := find_reused_start(head, epochs)) is not None:
        return start
    for entry in head.read_newest_first() if epochs and epochs[-1].epoch > head.epoch else ():
        if entry.epochs and not is_divergent(epochs, entry.next_base - 1, entry.epochs[-1].epoch):
            break
        start = entry.base
    return start


def find_reused_start(head: Head | HeadSummary, epochs: Sequence[EpochStart]) -> int | None:
    """Return the offset to which the log start offset must fall, or None if it need not.

    It must if an unclean election since the head was written has truncated the log with these *epochs* below it.
    """
    later = (entry.start for entry in epochs if head.lineage and entry.epoch > head.lineage[-1].epoch)
    start = max(next(later, head.log_start), head.erased_end)
    return start if start < head.log_start else None


def describe_expired_end(head: Head) -> LastRecord | None:
    """Return the archive's last offset with the last epoch that was compared with it, if all segments have expired."""
    has_segments = bool(head.entries) and head.entries[-1].next_base > head.log_start
    if has_segments or not head.log_start or not head.lineage:
        return None
    return LastRecord(head.end_offset - 1, head.lineage[-1].epoch)


def describe_first_head(name: TopicPartition, part: PartitionId, node: int | None, start: int) -> Head:
    """Return the head of a partition that no leader has written. Its epoch is below every leader epoch."""
    return Head(
        topic=name.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        epoch=-1,
        node=node,
        incarnation=Uuid(bytes(16)),
        updated_ms=0,
        log_start=start,
        begun_at=start,
    )


def with_begun_at(head: Head) -> Head:
    """An import records no `begun_at`, and applies no retention. Kafka may still have the offsets before its start."""
    is_imported = head.node is None and head.begun_at is None and not head.erased_to
    return replace(head, begun_at=head.log_start) if is_imported else head


def with_lower_log_start(head: Head, start: int) -> Head:
    """Lower the log start offset to *start*, unless remote retention has released that offset."""
    if not head.released_to <= start < head.log_start:
        return head
    return replace(head, log_start=start, begun_at=start, copied_to=head.end_offset)


def with_entries(head: Head, entries: Iterable[HeadEntry]) -> Head:
    """Add those of *entries* whose offsets are still entirely missing."""
    for entry in entries:
        span = (entry.base, entry.next_base)
        if missing_ranges(head, [span], beyond_end=True) == [span]:
            head = replace(
                head,
                entries=tuple(sorted((*head.entries, entry), key=lambda item: item.base)),
                copied_to=max(head.copied_to or 0, entry.next_base),
                gaps=subtract_committed(head.gaps, [span]),
            )
    return head


def with_entry_epochs(head: Head) -> Head:
    """Add the leader epochs of the entries to a lineage that was read from incomplete pins."""
    epochs = (epoch for entry in head.entries for epoch in entry.epochs)
    return replace(head, lineage=tuple(merge_epochs((*head.lineage, *epochs))))


def with_gaps(head: Head, dropped: Iterable[Gap]) -> Head:
    gaps = unrecorded_gaps(head, dropped)
    return replace(with_lower_log_start(head, gaps[0].start), gaps=add_accepted_gaps(head.gaps, gaps)) if gaps else head

"""Compares local offset ranges with those in a partition's head, the metadata object that lists its remote segments.

It also builds the head after a gap is filled. No requests are sent.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple, Protocol

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.partition_records import subtract_committed
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import ALL_OFFSETS, Gap, Head, HeadFields, with_erased_to
from tierd.remote.format.rewrites import NO_REWRITES
from tierd.remote.format.views import EpochStart
from tierd.tiering.erase.plan import ErasedPartition
from tierd.tiering.startup.log_divergence import first_divergent_offset, since_last_shared_epoch
from tierd.tiering.upload.head_writer import add_accepted_gaps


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
        rewrites=NO_REWRITES,
    )


def with_begun_at(head: Head) -> Head:
    """An import records no `begun_at`, and applies no retention. Kafka may still have the offsets before its start."""
    is_imported = head.node is None and head.begun_at is None and not head.erased_to
    return replace(head, begun_at=head.log_start) if is_imported else head


def with_lower_log_start(head: Head, start: int) -> Head:
    """Lower the log start offset to *start*, unless remote retention has released that offset."""
    if not head.released_to <= start < head.log_start:
        return head
    rewrites = head.rewrites and head.rewrites.repeat_from(start)
    return replace(head, log_start=start, begun_at=start, copied_to=head.end_offset, rewrites=rewrites)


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


# --- Decides by leader epochs whether two ranges of a partition belong to one history. No I/O.
# Two logs that share a leader epoch agree up to the offset at which it ends in either (KIP-279). Kafka's retention
# removes old epochs, so there may be none to share. A range that begins exactly where the other ends then counts as its
# continuation, because every election of an idle, expired partition leaves that state.
class LastRecord(NamedTuple):
    """The last record of a range, which identifies the history before it."""

    offset: int
    epoch: int


class _Segment(Protocol):
    @property
    def next_base(self) -> int: ...

    @property
    def epochs(self) -> Sequence[EpochStart]: ...


def find_last_record(segments: Sequence[_Segment], stop: int = ALL_OFFSETS) -> LastRecord | None:
    """Return the last record of those ascending *segments* that end at or below *stop*."""
    last = next((item for item in reversed(segments) if item.epochs and item.next_base <= stop), None)
    return None if last is None else LastRecord(last.next_base - 1, last.epochs[-1].epoch)


def find_shared_end(one: Sequence[EpochStart], other: Sequence[EpochStart]) -> int:
    """Return the offset below which the two histories are known to agree. It is 0 if they share no epoch."""
    ends, other_ends = _list_ends(one), _list_ends(other)
    last = max(ends.keys() & other_ends.keys(), default=None)
    return 0 if last is None else min(ends[last], other_ends[last])


def _list_ends(epochs: Sequence[EpochStart]) -> dict[int, int]:
    ends = {entry.epoch: following.start for entry, following in pairwise(epochs)}
    return ends | {entry.epoch: ALL_OFFSETS for entry in epochs[-1:]}


def is_continued(epochs: Sequence[EpochStart], record: LastRecord) -> bool:
    """Return whether *record* is known to belong to the history with these *epochs*."""
    if (end := _list_ends(epochs).get(record.epoch)) is not None:
        return record.offset < end
    return begins_after(epochs, record) and epochs[0].start == record.offset + 1


def begins_after(epochs: Sequence[EpochStart], record: LastRecord) -> bool:
    """Return whether the known *epochs* and their offsets are all later than *record*, so they cannot contradict it."""
    return bool(epochs) and record.epoch < epochs[0].epoch and record.offset < epochs[0].start


def are_in_order(one: LastRecord, other: LastRecord) -> bool:
    """Return whether one log can have both records. Its leader epochs never decrease."""
    earlier, later = sorted((one, other))
    return earlier.epoch <= later.epoch and (earlier.offset < later.offset or earlier == later)


def merge_epochs(entries: Iterable[EpochStart]) -> list[EpochStart]:
    """Return one ascending history. An epoch gets its lowest start, or is omitted if a later one starts before it."""
    starts: dict[int, int] = {}
    for entry in entries:
        starts[entry.epoch] = min(entry.start, starts.get(entry.epoch, entry.start))
    merged: list[EpochStart] = []
    for epoch, start in sorted(starts.items(), reverse=True):
        if not merged or start <= merged[-1].start:
            merged.append(EpochStart(epoch, start))
    return merged[::-1]


def add_compacted_epochs(epochs: Sequence[EpochStart], other: Sequence[EpochStart]) -> list[EpochStart]:
    """Complete a replica's *epochs* from the *other* history, up to the last epoch that both have.

    A replica that has copied a compacted log lacks the epochs of which no batch was left.
    """
    last = max({entry.epoch for entry in epochs} & {entry.epoch for entry in other}, default=None)
    if last is None:
        return list(epochs)
    return merge_epochs([*epochs, *(entry for entry in other if epochs[0].epoch < entry.epoch <= last)])


def find_doubtful(segments: Sequence[_Segment], epochs: Sequence[EpochStart], stop: int) -> Span | None:
    """Return the offsets below *stop* at which *segments* are not known to have the history *epochs*.

    They include expired ones, which a truncation may have given to new records.
    """
    archived = merge_epochs(entry for segment in segments for entry in segment.epochs)
    start = find_shared_end(archived, epochs)
    return (start, stop) if start < stop else None


# --- How many segments are stored before a head lists them, if no leader's catalog records the progress. No I/O.
_MAX_SEGMENTS = 64
_MAX_BYTES = 256 * MIB


def is_batch_full(sizes_bytes: Collection[int]) -> bool:
    """An interruption repeats a batch. But after each head update, a leader lists its partition again."""
    return len(sizes_bytes) >= _MAX_SEGMENTS or sum(sizes_bytes) >= _MAX_BYTES


# --- Tells erased records from the later ones to which Kafka gave the same offsets after a truncation. No I/O.
# The leader epoch is the evidence (remote/PROTOCOLS.md, "Displaced records from pins").
class ReusedRange(NamedTuple):
    """Offsets [start, stop) that the topic's name hides as erased, although their records in *epoch* were not."""

    epoch: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True, order=True)
class ErasedRecords:
    """What the erasures of one partition cover. A later state compares greater. The field names are a format."""

    hidden_to: int = 0
    """The partition's own folder stores nothing below this offset."""
    last_epoch: int = -1
    """No record of a later leader epoch is erased. -1: unknown, so all epochs are."""
    end: int = 0
    """The records up to `last_epoch` are erased below this offset."""
    before_epoch: int = 0
    """The records of earlier epochs are erased at any offset."""

    @classmethod
    def of(cls, head: HeadFields | None) -> ErasedRecords:
        if head is None:
            return cls()
        if head.erased_all or head.erased_epoch is None:
            return cls(head.erased_end, end=head.erased_end, before_epoch=head.erased_before_epoch)
        end = head.erased_to if head.erased_epoch_end is None else head.erased_epoch_end
        return cls(head.erased_to, head.erased_epoch, end, head.erased_before_epoch)

    @property
    def has_epoch(self) -> bool:
        return self.last_epoch >= 0

    def end_in(self, epoch: int) -> int:
        """Return the offset below which the records of *epoch* are erased."""
        if epoch < self.before_epoch:
            return ALL_OFFSETS
        return self.end if not self.has_epoch or epoch <= self.last_epoch else 0

    def find_remaining(self, epochs: Sequence[EpochStart], stop: int = ALL_OFFSETS) -> list[ReusedRange]:
        """Return the offsets below *stop* that are not erased in a log with these *epochs*. They are contiguous."""
        stops = [*(entry.start for entry in epochs[1:]), stop]
        ranges = (
            ReusedRange(entry.epoch, max(entry.start, self.end_in(entry.epoch)), min(next_start, stop))
            for entry, next_start in zip(epochs, stops, strict=False)
        )
        return [found for found in ranges if found.start < found.stop]

    def find_reused(self, epochs: Sequence[EpochStart]) -> list[ReusedRange]:
        return self.find_remaining(epochs, self.hidden_to)


def with_erasure(head: Head, erased: ErasedPartition, *, is_complete: bool) -> Head:
    """Record an erasure, which may be repeated or outdated. One that *is_complete* has no time limit."""
    epoch, known = erased.leader_epoch, ErasedRecords.of(head)
    new = with_erased_to(head, erased.stop, erased_all=erased.erases_all)
    if new.erased_to > head.erased_to:
        last_epoch = None if epoch is None else max(epoch, head.erased_epoch or 0)
        new = replace(new, erased_epoch=last_epoch, erased_epoch_end=new.erased_to)
    if epoch is None or not is_complete:
        return new
    new = replace(new, erased_before_epoch=max(epoch, head.erased_before_epoch))
    if new.erased_epoch is None:  # an erasure of unknown epoch may have been in this one
        return replace(new, erased_epoch=epoch, erased_epoch_end=new.erased_to)
    if new.erased_to == head.erased_to and (epoch, erased.stop) > (known.last_epoch, known.end):
        return replace(new, erased_epoch=epoch, erased_epoch_end=erased.stop)
    return new

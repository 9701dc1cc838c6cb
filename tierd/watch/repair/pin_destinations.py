"""Creates the displaced topics for pinned records that the partition's own folder cannot take. Blocking.

These are new records at erased offsets, and vouched pins that a truncation discarded (remote/PROTOCOLS.md, "Displaced
records from pins"). An erasure finds every head that exists once it is recorded. If it was recorded earlier, it is seen
here, because the origin's head is read again after the topic is created.
"""

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.format.heads import Head, read_head, update_head
from tierd.remote.format.notices import Displacement
from tierd.remote.format.topic_files import displaced_name
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.watch.leader.displaced_records import write_displaced_topic_file, write_displacement_notice
from tierd.watch.model.head_coverage import (
    ErasedRecords,
    LastRecord,
    begins_after,
    find_doubtful,
    find_last_record,
    find_shared_end,
    is_continued,
)
from tierd.watch.pins.erased_pins import choose_reused_archive

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Destination:
    """A partition of a displaced topic, and the offsets that may be uploaded to it."""

    name: TopicPartition
    part: PartitionId
    span: Span


@dataclass(frozen=True, slots=True)
class PinDestinations:
    """The displaced topics for pinned records that the partition's own folder cannot take.

    *name* and *part* are those of the origin, and *epochs* those of the pinned log. Methods raise TierdError.
    """

    bucket: Bucket
    name: TopicPartition
    part: PartitionId
    epochs: Sequence[EpochStart]
    now_ms: int

    def prepare_reused(self, epoch: int) -> Destination | None:
        """Return where the records of *epoch* at erased offsets belong, or None if they were erased too."""

        def choose(erased: ErasedRecords) -> Destination | None:
            reused = next((found for found in erased.find_reused(self.epochs) if found.epoch == epoch), None)
            if reused is None:
                return None
            part, reused = choose_reused_archive(self.part, reused, self._read_kept_head)
            return self._describe(part, reused.start, reused.stop)

        return self._prepare(choose, epoch, is_reuse=True)

    def prepare_discarded(self, part: PartitionId, stop: int) -> Destination | None:
        """Return where the discarded pins *part* belong, which end at *stop*, or None if all of them were erased."""

        def choose(erased: ErasedRecords) -> Destination | None:
            remaining = erased.find_remaining(self.epochs, stop)
            return self._describe(part, remaining[0].start, stop) if remaining else None

        return self._prepare(choose, self.epochs[-1].epoch, is_reuse=False) if self.epochs else None

    def _prepare(
        self, choose: Callable[[ErasedRecords], Destination | None], epoch: int, *, is_reuse: bool
    ) -> Destination | None:
        created = None
        while (chosen := choose(ErasedRecords.of(self._read_head(self.name.topic, self.part)))) not in (None, created):
            assert chosen is not None
            self._create(chosen, epoch, is_reuse=is_reuse)
            created = chosen
        return chosen

    def _describe(self, part: PartitionId, start: int, stop: int) -> Destination | None:
        name = TopicPartition(displaced_name(self.name.topic, part.topic_id), part.partition)
        return Destination(name, part, (start, stop)) if start < stop else None

    def _read_kept_head(self, part: PartitionId) -> Head | None:
        return self._read_head(displaced_name(self.name.topic, part.topic_id), part)

    def _read_head(self, topic: str, part: PartitionId) -> Head | None:
        stored = read_head(self.bucket.store, self.bucket.keys, topic, part.topic_id, part.partition)
        return None if stored is None else stored.head

    def _create(self, destination: Destination, epoch: int, *, is_reuse: bool) -> None:
        """Create the topic file, the head and the notice, in this order, unless the head lists a segment."""
        store, keys, partition = self.bucket.store, self.bucket.keys, self.part.partition
        start, _ = destination.span
        kept = Displacement(topic=destination.name.topic, topic_id=destination.part.topic_id, is_reuse=is_reuse)
        first = Head(
            topic=kept.topic,
            topic_id=kept.topic_id,
            partition=partition,
            epoch=epoch,
            incarnation=Uuid(os.urandom(16)),
            updated_ms=self.now_ms,
            lineage=tuple(entry for entry in self.epochs if entry.epoch <= epoch),
            log_start=start,
            begun_at=start,
        )

        def change(current: Head | None) -> Head:
            if current is None:
                return first
            if current.copied_to is None and current.log_start < start:  # erased since an interrupted attempt
                return replace(first, erased_all=current.erased_all)
            return current

        write_displaced_topic_file(self.bucket, self.name.topic, self.part, kept, self.now_ms)
        stored = update_head(store, keys, change, topic=kept.topic, topic_id=kept.topic_id, partition=partition)
        if stored.head.copied_to is not None:
            return
        write_displacement_notice(self.bucket, self.name.topic, self.part, destination.span, kept, self.now_ms)
        fields = {"partition": str(self.name), "start": start, "kept_as": kept.topic}
        log.warning("archiving pinned records as another topic because of a truncation in Kafka", extra=fields)


# --- Decides which pinned offsets may fill a gap without mixing two histories (PROTOCOLS.md, "Filling gaps"). No I/O.
# Each node uploads only what leads up to the records after the gap, so what several nodes upload agrees too. At the end
# of an archive there are no such records, and the first node to record its last one in the head decides.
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

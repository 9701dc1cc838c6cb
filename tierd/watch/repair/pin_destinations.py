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
from tierd.remote.metadata.displaced_topics import displaced_name
from tierd.remote.metadata.heads import Head, read_head, update_head
from tierd.remote.metadata.notices import Displacement, Notice, create_notice
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.watch.leader.displaced_records import write_displaced_topic_file
from tierd.watch.model.erased_records import ErasedRecords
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
        start, stop = destination.span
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
        notice = Notice(
            topic=self.name.topic,
            topic_id=self.part.topic_id,
            partition=partition,
            notice_id=kept.topic_id,
            start=start,
            stop=stop,
            noticed_ms=self.now_ms,
            displaced=kept,
        )
        create_notice(store, keys, notice)
        fields = {"partition": str(self.name), "start": start, "kept_as": kept.topic}
        log.warning("archiving pinned records as another topic because of a truncation in Kafka", extra=fields)

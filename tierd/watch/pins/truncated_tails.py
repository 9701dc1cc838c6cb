"""Finds confirmed records that Kafka has truncated before they were archived.

A replica truncates in place, and a pin shares its file. The new leader epoch proves it, but a follower records that
only with its next batch, so the last confirmed record of each partition is remembered until then.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import NamedTuple

from tierd.archive.inventory.head_summary import HeadSummary, load_summary
from tierd.archive.inventory.spill_file import SpillFile
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, uncovered
from tierd.remote.metadata.displaced_topics import displaced_name
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.remote.store_factory import Bucket
from tierd.tiering.core.unverified_recorder import UnverifiedRecorder
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.epoch_comparison import LastRecord, begins_after
from tierd.watch.model.head_coverage import is_divergent
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.discarded_pins import discarded_id, find_archived_copies
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.pinned_epochs import read_replacing_epochs

_HEAD_TIMEOUT_S = 5
"""Pinning waits at most this long for the bucket, and only after a truncation."""

_Ranges = tuple[HeadSummary | None, Sequence[Span]]


class _Truncation(NamedTuple):
    topic: str
    part: PartitionId
    lost: Sequence[Span]
    """The offsets that no pin has."""
    last: LastRecord

    @property
    def offsets(self) -> UnverifiedOffsets:
        return UnverifiedOffsets(self.topic, self.part, self.lost[0][0], self.lost[-1][1], UnverifiedReason.TRUNCATED)

    def is_archived(self, find_ranges: Callable[[PartitionId], _Ranges]) -> bool:
        """One partition must have all records. Without the batches, a second one's history cannot be compared."""
        if (head := find_ranges(self.part)[0]) is None:
            return False
        return len(find_archived_copies(self.part, self.last, self.lost, head.epoch, find_ranges)) == 1


@dataclass(slots=True)
class TruncatedTails:
    """A detector of confirmed records that Kafka has truncated before they were archived.

    Thread-safe for different partitions.
    """

    pins: PinStore
    durable_ranges: Callable[[PartitionId], _Ranges]
    _found: list[_Truncation] = field(default_factory=list)
    """The results that are not recorded yet."""
    _confirmed: dict[PartitionId, tuple[int, LastRecord]] = field(default_factory=dict)
    """The first pinned offset and the last confirmed record."""

    def check(self, replica: Replica) -> None:
        """Call this after each update of the replica's pins. Raises OSError."""
        part = replica.id
        known = self._confirmed.get(part) or self.pins.confirmed_earlier.get(part)
        if known is not None:
            start, last = known
            epochs = self._read_epochs(replica, last)
            if is_divergent(epochs, *last):
                elected_at = next((entry.start for entry in epochs if entry.epoch > last.epoch), start)
                self._report(replica, max(start, elected_at) if elected_at <= last.offset else start, last)
                known = None
        if confirmed := self.pins.last_confirmed(part):
            newest = LastRecord(*max(confirmed.values()))
            known = known if known is not None and known[1] > newest else (min(confirmed), newest)
        if known is None:
            self._confirmed.pop(part, None)
        else:
            self._confirmed[part] = known
        self.pins.confirmed_earlier.pop(part, None)

    def forget(self, part: PartitionId) -> None:
        self._confirmed.pop(part, None)

    def _read_epochs(self, replica: Replica, last: LastRecord) -> Sequence[EpochStart]:
        """Read the replica's leader epochs.

        If retention has passed the record *last*, only the pinned batches can show that others have replaced it.
        """
        checkpoint = read_epochs(replica.directory)
        pinned = self.pins.list_before(replica.id, last.offset + 1) if begins_after(checkpoint, last) else None
        return checkpoint if pinned is None else read_replacing_epochs(pinned, last)

    def _report(self, replica: Replica, start: int, last: LastRecord) -> None:
        """Report the offsets from *start* to *last*, except those that stranded pins or the bucket have."""
        part, stranded = replica.id, self.pins.segments(discarded_id(replica.id, last))
        head = self.durable_ranges(part)[0]
        kept = [(0, 0 if head is None else head.erased_end), *(stranded.spans if stranded else ())]
        if lost := uncovered(kept, start, last.offset + 1):
            truncation = _Truncation(replica.name.topic, part, lost, last)
            if not truncation.is_archived(self.durable_ranges):
                self._found.append(truncation)

    async def record(self, bucket: Bucket, recorder: UnverifiedRecorder) -> None:
        """Record what `check` has found, unless the current heads have it. Event loop only. Raises DiskFull.

        The last scan may precede the uploads or their displacement, and at a start there is none.
        """
        if not (found := list(self._found)):
            return
        try:
            async with asyncio.timeout(_HEAD_TIMEOUT_S):
                lost = await asyncio.to_thread(_select_unarchived, bucket, found)
        except TierdError, OSError:
            lost = found
        await recorder.record_all([truncation.offsets for truncation in lost])
        for truncation in found:
            with suppress(ValueError):  # a concurrent round has recorded it too
                self._found.remove(truncation)


def _select_unarchived(bucket: Bucket, truncations: Sequence[_Truncation]) -> list[_Truncation]:
    def is_archived(truncation: _Truncation) -> bool:
        return truncation.is_archived(cache(partial(_read_ranges, bucket, truncation)))

    with bucket.transfers.group() as group:
        results = zip(truncations, group.imap(is_archived, truncations), strict=True)
        return [truncation for truncation, is_kept in results if not is_kept]


def _read_ranges(bucket: Bucket, truncation: _Truncation, part: PartitionId) -> _Ranges:
    """Read the head of the truncated partition, or of a displaced topic of it."""
    topic = truncation.topic if part == truncation.part else displaced_name(truncation.topic, part.topic_id)
    key = bucket.keys.head(topic, part.topic_id, part.partition)
    head = load_summary(bucket, key, SpillFile(None), None, is_lazy=True)
    return head, () if head is None else head.spans

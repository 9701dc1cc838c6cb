"""Finds confirmed records that Kafka has truncated before they were archived. Blocking.

A replica truncates in place, and a pin shares its file. The new leader epoch proves it, but a follower records that
only with its next batch, so the last confirmed record of each partition is remembered until then.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, uncovered
from tierd.remote.segment.manifest import EpochStart
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.epoch_comparison import LastRecord, begins_after
from tierd.watch.model.head_coverage import is_divergent
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.discarded_pins import discarded_id, find_archived_copies
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.pinned_epochs import read_replacing_epochs


@dataclass(slots=True)
class TruncatedTails:
    """A detector of confirmed records that Kafka has truncated before they were archived.

    Thread-safe for different partitions.
    """

    pins: PinStore
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]]
    found: deque[UnverifiedOffsets] = field(default_factory=deque)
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
        lost = uncovered(kept, start, last.offset + 1)
        if not lost:
            return
        copies = {} if head is None else find_archived_copies(part, last, lost, head.epoch, self.durable_ranges)
        is_archived = len(copies) == 1  # without the batches, a second partition's history cannot be compared
        if not is_archived:
            span = lost[0][0], lost[-1][1]
            self.found.append(UnverifiedOffsets(replica.name.topic, part, *span, UnverifiedReason.TRUNCATED))

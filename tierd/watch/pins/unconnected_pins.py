"""Tracks the confirmed pins that a gap fill has left out, because they may be of another history than the archive.

No node will upload them to their own topic, so they are stranded whether or not Kafka still has their segments. Once
the operator vouches for them, they are kept like the pins that an election discarded. A segment that Kafka still has
would be pinned again, so its offsets need no pin for as long as that copy exists, locally or as a displaced topic.

Nothing is stored. After a restart, the next gap fill leaves out the same records, which identify the copy.

`discard` must not overlap other changes of the pins. All other methods are thread-safe.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import is_divergent
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.discarded_pins import discarded_id
from tierd.watch.pins.pin_store import PinStore, StrandedRecords
from tierd.watch.pins.pinned_epochs import read_batch_end


@dataclass(frozen=True, slots=True)
class UnconnectedRange:
    span: Span
    """The offsets that the archive lacks."""
    segments: tuple[Span, ...]
    """The records that a copy must have, by segment. The archive may have other records at the offsets before `span`,
    so each begins with its segment. The last one ends with `last`."""
    last: tuple[int, int]
    """The offset and leader epoch at the end of the last batch in `span`. Later appends do not change it."""
    is_passed: bool
    """Whether the archive continues after it. Otherwise a leader may yet upload the records that Kafka has."""


@dataclass(slots=True)
class UnconnectedPins:
    pins: PinStore
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]]
    _spans: dict[PartitionId, Sequence[Span]] = field(default_factory=dict)
    """What the last gap fill of each partition has left out."""
    _ranges: dict[PartitionId, frozenset[UnconnectedRange]] = field(default_factory=dict)
    """Those of `_spans`, and the earlier ones that have a copy."""

    def record(self, part: PartitionId, spans: Sequence[Span], passed_to: int) -> None:
        """Record the result of a gap fill. The leader has passed the offsets below *passed_to*. Raises OSError."""
        found = (self._describe(part, span, is_passed=span[0] < passed_to) for span in spans)
        if ranges := frozenset((*self._list_copied(part), *filter(None, found))):
            self._ranges[part] = ranges
        else:
            self._ranges.pop(part, None)
        self._spans[part] = spans

    def _describe(self, part: PartitionId, span: Span, *, is_passed: bool) -> UnconnectedRange | None:
        confirmed, tail = self.pins.last_confirmed(part), self.pins.tail(part)
        bases = sorted(base for base, last in confirmed.items() if base < span[1] and last[0] >= span[0])
        if tail is None or not bases:
            return None
        last = min(confirmed[bases[-1]], read_batch_end(tail.directory, bases[-1], span[1] - 1) or confirmed[bases[-1]])
        segments = tuple((base, min(confirmed[base], last)[0] + 1) for base in bases)
        return UnconnectedRange(span, segments, last, is_passed)

    def retain(self, parts: Collection[PartitionId]) -> None:
        """Call this with the partitions whose pins still have offsets that the archive lacks."""
        for part in self._spans.keys() - parts:
            self._spans.pop(part, None)

    def forget_copies(self, part: PartitionId) -> None:
        """Call this when the broker no longer has the partition's log, which is then not pinned again."""
        if not self.pins.has_pins(part):
            self._ranges.pop(part, None)

    def list_spans(self, part: PartitionId) -> Sequence[Span]:
        """Return the pinned offsets that this instance will not upload to the partition."""
        return self._spans.get(part, ())

    def list_copied_spans(self, part: PartitionId) -> list[Span]:
        """Return the gaps whose records have a copy. They may be pinned again with later records of their segment."""
        return [item.span for item in self._list_copied(part)]

    def is_left_out(self, part: PartitionId, offset: int) -> bool:
        """Return whether a gap fill from *offset* on is known to leave out records."""
        return bool(self.list_spans(part) or intersect(self.list_copied_spans(part), offset, offset + 1))

    def list_releasable(self, part: PartitionId, replica: Replica | None) -> list[UnconnectedRange]:
        """Return the gaps that need no pin, and forget the copies of a truncated history. Blocking. Raises OSError."""
        if not (copied := self._list_copied(part)) or (head := self.durable_ranges(part)[0]) is None:
            return []
        source = replica or self.pins.tail(part)
        epochs = [] if source is None else read_epochs(source.directory)
        if truncated := {item for item in copied if is_divergent(epochs, *item.last)}:
            self._ranges[part] = self._ranges.get(part, frozenset()) - truncated
        # After the archive's end, the replica may yet become the leader and upload its records to the partition.
        passed_to = ALL_OFFSETS if replica is None else head.end_offset
        return [item for item in copied if item not in truncated and item.span[1] <= passed_to]

    def _list_copied(self, part: PartitionId) -> list[UnconnectedRange]:
        return [item for item in self._ranges.get(part, ()) if self._has_copy(part, item)]

    def _has_copy(self, part: PartitionId, item: UnconnectedRange) -> bool:
        kept_as, (head, _) = discarded_id(part, item.last), self.durable_ranges(part)
        local = self.pins.segments(kept_as)
        kept = [*(() if local is None else local.spans), *self.durable_ranges(kept_as)[1]]
        kept += [] if head is None else [(0, head.released_to)]
        return all(covers(merge_spans(kept), *segment) for segment in item.segments)

    def _list_in_log(self, part: PartitionId) -> list[UnconnectedRange]:
        """Return the gaps that end in a segment that Kafka still has, and that have no copy."""
        spans, bases = self.list_spans(part), self.pins.list_kafka_bases(part)
        current = (item for item in self._ranges.get(part, ()) if item.span in spans and item.is_passed)
        return [item for item in current if item.segments[-1][0] in bases and not self._has_copy(part, item)]

    def _list_deleted(self, part: PartitionId) -> list[Span]:
        """Return the offsets from the base of each other segment that Kafka has deleted to its last unconnected one."""
        handled = [*self.list_copied_spans(part), *(item.span for item in self._list_in_log(part))]
        spans = [span for span in self.list_spans(part) if span not in handled]
        pinned, bases = self.pins.segments(part), self.pins.list_kafka_bases(part)
        deleted = (view for view in (() if pinned is None else pinned.closed) if view.base not in bases)
        return [(view.base, stop) for view in deleted for _, stop in intersect(spans, view.base, view.next_base)]

    def find_stranded(self, part: PartitionId) -> StrandedRecords | None:
        """Return the records that wait for the operator, as one range that begins with a segment."""
        if not self.list_spans(part) or (tail := self.pins.tail(part)) is None:
            return None
        held = [*self._list_deleted(part), *((item.segments[0][0], item.span[1]) for item in self._list_in_log(part))]
        return StrandedRecords(part, tail.directory, min(held)[0], max(stop for _, stop in held)) if held else None

    def list_stranded(self) -> list[StrandedRecords]:
        return list(filter(None, map(self.find_stranded, self._spans.copy())))

    def discard(self, part: PartitionId) -> None:
        """Treat the stranded records as if an election had discarded them. Raises CorruptFile, DiskFull, OSError."""
        deleted = {base for base, _ in self._list_deleted(part)}
        for item in self._list_in_log(part):
            self.pins.copy_as_discarded(part, [base for base, _ in item.segments], item.last)
        self.pins.discard(part, deleted)

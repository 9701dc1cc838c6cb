"""Tracks the pins that the cluster can no longer confirm, and decides when an operator must act on them.

A reassignment or a topic deletion strands the last records of every removed replica, and retention can do so while a
broker restarts. A leader or `deletion/removed_replicas.py` then has them uploaded, so they are reported only after a
grace period. That does not apply to the records that an election has discarded.

The pin thread calls `refresh`. All other methods are thread-safe.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import NamedTuple

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.base.text import format_topic_command
from tierd.reader.inventory.head_summary import HeadSummary, SpillFile, load_summary
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import ALL_OFFSETS, LossMap
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import displaced_name
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.tiering.context.tierer_context import TiererContext, UnverifiedRecorder
from tierd.watch.broker_state import BrokerState
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import LastRecord, begins_after, divergence_start, is_divergent
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.erased_pins import ErasedPins
from tierd.watch.pins.pin_store import PinStore, StrandedRecords
from tierd.watch.pins.pinned_epochs import discarded_id, find_archived_copies, read_batch_end, read_replacing_epochs


# --- Tracks the confirmed pins that a gap fill has left out, because they may be of another history than the archive.
# No node will upload them to their own topic, so they are stranded whether or not Kafka still has their segments. Once
# the operator vouches for them, they are kept like the pins that an election discarded. A segment that Kafka still has
# would be pinned again, so its offsets need no pin for as long as that copy exists, locally or as a displaced topic.
#
# Nothing is stored. After a restart, the next gap fill leaves out the same records, which identify the copy.
#
# `discard` must not overlap other changes of the pins. All other methods are thread-safe.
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


# --- The stranded pins of this node.
_GRACE_ROUNDS = 4
"""In rounds of head write and bucket scan."""


@dataclass(slots=True)
class StrandedPins:
    context: TiererContext
    broker: BrokerState
    pins: PinStore
    erased: ErasedPins
    unconnected: UnconnectedPins
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]]
    records: Sequence[StrandedRecords] = ()
    """What the bucket lacks of them."""
    _at_risk_ms: Mapping[PartitionId, int] = field(default_factory=dict)
    """The monotonic time since which no leader can be expected to upload them."""
    _grace_ended_ms: int = -1

    def refresh(self) -> None:
        """Find the stranded pins again, and note since when each partition's are at risk. Blocking. Raises OSError."""
        self.records = list(self._find())
        now_ms = self.context.clock.monotonic_ms()
        at_risk = (item.part for item in self.records if self._is_at_risk(item))
        self._at_risk_ms = {part: self._at_risk_ms.get(part, now_ms) for part in at_risk}

    def _find(self) -> Iterator[StrandedRecords]:
        for found in self.pins.stranded():
            head, durable = self.durable_ranges(found.part)
            if head is None or divergence_start(head, read_epochs(found.folder)) is not None:
                durable = ()
            durable = self.erased.correct_durable(found.part, self.broker.replicas.get(found.part), durable)
            if missing := uncovered(durable, found.start, found.stop):
                yield replace(found, start=missing[0][0])

    def list_purged(self, part: PartitionId) -> list[Span]:
        """Return the offsets of the stranded and unconnected pins that a purge has made unnecessary."""
        stranded = (item for item in self.records if item.part == part)
        pinned = filter(None, (*stranded, self.unconnected.find_stranded(part)))
        return [(item.start, item.stop) for item in pinned if self._is_purged(item)]

    def find_superseded_ends(self, part: PartitionId) -> dict[int, int]:
        """Return the offset from which a later leader has replaced the records of each stranded pin, by base offset.

        Such unconfirmed records are released once the archive passes them, which an idle partition never does. They go
        earlier only if the archive has everything from the election to its end, and has a leader to continue it.
        """
        stranded = next((item for item in self.records if item.part == part), None)
        head, durable = self.durable_ranges(part)
        if stranded is None or head is None or head.node is None or self._is_at_risk(stranded):
            return {}
        if divergence_start(head, read_epochs(stranded.folder)) is not None:
            return {}
        return {
            base: max(base, start)
            for base, (start, stop) in self.pins.find_superseded_tails(part, head.lineage).items()
            if start <= head.end_offset and not uncovered(durable, start, min(stop, head.end_offset))
        }

    def _is_purged(self, stranded: StrandedRecords) -> bool:
        """Return whether an application has consumed and purged those of the records that the bucket lacks."""
        head, durable = self.durable_ranges(stranded.part)
        purged = LossMap.of(head).purged_spans
        if not intersect(purged, stranded.start, stranded.stop):
            return False
        return covers((*purged, *durable), stranded.start, stranded.stop)

    def _is_at_risk(self, stranded: StrandedRecords) -> bool:
        """Return False while a leader can be expected to upload these offsets, as after a reassignment."""
        part, (head, _) = stranded.part, self.durable_ranges(stranded.part)
        if self.pins.origin_of(part) is not None:
            return True
        if self._is_purged(stranded):
            return False
        has_leader = not self.broker.is_leaderless(part) or self.broker.is_led_elsewhere(stranded.topic, part)
        return not has_leader or (head is not None and (head.copied_to or 0) >= stranded.stop)

    def _is_of_removed_replica(self, stranded: StrandedRecords) -> bool:
        return stranded.part not in self.broker.replicas and self.pins.origin_of(stranded.part) is None

    def _has_waited(self, stranded: StrandedRecords, rounds: int) -> bool:
        now_ms = self.context.clock.monotonic_ms()
        return now_ms - self._at_risk_ms.get(stranded.part, now_ms) >= rounds * self.context.options.remote.round_ms

    def list_leaderless(self, rounds: int) -> list[StrandedRecords]:
        """Return the records of removed replicas that have been at risk for that many rounds."""
        removed = filter(self._is_of_removed_replica, self.records)
        return [item for item in removed if self._is_at_risk(item) and self._has_waited(item, rounds)]

    def end_grace_periods(self) -> None:
        self._grace_ended_ms = self.context.clock.monotonic_ms()

    def _is_in_grace_period(self, stranded: StrandedRecords) -> bool:
        since_ms = self._at_risk_ms.get(stranded.part)
        has_ended = since_ms is not None and since_ms <= self._grace_ended_ms
        is_discarded = self.pins.origin_of(stranded.part) is not None
        return not is_discarded and not has_ended and not self._has_waited(stranded, _GRACE_ROUNDS)

    def list_failures(self) -> Iterator[Failure]:
        for stranded in self.records:
            if self._is_at_risk(stranded) and not self._is_in_grace_period(stranded):
                cause = "Kafka removed them in a truncation, or before the cluster confirmed them"
                yield self._describe(stranded, cause)
        for records in self.unconnected.list_stranded():
            if not self._is_purged(records):
                yield self._describe(records, "an unclean election may separate them from the archived records")

    def _describe(self, records: StrandedRecords, cause: str) -> Failure:
        """Describe stranded records as a failure.

        If a later topic has the name, the failure concerns the earlier one, which readers call `NAME.TOPIC_ID`.
        """
        topic = records.topic
        topic_id = (self.pins.origin_of(records.part) or records.part).topic_id
        current_ids = {part.topic_id for part in self.broker.last_scan.replicas.by_topic.get(topic, ())}
        listed = self.broker.topics.get(topic)
        if not current_ids and listed is not None and listed.kafka_id is not None:
            current_ids = {self.broker.assigned_ids.get(listed.id, listed.id)}
        is_name_reused = bool(current_ids) and topic_id not in current_ids
        return Failure(
            operation=Operation.ARCHIVE,
            error=(
                f"offsets {records.start} to {records.stop - 1} are kept in {records.folder}: {cause}. To archive them "
                f"anyway, run {format_topic_command('gaps vouch', topic)} on this node"
            ),
            topic=f"{topic}.{topic_id}" if is_name_reused else topic,
            partition=records.part.partition,
            offsets=(records.start, records.stop),
            pin_folder=str(records.folder),
        )


# --- Finds confirmed records that Kafka has truncated before they were archived.
# A replica truncates in place, and a pin shares its file. The new leader epoch proves it, but a follower records that
# only with its next batch, so the last confirmed record of each partition is remembered until then.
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

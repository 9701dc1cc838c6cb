"""Tracks the pins that the cluster can no longer confirm, and decides when an operator must act on them.

A reassignment or a topic deletion strands the last records of every removed replica, and retention can do so while a
broker restarts. A leader or `deletion/deleted_pins.py` then has them uploaded, so they are reported only after a grace
period. That does not apply to the records that an election has discarded.

The pin thread calls `refresh`. All other methods are thread-safe.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect, uncovered
from tierd.base.shell_command import format_topic_command
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.status.failures import Failure, Operation
from tierd.tiering.core.context import TiererContext
from tierd.watch.broker_state import BrokerState
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import divergence_start
from tierd.watch.pins.erased_pins import ErasedPins
from tierd.watch.pins.pin_store import PinStore, StrandedRecords
from tierd.watch.pins.unconnected_pins import UnconnectedPins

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
            start = max(found.start, self.erased.find_erased_end(found.part, self.broker.replicas.get(found.part)))
            head, durable = self.durable_ranges(found.part)
            if head is not None and divergence_start(head, read_epochs(found.folder)) is None:
                start = next((span[0] for span in uncovered(durable, start, found.stop)), found.stop)
            if start < found.stop:
                yield replace(found, start=start)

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

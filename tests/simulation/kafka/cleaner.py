"""One round of Kafka's log compaction. No I/O. `test_kafka_model.py` compares it with a real broker."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from simulation.kafka.formats import Aborted, Batch, ProducerState


@dataclass
class Segment:
    base: int
    batches: list[Batch] = field(default_factory=list)
    aborted: list[Aborted] = field(default_factory=list)
    modified_ns: int = 0

    @property
    def size_bytes(self) -> int:
        return sum(len(batch.raw) for batch in self.batches)


@dataclass(frozen=True, kw_only=True)
class CleaningRound:
    """Cleans the segments below offset *stop*, which is a base offset at or below the last stable offset."""

    segments: Sequence[Segment]
    """The whole log."""
    producers: Mapping[int, ProducerState]
    """The state at the end of the log."""
    dirty_from: int
    stop: int
    segment_bytes: int
    new_horizon_ms: int
    """The delete horizon for the tombstones and markers that have none yet."""
    expired_ms: int
    """Tombstones and markers with a delete horizon up to this time are removed."""

    def run(self) -> Iterator[tuple[list[Segment], Segment]]:
        """Yield each group of segments with its replacement."""
        aborted = [entry for segment in self.segments for entry in segment.aborted]
        latest = {
            record.key: record.offset
            for segment in self.segments
            for batch in segment.batches
            if self.dirty_from < batch.stop <= self.stop and not batch.is_control and not _is_aborted(batch, aborted)
            for record in batch.records
        }
        with_data: set[int] = set()  # the producers whose current transaction has a batch left, even an empty one
        for group in self._group_by_size():
            cleaned = Segment(group[0].base, modified_ns=group[-1].modified_ns)
            for batch in (batch for segment in group for batch in segment.batches):
                is_lone_marker = batch.is_control and not (batch.records and batch.producer_id in with_data)
                if batch.is_control:
                    records = () if is_lone_marker and self._has_expired(batch) else batch.records
                    if not is_lone_marker:
                        with_data.remove(batch.producer_id)
                        cleaned.aborted += [entry for entry in aborted if entry.marker_offset == batch.base]
                else:
                    if batch.is_transactional:
                        with_data.add(batch.producer_id)
                    records = tuple(
                        record
                        for record in (() if _is_aborted(batch, aborted) else batch.records)
                        if record.offset >= latest.get(record.key, -1)
                        and (record.value is not None or not self._has_expired(batch))
                    )
                if records or batch.stop == self.stop or self._is_last_of_producer(batch):
                    cleaned.batches.append(self._rewrite(batch, records, is_lone_marker=is_lone_marker))
            yield group, cleaned

    def _group_by_size(self) -> list[list[Segment]]:
        groups: list[list[Segment]] = []
        for segment in (segment for segment in self.segments if segment.base < self.stop):
            if groups and sum(member.size_bytes for member in (*groups[-1], segment)) <= self.segment_bytes:
                groups[-1].append(segment)
            else:
                groups.append([segment])
        return groups

    def _has_expired(self, batch: Batch) -> bool:
        return batch.delete_horizon_ms is not None and batch.delete_horizon_ms <= self.expired_ms

    def _is_last_of_producer(self, batch: Batch) -> bool:
        """Such a batch has the producer's last sequence number or epoch, so it is kept even if it is empty."""
        if (state := self.producers.get(batch.producer_id)) is None:
            return False
        if state.last_offset >= 0:
            return state.last_offset == batch.stop - 1
        return batch.is_control and batch.producer_epoch == state.epoch

    def _rewrite(self, batch: Batch, records: tuple, *, is_lone_marker: bool) -> Batch:
        if not records:
            return replace(batch, records=(), delete_horizon_ms=None)
        horizon_ms = batch.delete_horizon_ms
        if horizon_ms is None and (is_lone_marker or any(record.value is None for record in records)):
            horizon_ms = self.new_horizon_ms
        if (records, horizon_ms) == (batch.records, batch.delete_horizon_ms):
            return batch
        max_ms = max(record.timestamp_ms for record in records)
        return replace(batch, records=records, max_timestamp_ms=max_ms, delete_horizon_ms=horizon_ms)


def _is_aborted(batch: Batch, aborted: Sequence[Aborted]) -> bool:
    return batch.is_transactional and any(
        entry.producer_id == batch.producer_id and entry.first_offset < batch.stop <= entry.marker_offset
        for entry in aborted
    )

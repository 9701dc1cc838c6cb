"""Finds the batch of a segment at which a requested time or offset is reached. No I/O."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tierd.archive.segments.remote_batches import Batches
from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import CorruptFile
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import iter_records
from tierd.storage.log.hidden_timestamps import decode_max_timestamp
from tierd.tools.restore.cut.transaction_scan import TransactionScan


@dataclass(frozen=True, slots=True, kw_only=True)
class CutTarget:
    """The requested end of a restored log, before open transactions are considered. At most one field is set."""

    until_ms: int | None = None
    """End before the first batch whose largest plausible timestamp is at least this."""
    offset: int | None = None
    """End at this offset, or at the start of the batch that contains it."""


@dataclass(slots=True)
class TargetScan:
    """Scans one segment for its transactions, and for the cut: the offset at which the restored log ends."""

    transactions: TransactionScan
    bound: CutTarget
    latest_ms: int = END_OF_TIME_MS
    """A later timestamp is impossible in this segment, so its record is dated by those that follow it."""
    cut: int | None = None
    positions: dict[int, int] = field(default_factory=dict)
    """The byte position of each offset at which the log may have to end."""
    has_hidden_timestamps: bool = False
    """Whether a batch header lacked the max timestamp of its records."""
    has_misdated: bool = False
    """Whether a record before the cut has such a timestamp."""
    decider: tuple[int, int] | None = None
    """The offset and the timestamp of the record that has placed a time cut."""
    older_stop: int | None = None
    """The offset after the last record beyond that cut which `is_left_behind`."""
    _undated: tuple[int, BatchHeader, list[tuple[int, int]]] | None = None
    """The arguments of `_cut_before` for the first of the latest batches that have only impossible timestamps."""

    def run(self, batches: Batches) -> TargetScan:
        """Raises whatever *batches* raises."""
        for position, stored, batch in batches:
            header = self._with_max_timestamp(stored, batch)
            if self.bound.until_ms is not None:
                self._apply_time(self.bound.until_ms, position, header, batch)
            elif self.cut is None and self.bound.offset is not None and header.next_offset > self.bound.offset:
                self.cut = min(self.bound.offset, header.base_offset)
                self.positions[self.cut] = position
            # A batch that compaction has emptied has no records that a cut could split off.
            if (header.control or header.count) and self.transactions.add(header, batch):
                self.positions[header.base_offset] = position
        if self.cut is None and self._undated is not None:  # nothing shows that it was appended before the time
            self._cut_before(*self._undated)
        return self

    def is_left_behind(self, timestamp_ms: int) -> bool:
        """Return whether a record beyond the cut is older than the time, and clearly older than the `decider`."""
        if self.decider is None or self.bound.until_ms is None:
            return False
        return 0 <= timestamp_ms < min(self.bound.until_ms, self.decider[1] - MAX_CLOCK_SKEW_MS)

    def _apply_time(self, until_ms: int, position: int, header: BatchHeader, batch: bytes | memoryview) -> None:
        if self.cut is not None:
            if not header.control and self.is_left_behind(header.max_timestamp_ms):
                self.older_stop = header.next_offset
            return
        if header.max_timestamp_ms >= until_ms:
            times = _list_times(header, batch)
            plausible = [time_ms for _, time_ms in times if time_ms <= self.latest_ms]
            if not plausible and self.latest_ms >= until_ms:
                self._undated = self._undated or (position, header, times)
                return
            if max(plausible, default=-1) >= until_ms:
                self._cut_before(*(self._undated or (position, header, times)))
                return
            self.has_misdated = True
        if header.max_timestamp_ms >= 0:
            self.has_misdated |= self._undated is not None
            self._undated = None

    def _cut_before(self, position: int, header: BatchHeader, times: Sequence[tuple[int, int]]) -> None:
        self.cut, self.positions[header.base_offset] = header.base_offset, position
        self.decider = max(times, key=lambda item: item[1])
        self.older_stop = max((offset + 1 for offset, time_ms in times if self.is_left_behind(time_ms)), default=None)

    def _with_max_timestamp(self, header: BatchHeader, batch: bytes | memoryview) -> BatchHeader:
        """Take the timestamp from the records if the header lacks it, or if the header alone would decide the cut."""
        decides = (
            self.cut is None and self.bound.until_ms is not None and header.max_timestamp_ms >= self.bound.until_ms
        )
        if not header.lacks_max_timestamp and not (decides and header.count and len(batch)):
            return header
        corrected = replace(header, max_timestamp_ms=decode_max_timestamp(header, batch))
        self.has_hidden_timestamps |= corrected.max_timestamp_ms > header.max_timestamp_ms
        return corrected


def _list_times(header: BatchHeader, batch: bytes | memoryview) -> list[tuple[int, int]]:
    """Return the offset and timestamp of each record, or those of the header if no record can be decoded."""
    times = []
    if header.count and len(batch):
        with suppress(CorruptFile):
            times = [(record.offset, record.timestamp_ms) for record in iter_records(batch, header)]
    return times or [(header.base_offset, header.max_timestamp_ms)]

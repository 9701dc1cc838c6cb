"""Scans one segment for the position of a cut and for the transactions in it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.storage.batch import ControlType, parse_control
from tierd.storage.header import BatchHeader
from tierd.storage.hidden_timestamps import decode_max_timestamp
from tierd.storage.records import iter_records
from tierd.storage.snapshot import ProducerEntry
from tierd.tiering.batches import Batches
from tierd.tiering.restore.transactions import Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class CutTarget:
    """The requested end of a restored log, before open transactions are considered. At most one field is set."""

    until_ms: int | None = None
    """End before the first batch whose largest timestamp is at least this."""
    offset: int | None = None
    """End at this offset, or at the start of the batch that contains it."""

    def is_reached_by(self, header: BatchHeader) -> bool:
        if self.offset is not None:
            return header.next_offset > self.offset
        return self.until_ms is not None and header.max_timestamp_ms >= self.until_ms

    def cut_offset(self, header: BatchHeader) -> int:
        """Return the cut, given the first batch that reaches the target."""
        return header.base_offset if self.offset is None else min(self.offset, header.base_offset)


@dataclass(slots=True)
class CutScan:
    """Scans one segment for the position of a cut and for the transactions in it."""

    bound: CutTarget
    cut: int | None = None
    positions: dict[int, int] = field(default_factory=dict)
    """The byte position of each offset at which the log may have to end."""
    ended: list[Transaction] = field(default_factory=list)
    """In log order."""
    open: dict[int, Transaction] = field(default_factory=dict)
    """The transactions that are still open, by producer id."""
    has_hidden_timestamps: bool = False
    """Whether a batch header lacked the max timestamp of its records."""

    def run(self, producers: Iterable[ProducerEntry], batches: Batches) -> "CutScan":
        """Scan *batches*, starting from the producer state *producers*. Raises whatever *batches* raises."""
        for entry in producers:
            if entry.txn_first_offset is not None:
                self.open[entry.producer_id] = Transaction(
                    producer_id=entry.producer_id,
                    epoch=entry.epoch,
                    open_ms=entry.timestamp_ms,
                    first=entry.txn_first_offset,
                    stop=None,
                )
        for position, stored, batch in batches:
            header = self._with_max_timestamp(stored, batch)
            if self.cut is None and self.bound.is_reached_by(header):
                self.cut = self.bound.cut_offset(header)
                self.positions[self.cut] = position
            if header.control:
                self._end(header, batch)
            elif header.transactional and header.count and header.producer_id not in self.open:
                self._begin(position, header)
        return self

    @property
    def transactions(self) -> Mapping[tuple[int, int], Transaction]:
        """All transactions, by producer id and first offset."""
        return {(txn.producer_id, txn.first): txn for txn in (*self.open.values(), *self.ended)}

    def _with_max_timestamp(self, header: BatchHeader, batch: bytes | memoryview) -> BatchHeader:
        """Take the timestamp from the records if the header lacks it, or if the header alone would decide the cut."""
        decides = self.cut is None and self.bound.until_ms is not None and self.bound.is_reached_by(header)
        if not header.lacks_max_timestamp and not (decides and header.count and len(batch)):
            return header
        corrected = replace(header, max_timestamp_ms=decode_max_timestamp(header, batch))
        self.has_hidden_timestamps |= corrected.max_timestamp_ms > header.max_timestamp_ms
        return corrected

    def _begin(self, position: int, header: BatchHeader) -> None:
        self.positions[header.base_offset] = position
        self.open[header.producer_id] = Transaction(
            producer_id=header.producer_id,
            epoch=header.producer_epoch,
            open_ms=header.max_timestamp_ms,
            began_ms=None if header.delete_horizon else min(header.base_timestamp_ms, header.max_timestamp_ms),
            first=header.base_offset,
            stop=None,
        )

    def _end(self, header: BatchHeader, batch: bytes | memoryview) -> None:
        try:
            kind, _ = parse_control(next(iter_records(batch, header)))
        except (CorruptFile, StopIteration):
            return  # an unreadable control batch ends no transaction, as elsewhere in tierd
        if kind not in (ControlType.ABORT, ControlType.COMMIT) or header.producer_id not in self.open:
            return
        began = self.open.pop(header.producer_id)
        epoch, time_ms = header.producer_epoch, header.max_timestamp_ms
        self.ended.append(replace(began, stop=header.next_offset, ended_epoch=epoch, ended_ms=time_ms))

"""Locates and copies the records that compaction keeps from a batch."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from tierd.storage.compaction.raw_records import RawRecord, records_at
from tierd.storage.format import int64, varint

_MAX_CACHED: Final = 10_000


@dataclass(slots=True)
class RetainedRecords:
    """The positions and timestamp deltas of the records that compaction keeps from a batch, as parallel lists."""

    times: list[int] = field(default_factory=list)
    """Timestamp deltas."""
    begins: list[int] = field(default_factory=list)
    """The position of the record in the payload."""
    deltas: list[int] = field(default_factory=list)
    """The position of its offset delta, which follows the timestamp delta."""
    ends: list[int] = field(default_factory=list)
    """The position after the record."""

    @classmethod
    def of(cls, records: Sequence[RawRecord]) -> RetainedRecords:
        """Build the columns from parsed records."""
        return cls(
            [record[1] for record in records],
            [record[4] for record in records],
            [record[5] for record in records],
            [record[6] for record in records],
        )

    def copy(self, payload: bytes, *, shift_ms: int = 0, delta_ms: int | None = None) -> bytes:
        """Encode the records, adding *shift_ms* to each timestamp delta or replacing it with *delta_ms*. Offset deltas
        are unchanged, because the batch keeps its base offset."""
        if shift_ms == 0 and delta_ms is None:
            return b"".join([payload[begin:end] for begin, end in zip(self.begins, self.ends, strict=True)])
        out: list[bytes] = []
        for time, at, end in zip(self.times, self.deltas, self.ends, strict=True):
            head = _HEADS[time + shift_ms if delta_ms is None else delta_ms]
            out += (_LENGTHS[len(head) + end - at], head, payload[at:end])
        return b"".join(out)


class _VarintCache(dict[int, bytes]):
    """A bounded cache of encoded varints, each with a fixed prefix."""

    def __init__(self, before: bytes) -> None:
        super().__init__()
        self._prefix = before

    def __missing__(self, number: int) -> bytes:
        out = bytearray(self._prefix)
        varint.encode(int64.wrap(number), out)
        encoded = bytes(out)
        if len(self) < _MAX_CACHED:
            self[number] = encoded
        return encoded


_LENGTHS: Final = _VarintCache(b"")
_HEADS: Final = _VarintCache(b"\0")
"""The unused attributes byte followed by a timestamp delta."""


def locate_retained_records(payload: bytes, count: int, numbers: Sequence[int], where: str) -> RetainedRecords:
    """Locate the records with the ascending indexes *numbers* among *count* records. Raises CorruptFile."""
    return RetainedRecords.of(records_at(payload, numbers, where))

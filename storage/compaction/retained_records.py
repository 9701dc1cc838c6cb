"""Locates and copies the retained records of a batch, parsing only their lengths and timestamp deltas.

A run of records with the same length and timestamp width is read by column, with one strided slice per byte, so removed
records are not parsed at all. Other records are read one at a time.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.compaction.raw_records import RawRecord, read_long_varint, skip_records
from tierd.storage.format import varint

_MIN_RUN: Final = 16
"""A shorter run is faster to read one record at a time."""
_MAX_CACHED: Final = 10_000
_CONTINUATION: Final = bytes(0x80) + b"\1" * 0x80
"""Translation table from a varint byte to its continuation bit."""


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
    def of(cls, records: Sequence[RawRecord]) -> "RetainedRecords":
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
        varint.encode(number, out)
        encoded = bytes(out)
        if len(self) < _MAX_CACHED:
            self[number] = encoded
        return encoded


_LENGTHS: Final = _VarintCache(b"")
_HEADS: Final = _VarintCache(b"\0")
"""The unused attributes byte followed by a timestamp delta."""


def locate_retained_records(payload: bytes, count: int, numbers: Sequence[int], where: str) -> RetainedRecords:
    """Locate the records with the ascending indexes *numbers* among *count* records. Raises CorruptFile."""
    kept = RetainedRecords()
    try:
        _find(payload, count, numbers, kept)
    except (IndexError, ValueError) as error:
        raise CorruptFile(where, 0, f"invalid record after {counted(len(kept.times), 'valid one')}: {error}") from error
    if kept.ends and kept.ends[-1] > len(payload):
        raise CorruptFile(where, 0, f"record {numbers[-1]} extends beyond the batch")
    return kept


def _find(payload: bytes, count: int, numbers: Sequence[int], kept: RetainedRecords) -> None:
    begin = number = done = 0
    stretch = _MIN_RUN
    while done < len(numbers):
        run, stride = _measure_run(payload, begin, count - number)
        if run >= _MIN_RUN:
            upto = bisect_left(numbers, number + run, done)
            _by_columns(payload, begin, stride, run, [index - number for index in numbers[done:upto]], kept)
            begin += run * stride
        else:
            run, stretch = min(stretch, count - number), 2 * stretch
            upto = bisect_left(numbers, number + run, done)
            ahead = run if upto < len(numbers) else numbers[-1] - number + 1
            begin = _one_by_one(payload, begin, [index - number for index in numbers[done:upto]], ahead, kept)
        number, done = number + run, upto


def _measure_run(payload: bytes, begin: int, count: int) -> tuple[int, int]:
    """Return how many of the *count* records at *begin* share the first one's layout, and the size of each."""
    length, at = varint.decode(payload, begin)
    stride = at - begin + length
    run = min(count, (len(payload) - begin) // stride) if length > 0 else 0
    if run < _MIN_RUN or payload[begin + stride] != payload[begin]:
        return 0, stride
    _, deltas_at = varint.decode(payload, at + 1)
    for column_at in (*range(begin, at), *range(at + 1, deltas_at)):
        column = payload[column_at : begin + run * stride : stride]
        if column_at > at:
            column = column.translate(_CONTINUATION)
        run = len(column) - len(column.lstrip(column[:1]))
    return run, stride


def _by_columns(payload: bytes, begin: int, stride: int, run: int, numbers: list[int], kept: RetainedRecords) -> None:
    _, at = varint.decode(payload, begin)
    _, deltas_at = varint.decode(payload, at + 1)
    stored = [0] * len(numbers)
    for shift, column_at in enumerate(range(at + 1, deltas_at)):
        column = payload[column_at : begin + run * stride : stride]
        stored = [sum_ | (column[n] & 0x7F) << 7 * shift for sum_, n in zip(stored, numbers, strict=True)]
    kept.times += [(n >> 1) ^ -(n & 1) for n in stored]
    begins = [begin + n * stride for n in numbers]
    kept.begins += begins
    kept.deltas += [n + deltas_at - begin for n in begins]
    kept.ends += [n + stride for n in begins]


def _one_by_one(payload: bytes, begin: int, numbers: list[int], count: int, kept: RetainedRecords) -> int:
    """Add the records *numbers* to *kept*, and return the position after the *count* records at *begin*."""
    ahead = 0
    for number in numbers:
        begin = skip_records(payload, begin, number - ahead)
        ahead = number + 1
        length, at = payload[begin], begin + 1
        if length >= 0x80:
            length, at = read_long_varint(payload, at, length)
        stop = at + (length >> 1)
        time, at = payload[at + 1], at + 2  # after its attributes, one unused byte
        if time >= 0x80:
            time, at = read_long_varint(payload, at, time)
        if at >= stop or length & 1 or time >> 64:
            raise ValueError("the fields do not fit in the record")
        kept.times.append((time >> 1) ^ -(time & 1))
        kept.begins.append(begin)
        kept.deltas.append(at)
        kept.ends.append(stop)
        begin = stop
    return skip_records(payload, begin, count - ahead)

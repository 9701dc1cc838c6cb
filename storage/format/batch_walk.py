"""Checks runs of v2 batches in place, without building a header for each. No I/O.

Cython compiles this module (see `tierd.native`). A run ends before a batch that is incomplete, invalid or in an old
format. The caller checks that one with `parse_header`, and reports the error.
"""

from array import array
from collections.abc import Buffer, Iterator, Sequence
from struct import Struct
from typing import Any, NamedTuple

import cython
from crc32c import crc32c

from tierd.storage.format import batch_header
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.compression import decompress_group
from tierd.storage.format.record_walk import RecordCursor

ENTRY = Struct("15q")
"""What `find_batches` returns for a batch: the fields of BatchHeader, the next offset, and the position in the data."""

# The cost of a timestamp scan is counted in units of one decompressed byte, which takes roughly a nanosecond.
RECORD_WORK = 16
COMPRESSED_BATCH_WORK = 2048

_MAX = cython.declare(cython.longlong, 2**63 - 1)
_RECORD_WORK = cython.declare(cython.longlong, RECORD_WORK)
_COMPRESSED_BATCH_WORK = cython.declare(cython.longlong, COMPRESSED_BATCH_WORK)
_MAX_RELATIVE = cython.declare(cython.longlong, 2**31 - 1)
_HEADER_BYTES = cython.declare(cython.int, batch_header.HEADER_BYTES)
_MIN_BATCH_BYTES = cython.declare(cython.int, batch_header.MIN_BATCH_BYTES)
_LENGTH_END = cython.declare(cython.int, batch_header.LENGTH_END)
_CRC_START = cython.declare(cython.int, batch_header.CRC_START)
_CODEC_MASK = cython.declare(cython.int, batch_header.CODEC_MASK)
_LOG_APPEND_TIME = cython.declare(cython.int, batch_header.LOG_APPEND_TIME)
_TRANSACTIONAL = cython.declare(cython.int, batch_header.TRANSACTIONAL)
_CONTROL = cython.declare(cython.int, batch_header.CONTROL)
_DELETE_HORIZON = cython.declare(cython.int, batch_header.DELETE_HORIZON)

_CHAINED_BATCH_BYTES = cython.declare(cython.int, 4096)
"""A larger batch takes longer to copy than a call of crc32c."""
_MAX_CHAIN_BYTES = cython.declare(cython.int, 32 * 1024)
_GIL_BYTES = cython.declare(cython.int, 2 * 1024 * 1024)
"""The GIL is released once in this many bytes, and not for each CRC, because getting it back can take milliseconds."""
_COMMIT_RECORD = bytes([32, 0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0])
"""A commit marker's record up to its coordinator epoch."""
_MARKER_BYTES = cython.declare(cython.int, 78)
_NO_NUMBERS = array("q")


@cython.final
@cython.cclass
class _Int64s:
    """An array to which numbers are appended without becoming Python objects."""

    buffer: bytearray
    view: cython.longlong[::1]
    size: cython.Py_ssize_t

    def __init__(self) -> None:
        self.buffer, self.size = bytearray(512), 0
        self.view = memoryview(self.buffer).cast("q")

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def append(self, value: cython.longlong) -> cython.int:
        if self.size == len(self.view):
            self._grow()
        self.view[self.size] = value
        self.size += 1
        return 0

    @cython.cfunc
    @cython.exceptval(-1)
    def _grow(self) -> cython.int:
        self.view = None
        self.buffer.resize(2 * len(self.buffer))
        self.view = memoryview(self.buffer).cast("q")
        return 0

    def finish(self) -> bytes:
        self.view = None
        self.buffer.resize(8 * self.size)
        return bytes(self.buffer)

    def split(self, count: int) -> list[array[int]]:
        """Return the columns, if the numbers are rows of *count* fields."""
        items = array("q", self.finish())
        return [items[column::count] for column in range(count)]


@cython.final
@cython.cclass
class _Cursor:
    """A position in a buffer of batches whose offsets must ascend within [floor, ceiling), and the header there."""

    buffer: memoryview
    data: cython.const_uchar[::1]
    first: cython.Py_ssize_t
    at: cython.Py_ssize_t
    floor: cython.longlong
    ceiling: cython.longlong
    checked_to: cython.Py_ssize_t
    """The CRCs of the batches before this position match."""
    may_chain: cython.bint
    released_at: cython.Py_ssize_t

    base_offset: cython.longlong
    size_bytes: cython.Py_ssize_t
    leader_epoch: cython.longlong
    crc: cython.longlong
    attributes: cython.int
    last_offset_delta: cython.longlong
    base_timestamp_ms: cython.longlong
    max_timestamp_ms: cython.longlong
    producer_id: cython.longlong
    producer_epoch: cython.longlong
    base_sequence: cython.longlong
    count: cython.longlong
    next_offset: cython.longlong

    def __init__(self, buffer: Buffer, floor: int, ceiling: int, at: int = 0) -> None:
        self.data = self.buffer = memoryview(buffer)
        if not 0 <= at <= len(self.data):
            raise ValueError("the position is outside the buffer")
        self.first = self.at = self.checked_to = self.released_at = at
        self.floor, self.ceiling = _clamp(floor), _clamp(ceiling)
        self.may_chain = cython.compiled  # otherwise, patching a copy takes longer than the calls that it saves

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def read(self) -> cython.bint:
        """Parse the next header. Return whether it starts a complete v2 batch with valid offsets and CRC."""
        at: cython.Py_ssize_t = self.at
        if len(self.data) - at < _HEADER_BYTES or self.data[at + 16] != 2:
            return False
        self._parse_header()
        if not _HEADER_BYTES <= self.size_bytes <= len(self.data) - at or self.base_offset < self.floor:
            return False
        if not 0 <= self.last_offset_delta < self.ceiling - self.base_offset:
            return False
        self.next_offset = self.base_offset + self.last_offset_delta + 1
        return at < self.checked_to or self._check_crc()

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def _parse_header(self) -> cython.int:
        if not cython.compiled:  # shifting bytes would take ten times as long
            fields = batch_header.HEADER.unpack_from(self.buffer, self.at)
            self.base_offset, self.size_bytes, self.leader_epoch = fields[0], fields[1] + _LENGTH_END, fields[2]
            self.crc, self.attributes, self.last_offset_delta, self.base_timestamp_ms = fields[4:8]
            self.max_timestamp_ms, self.producer_id, self.producer_epoch, self.base_sequence, self.count = fields[8:]
            return 0
        # `read` has checked the bounds. A check for each byte would double the time for a small batch.
        header: cython.p_const_uchar = cython.address(self.data[self.at])
        self.base_offset = _read_int64(header, 0)
        self.size_bytes = _read_int32(header, 8) + _LENGTH_END
        self.leader_epoch = _read_int32(header, 12)
        self.crc = _read_uint32(header, 17)
        self.attributes = _read_int32(header, 21) >> 16
        self.last_offset_delta = _read_int32(header, 23)
        self.base_timestamp_ms = _read_int64(header, 27)
        self.max_timestamp_ms = _read_int64(header, 35)
        self.producer_id = _read_int64(header, 43)
        self.producer_epoch = _read_int32(header, 51) >> 16
        self.base_sequence = _read_int32(header, 53)
        self.count = _read_int32(header, 57)
        return 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def skip(self) -> cython.int:
        """Move past the batch that `read` has accepted."""
        self.at += self.size_bytes
        self.floor = self.next_offset
        return 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def lacks_max_timestamp(self) -> cython.bint:
        """Like the property of BatchHeader, for a batch with records."""
        is_impossible: cython.bint = self.max_timestamp_ms < self.base_timestamp_ms and not self.has(_DELETE_HORIZON)
        return (self.max_timestamp_ms < 0 or is_impossible) and not self.has(_LOG_APPEND_TIME)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def hides_smallest_timestamp(self) -> cython.bint:
        is_single: cython.bint = self.count == 1 and self.base_timestamp_ms == self.max_timestamp_ms
        return self.count != 0 and not is_single and not self.has(_LOG_APPEND_TIME)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def has(self, flags: cython.int) -> cython.bint:
        return self.attributes & flags != 0

    @cython.cfunc
    @cython.exceptval(-1)
    def is_confirmed(self) -> cython.bint:
        """Whether the batch follows its predecessor, or the next batch confirms the jump. No CRC covers the offset."""
        after: cython.Py_ssize_t = self.at + self.size_bytes
        if self.base_offset == self.floor:
            return True
        return len(self.data) - after >= 8 and self.integer_at(after, 8) >= self.next_offset

    @cython.cfunc
    @cython.exceptval(-1)
    def _check_crc(self) -> cython.bint:
        # A chain grows with the run, so that little is checked in vain if the caller stops early.
        chain_bytes: cython.Py_ssize_t = min(2 * (self.at - self.first), _MAX_CHAIN_BYTES, len(self.data) - self.at)
        releases_gil: cython.bint = self.at + self.size_bytes - self.released_at >= _GIL_BYTES
        if releases_gil:
            self.released_at = self.at + self.size_bytes
        if self.may_chain and self.size_bytes <= _CHAINED_BATCH_BYTES and chain_bytes >= 4 * self.size_bytes:
            if self._check_chain(chain_bytes, releases_gil):
                return True
            self.may_chain = False  # one of them is corrupt
        crc: cython.longlong = crc32c(self.buffer[self.at + _CRC_START : self.at + self.size_bytes], 0, releases_gil)
        return crc == self.crc

    @cython.cfunc
    @cython.exceptval(-1)
    def _check_chain(self, chain_bytes: cython.Py_ssize_t, releases_gil: cython.bint) -> cython.bint:
        """Check the CRCs of the batches within the next *chain_bytes* with one call.

        After a valid batch, the CRC register holds the complement of its CRC. Feeding it these same four bytes clears
        the register, and zeros keep it clear. Inverting the next batch's first four bytes then equals starting a new
        CRC. So a copy with these changes has the CRC of its last batch, whereas a corrupt batch leaves a remainder.
        """
        chain: bytearray = bytearray(self.buffer[self.at : self.at + chain_bytes])
        at: cython.Py_ssize_t = 0
        register: cython.longlong = 0
        while chain_bytes - at >= _HEADER_BYTES:
            header: cython.p_uchar = cython.cast(cython.p_uchar, chain) + at
            size_bytes: cython.Py_ssize_t = _read_int32(header, 8) + _LENGTH_END
            if header[16] != 2 or not _HEADER_BYTES <= size_bytes <= chain_bytes - at:
                break
            for place in range(4):
                header[place] = register >> 8 * place & 0xFF
                header[21 + place] ^= 0xFF
            register = ~_read_uint32(header, 17)
            for place in range(4, 21):
                header[place] = 0
            at += size_bytes
        crc: cython.longlong = crc32c(memoryview(chain)[:at], 0xFFFFFFFF, releases_gil)
        if crc == ~register:
            self.checked_to = self.at + at
        return crc == ~register

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1, check=True)
    def integer_at(self, at: cython.Py_ssize_t, size_bytes: cython.int) -> cython.longlong:
        value: cython.longlong = (self.data[at] ^ 0x80) - 0x80
        for place in range(1, size_bytes):
            value = value * 256 + self.data[at + place]
        return value


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _read_uint32(data: cython.p_const_uchar, at: cython.int) -> cython.longlong:
    high: cython.uint = data[at]
    return high << 24 | data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3]


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _read_int32(data: cython.p_const_uchar, at: cython.int) -> cython.longlong:
    value: cython.longlong = _read_uint32(data, at)
    return value - (value >> 31 << 32)


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _read_int64(data: cython.p_const_uchar, at: cython.int) -> cython.longlong:
    return _read_int32(data, at) * 65536 * 65536 + _read_uint32(data, at + 4)


@cython.cfunc
@cython.exceptval(-1, check=True)
def _clamp(offset: int) -> cython.longlong:
    return 0 if offset < 0 else offset if offset < 0x7FFF_FFFF_FFFF_FFFF else _MAX


def find_last_whole_batch(buffer: memoryview) -> tuple[int, int]:
    """Return the start and end positions of the last batch before a cut or an invalid length, or (0, 0).

    It reads only the lengths, in any message format.
    """
    cursor: _Cursor = _Cursor(buffer, 0, 0)
    start: cython.Py_ssize_t = 0
    stop: cython.Py_ssize_t = 0
    while len(cursor.data) - stop >= _MIN_BATCH_BYTES:
        size_bytes: cython.Py_ssize_t = cursor.integer_at(stop + 8, 4) + _LENGTH_END
        if not _MIN_BATCH_BYTES <= size_bytes <= len(cursor.data) - stop:
            break
        start, stop = stop, stop + size_bytes
    return start, stop


def walk_headers(buffer: memoryview, floor: int, ceiling: int) -> Iterator[BatchHeader]:
    """Yield the headers of the leading batches of *buffer* whose offsets ascend within [floor, ceiling)."""
    batch: _Cursor = _Cursor(buffer, floor, ceiling)
    while batch.read():
        yield BatchHeader(
            batch.base_offset,
            batch.size_bytes,
            batch.leader_epoch,
            2,
            batch.crc,
            batch.attributes,
            batch.last_offset_delta,
            batch.base_timestamp_ms,
            batch.max_timestamp_ms,
            batch.producer_id,
            batch.producer_epoch,
            batch.base_sequence,
            batch.count,
        )
        batch.skip()


def walk_bounds(buffer: memoryview, position: cython.longlong, floor: int, ceiling: int) -> list[array[int]]:
    """Return the base offsets, next offsets and end positions of those batches. *buffer* starts at *position*."""
    batch: _Cursor = _Cursor(buffer, floor, ceiling)
    rows: _Int64s = _Int64s()
    while batch.read():
        batch.skip()
        rows.append(batch.base_offset)
        rows.append(batch.next_offset)
        rows.append(position + batch.at)
    return rows.split(3)


# -- uploads --


class BatchSummary(NamedTuple):
    size_bytes: int
    next_offset: int
    batches: int
    records: int
    attributes: int
    """The bits that are set in any batch."""
    largest_ms: int
    largest_at: int
    """The position in the run of the first batch with `largest_ms`."""
    smallest_ms: int
    """-1 if no record was scanned."""
    work: int
    """The cost of the timestamp scan."""


def summarize_batches(
    buffer: memoryview, floor: int, ceiling: int, epoch: cython.longlong, max_work: int | None
) -> BatchSummary | None:
    """Summarize a run of data batches up to leader epoch *epoch*, or return None if it is empty.

    With *max_work*, the run also ends before a batch whose smallest timestamp is missing or too costly to find.
    """
    batch: _Cursor = _Cursor(buffer, floor, ceiling)
    scan: _TimestampScan = _TimestampScan(max_work or 0)
    batches: cython.longlong = 0
    records: cython.longlong = 0
    attributes: cython.int = 0
    largest_ms: cython.longlong = 0
    largest_at: cython.Py_ssize_t = 0
    while batch.read() and not batch.has(_CONTROL) and batch.leader_epoch <= epoch:
        if max_work is not None and batch.count and not scan.add(batch):
            break
        if batch.max_timestamp_ms > largest_ms or not batches:
            largest_ms, largest_at = batch.max_timestamp_ms, batch.at
        batches += 1
        records += batch.count
        attributes |= batch.attributes
        batch.skip()
    if not batches:
        return None
    return BatchSummary(
        batch.at, batch.floor, batches, records, attributes, largest_ms, largest_at, scan.smallest_ms, scan.work
    )


@cython.final
@cython.cclass
class _TimestampScan:
    """The usual cases of `SmallestTimestampScan.add_batch`."""

    max_work: cython.longlong
    work: cython.longlong
    smallest_ms: cython.longlong
    spans: cython.const_longlong[::1]
    """The payloads that are read ahead, for `decompress_group`. The current batch has number `row`."""
    counts: cython.const_longlong[::1]
    row: cython.Py_ssize_t
    bounds: cython.const_longlong[::1]
    """This and the next describe the last group of payloads, which begins with number `first_row`."""
    deltas: cython.const_longlong[::1]
    first_row: cython.Py_ssize_t

    def __init__(self, max_work: int) -> None:
        self.max_work, self.work, self.smallest_ms = max_work, 0, -1
        self.counts = self.deltas = _NO_NUMBERS
        self.row = self.first_row = 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def add(self, batch: _Cursor) -> cython.bint:
        """Include a data batch with records. Return False unless all have a timestamp, within the limit of work."""
        smallest_ms: cython.longlong = batch.max_timestamp_ms
        if smallest_ms < 0 or batch.lacks_max_timestamp():
            return False
        if batch.hides_smallest_timestamp():
            smallest_ms = self._read_records(batch)
        if smallest_ms >= 0 and not 0 <= self.smallest_ms <= smallest_ms:
            self.smallest_ms = smallest_ms
        return smallest_ms >= 0

    @cython.cfunc
    @cython.exceptval(-1, check=True)
    def _read_records(self, batch: _Cursor) -> cython.longlong:
        """Return the smallest timestamp, or a negative number."""
        work: cython.longlong = _RECORD_WORK * batch.count
        if not 0 < work <= self.max_work - self.work:
            return -2
        if self.row - self.first_row == len(self.deltas) and not self._scan_group(batch):
            return -2
        number: cython.Py_ssize_t = self.row - self.first_row
        self.row += 1
        if batch.has(_CODEC_MASK):
            work += _COMPRESSED_BATCH_WORK + self.bounds[2 * number + 1] - self.bounds[2 * number]
        delta: cython.longlong = self.deltas[number]
        base_ms: cython.longlong = batch.base_timestamp_ms
        is_in_range: cython.bint = -base_ms <= delta <= _MAX - base_ms if base_ms >= 0 else delta > ~base_ms
        if work > self.max_work - self.work or not is_in_range:
            return -2
        self.work += work
        return base_ms + delta

    @cython.cfunc
    @cython.exceptval(-1)
    def _scan_group(self, batch: _Cursor) -> cython.bint:
        """Scan *batch* and some that follow, because a call for each would cost more than a small one."""
        if self.row == len(self.counts):
            self._read_ahead(batch)
        plain: Any = batch.buffer
        if batch.has(_CODEC_MASK):
            plain, self.bounds = decompress_group(plain, self.spans, self.row)
        else:
            bounds: _Int64s = _Int64s()
            at: cython.Py_ssize_t = 3 * self.row
            while at < len(self.spans) and not self.spans[at]:
                bounds.append(self.spans[at + 1])
                bounds.append(self.spans[at + 2])
                at += 3
            self.bounds = memoryview(bounds.finish()).cast("q")
        self.deltas, self.first_row = RecordCursor(plain).scan_batches(self.bounds, self.counts[self.row :]), self.row
        return len(self.deltas) > 0

    @cython.cfunc
    @cython.exceptval(-1)
    def _read_ahead(self, batch: _Cursor) -> cython.int:
        """List some payloads that the scan needs, starting with that of *batch*."""
        ahead: _Cursor = _Cursor(batch.buffer, batch.floor, batch.ceiling, batch.at)
        ahead.checked_to = len(ahead.data)  # the scan checks each CRC before it uses the result
        spans: _Int64s = _Int64s()
        counts: _Int64s = _Int64s()
        while counts.size < 512 and ahead.read() and not ahead.has(_CONTROL):
            if ahead.hides_smallest_timestamp():
                spans.append(ahead.attributes & _CODEC_MASK)
                spans.append(ahead.at + _HEADER_BYTES)
                spans.append(ahead.at + ahead.size_bytes)
                counts.append(ahead.count)
            ahead.skip()
        self.spans, self.counts = memoryview(spans.finish()).cast("q"), memoryview(counts.finish()).cast("q")
        self.row = 0
        return 0


# -- verification --


class RegularRun(NamedTuple):
    size_bytes: int
    next_offset: int
    largest_ms: int
    columns: list[array[int]]
    """Each batch's position, base offset, and the largest timestamp before it."""
    producers: set[int]
    """Those with transactional batches."""


def skip_regular_batches(
    buffer: memoryview,
    position: cython.longlong,
    offset: int,
    ceiling: int,
    epoch: int | None,
    largest_ms: cython.longlong,
) -> RegularRun:
    """Pass the data batches that continue *offset*, have a record at each offset, and have the *epoch* if it is set."""
    batch: _Cursor = _Cursor(buffer, offset, ceiling)
    rows: _Int64s = _Int64s()
    producers: set[int] = set()
    expected_epoch: cython.longlong = epoch or 0
    while batch.read() and batch.base_offset == batch.floor and batch.count > batch.last_offset_delta:
        has_epoch: cython.bint = epoch is None or batch.leader_epoch == expected_epoch or batch.leader_epoch == -1
        if batch.has(_CONTROL) or not has_epoch:
            break
        rows.append(position + batch.at)
        rows.append(batch.base_offset)
        rows.append(largest_ms)
        if batch.has(_TRANSACTIONAL):
            producers.add(batch.producer_id)
        largest_ms = max(largest_ms, batch.max_timestamp_ms)
        batch.skip()
    return RegularRun(batch.at, batch.floor, largest_ms, rows.split(3), producers)


def find_wrong_entry(
    table: tuple[array[int], array[int]], index: tuple[array[int], array[int]], origin: int, is_exact: cython.bint
) -> int | None:
    """Return the number of the first entry of an *index* that contradicts a *table* of batches, or None.

    Both are int64 columns of ascending keys and of values. The last row whose key is at most an entry's must have a
    value of at most *origin* plus the entry's. If *is_exact*, that row must exist and have the same key.
    """
    keys: cython.const_longlong[::1] = table[0]
    values: cython.const_longlong[::1] = table[1]
    entry_keys: cython.const_longlong[::1] = index[0]
    limits: cython.const_longlong[::1] = index[1]
    base: cython.longlong = origin
    row: cython.Py_ssize_t = -1
    for entry in range(len(entry_keys)):
        while row + 1 < len(keys) and keys[row + 1] <= entry_keys[entry]:
            row += 1
        if is_exact and (row < 0 or keys[row] != entry_keys[entry]):
            return entry
        if row >= 0 and values[row] - base > limits[entry]:
            return entry
    return None


# -- reads --


class ReadRules(NamedTuple):
    """Which batches need no decision by the reader. All numbers fit into 64 bits."""

    stop: int
    gaps_below: int
    """Compaction explains the missing offsets below this one."""
    since_ms: int
    horizon_ms: int
    plausible_ms: int
    """A batch whose max timestamp is between the horizon and this ends the read."""
    decided_below: int
    """The outcome of each transactional batch below this offset is known."""
    aborts: Sequence[int]
    """An int64 array with the producer id, marker offset and first offset of each aborted transaction, sorted."""


def find_batches(
    data: bytes, at: int, max_bytes: cython.Py_ssize_t, floor: int, rules: ReadRules
) -> tuple[bytes, int, int]:
    """Pass about *max_bytes* of routine batches from position *at* on.

    Return an ENTRY for each that may have selected records, the size of all, and the next offset.
    """
    batch: _Cursor = _Cursor(data, floor, rules.stop, at)
    gaps_below: cython.longlong = rules.gaps_below
    since_ms: cython.longlong = rules.since_ms
    horizon_ms: cython.longlong = rules.horizon_ms
    plausible_ms: cython.longlong = rules.plausible_ms
    decided_below: cython.longlong = rules.decided_below
    aborts: cython.const_longlong[::1] = rules.aborts
    entries: _Int64s = _Int64s()
    while batch.at - batch.first < max_bytes and batch.read():
        if batch.base_offset > batch.floor and (batch.base_offset > gaps_below or not batch.is_confirmed()):
            break
        if batch.count <= batch.last_offset_delta and batch.base_offset >= gaps_below:
            break
        if not batch.has(_CONTROL):
            may_match: cython.bint = batch.count != 0 and (
                batch.max_timestamp_ms >= since_ms or batch.lacks_max_timestamp()
            )
            is_undecided: cython.bint = batch.has(_TRANSACTIONAL) and batch.base_offset >= decided_below
            if horizon_ms <= batch.max_timestamp_ms <= plausible_ms or (may_match and is_undecided):
                break
            if may_match and not (batch.has(_TRANSACTIONAL) and _is_aborted(batch, aborts)):
                _add_entry(entries, batch)
        batch.skip()
    return entries.finish(), batch.at - batch.first, batch.floor


@cython.cfunc
@cython.exceptval(-1)
def _is_aborted(batch: _Cursor, aborts: cython.const_longlong[::1]) -> cython.bint:
    """Bisect for the producer's first abort marker that is not before the batch."""
    low: cython.Py_ssize_t = 0
    high: cython.Py_ssize_t = len(aborts) // 3
    is_aborted: cython.bint = False
    while low < high:
        middle: cython.Py_ssize_t = (low + high) // 2
        is_same: cython.bint = aborts[3 * middle] == batch.producer_id
        if aborts[3 * middle + 1] < batch.base_offset if is_same else aborts[3 * middle] < batch.producer_id:
            low = middle + 1
        else:
            high, is_aborted = middle, is_same and aborts[3 * middle + 2] <= batch.base_offset
    return is_aborted


@cython.cfunc
@cython.inline
@cython.exceptval(-1)
def _add_entry(entries: _Int64s, batch: _Cursor) -> cython.int:
    entries.append(batch.base_offset)
    entries.append(batch.size_bytes)
    entries.append(batch.leader_epoch)
    entries.append(2)
    entries.append(batch.crc)
    entries.append(batch.attributes)
    entries.append(batch.last_offset_delta)
    entries.append(batch.base_timestamp_ms)
    entries.append(batch.max_timestamp_ms)
    entries.append(batch.producer_id)
    entries.append(batch.producer_epoch)
    entries.append(batch.base_sequence)
    entries.append(batch.count)
    entries.append(batch.next_offset)
    return entries.append(batch.at)


# -- a mirror's appends, and segments from the WAL --


class IndexState(NamedTuple):
    """The state of an `IndexBuilder`."""

    base: int
    since_bytes: int
    max_timestamp_ms: int
    max_offset: int
    indexed_ms: int
    """The timestamp of the last entry of the time index."""


class IndexedRun(NamedTuple):
    """Checked batches, with the state of the `IndexBuilder` after them and its new entries."""

    size_bytes: int
    next_offset: int
    records: int
    first_timestamp_ms: int
    largest_at: int
    """The position in the segment of the batch with a new largest timestamp, or -1."""
    state: IndexState
    offset_entries: list[array[int]]
    """The relative offsets, and the positions."""
    time_entries: list[array[int]]
    """The timestamps, and the offsets."""
    producer_batches: Sequence[int]
    """The positions in the run of the batches that determine the producers' state."""


@cython.final
@cython.cclass
class _Indexer:
    """`IndexBuilder.note` for a run that starts at *position* of its segment."""

    base: cython.longlong
    position: cython.longlong
    interval_bytes: cython.longlong
    since_bytes: cython.longlong
    max_timestamp_ms: cython.longlong
    max_offset: cython.longlong
    indexed_ms: cython.longlong
    records: cython.longlong
    first_timestamp_ms: cython.longlong
    largest_at: cython.longlong
    offset_entries: list[array[int]]
    time_entries: list[array[int]]

    def __init__(self, state: IndexState, position: int, interval_bytes: int) -> None:
        self.base, self.since_bytes, self.max_timestamp_ms, self.max_offset, self.indexed_ms = state
        self.position, self.interval_bytes = position, interval_bytes
        self.records, self.first_timestamp_ms, self.largest_at = 0, -1, -1
        self.offset_entries, self.time_entries = [array("I"), array("I")], [array("q"), array("q")]

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def add(self, batch: _Cursor) -> cython.int:
        if not batch.at:
            self.first_timestamp_ms = batch.max_timestamp_ms
        if batch.max_timestamp_ms > self.max_timestamp_ms:
            self.max_timestamp_ms, self.max_offset = batch.max_timestamp_ms, batch.next_offset - 1
            self.largest_at = self.position + batch.at
        if self.since_bytes > self.interval_bytes:
            self.offset_entries[0].append(batch.next_offset - 1 - self.base)
            self.offset_entries[1].append(self.position + batch.at)
            if self.max_timestamp_ms > self.indexed_ms:
                self.indexed_ms = self.max_timestamp_ms
                self.time_entries[0].append(self.max_timestamp_ms)
                self.time_entries[1].append(self.max_offset)
            self.since_bytes = 0
        self.since_bytes += batch.size_bytes
        self.records += batch.count
        return 0

    def finish(self, batch: _Cursor, producer_batches: Sequence[int]) -> IndexedRun:
        state = IndexState(self.base, self.since_bytes, self.max_timestamp_ms, self.max_offset, self.indexed_ms)
        totals = batch.at, batch.floor, self.records, self.first_timestamp_ms, self.largest_at
        return IndexedRun(*totals, state, self.offset_entries, self.time_entries, producer_batches)


def prepare_plain_run(
    batches: memoryview, state: IndexState, *, offset: int, position: int, epoch: cython.int, interval_bytes: int
) -> IndexedRun | None:
    """The fast path of a mirror's append: set the leader epoch of *batches*, and index them for *position*.

    A batch is *plain* if it directly follows the previous one, has a record at each of its offsets and a max timestamp,
    and belongs to no transaction. Return None unless all are valid and plain, and begin at *offset*. Some may then have
    the new epoch. The run's `producer_batches` are the last one of each producer.
    """
    if batches.readonly or not batches:
        return None
    batch: _Cursor = _Cursor(batches, offset, state.base + _MAX_RELATIVE + 1)
    indexer: _Indexer = _Indexer(state, position, interval_bytes)
    target: cython.uchar[::1] = batches
    last_batches: dict[int, int] = {}
    producer_id: cython.longlong = -1
    producer_at: cython.Py_ssize_t = 0
    while batch.read() and batch.base_offset == batch.floor and batch.count == batch.last_offset_delta + 1:
        if batch.has(_TRANSACTIONAL | _CONTROL) or batch.lacks_max_timestamp():
            break
        number: cython.int
        for number in range(4):
            target[batch.at + 15 - number] = epoch >> 8 * number & 0xFF
        indexer.add(batch)
        if batch.producer_id >= 0:
            if batch.producer_id != producer_id and producer_id >= 0:
                last_batches[producer_id] = producer_at
            producer_id, producer_at = batch.producer_id, batch.at
        batch.skip()
    if producer_id >= 0:
        last_batches[producer_id] = producer_at
    return indexer.finish(batch, list(last_batches.values())) if batch.at == len(batch.data) else None


def index_run(
    buffer: memoryview,
    state: IndexState,
    *,
    floor: int,
    ceiling: int,
    position: int,
    epoch: cython.longlong,
    interval_bytes: int,
) -> IndexedRun:
    """Check and index the leading batches up to leader epoch *epoch*.

    The run's `producer_batches` omit the middle batches of a producer's transactions, and the commits between its first
    and last ones during which no transaction was aborted.
    """
    batch: _Cursor = _Cursor(buffer, floor, min(ceiling, state.base + _MAX_RELATIVE + 1))
    indexer: _Indexer = _Indexer(state, position, interval_bytes)
    changes: _StateChanges = _StateChanges()
    is_indexable: cython.bint = position + len(buffer) <= _MAX_RELATIVE
    while is_indexable and batch.read() and batch.leader_epoch <= epoch and batch.is_confirmed():
        indexer.add(batch)
        if batch.producer_id >= 0:
            changes.add(batch)
        batch.skip()
    return indexer.finish(batch, changes.list_positions())


@cython.final
@cython.cclass
class _ProducerRows:
    """The recent batches of one producer, as rows of `_StateChanges`. Row 0 stands for none."""

    is_transactional: cython.bint
    has_marker: cython.bint
    """Whether its last marker was a commit."""
    first: cython.Py_ssize_t
    """This and the next are its first and its last further data batch since its last marker."""
    last: cython.Py_ssize_t
    committed: tuple[int, ...]
    """Those of its previous transaction and the marker, unless an abort depends on them."""

    def __init__(self, is_transactional: cython.bint) -> None:
        self.is_transactional, self.has_marker, self.first, self.last, self.committed = (
            is_transactional,
            False,
            0,
            0,
            (),
        )


@cython.final
@cython.cclass
class _StateChanges:
    """The positions of the batches with a producer id. A row becomes -1 once later ones make it redundant."""

    positions: _Int64s
    producers: dict[int, _ProducerRows]
    last_abort: cython.Py_ssize_t

    def __init__(self) -> None:
        self.positions, self.producers, self.last_abort = _Int64s(), {}, 0
        self.positions.append(-1)

    @cython.cfunc
    @cython.exceptval(-1)
    def add(self, batch: _Cursor) -> cython.int:
        row: cython.Py_ssize_t = self.positions.size
        self.positions.append(batch.at)
        known: _ProducerRows | None = self.producers.get(batch.producer_id)
        if known is None or known.is_transactional != batch.has(_TRANSACTIONAL):
            known = self.producers[batch.producer_id] = _ProducerRows(batch.has(_TRANSACTIONAL))
        if not batch.has(_CONTROL):
            self.positions.view[known.last] = -1
            if known.first:
                known.last = row
            else:
                known.first = row
            return 0
        is_commit: cython.bint = _is_plain_commit(batch)
        if not is_commit:
            self.last_abort = row
        if known.has_marker and known.first > self.last_abort:
            for earlier in known.committed:
                self.positions.view[earlier] = -1
            known.committed = known.first, known.last, row
        else:
            known.committed = ()
        known.has_marker, known.first, known.last = is_commit, 0, 0
        return 0

    def list_positions(self) -> list[int]:
        return [self.positions.view[row] for row in range(self.positions.size) if self.positions.view[row] >= 0]


@cython.cfunc
@cython.exceptval(-1)
def _is_plain_commit(batch: _Cursor) -> cython.bint:
    if batch.size_bytes != _MARKER_BYTES or batch.count != 1 or batch.attributes != _TRANSACTIONAL | _CONTROL:
        return False
    record: bytes = _COMMIT_RECORD
    for at in range(len(record)):
        if batch.data[batch.at + _HEADER_BYTES + at] != record[at]:
            return False
    return batch.data[batch.at + _MARKER_BYTES - 1] == 0  # it has no headers

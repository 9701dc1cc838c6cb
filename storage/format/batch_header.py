"""Parses record batch headers and checks batch CRCs (FORMAT.md, "Record batch" and "Message formats v0 and v1").

The CRC does not cover the base offset and leader epoch, so the broker assigns both without recomputing it. A v0 or v1
message is presented as a batch without leader epoch or producer.
"""

import struct
import zlib
from collections.abc import Buffer
from dataclasses import dataclass

from crc32c import crc32c

from tierd.base.errors import CorruptFile
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.indexes import MAX_RELATIVE

HEADER = struct.Struct(">qiibIhiqqqhii")
HEADER_BYTES = 61
assert HEADER.size == HEADER_BYTES
_CRC = struct.Struct(">I")
_LENGTH = struct.Struct(">i")
_FRAME = struct.Struct(">qi4xb")  # offset, length, magic: at the same positions in every format
_LEGACY_HEADER = struct.Struct(">qiIbBq")  # offset, length, CRC, magic, attributes, timestamp (v1 only)
MIN_BATCH_BYTES = 26
"""The size of a v0 message without key and value. A complete batch may be shorter than HEADER_BYTES."""
MAX_DECODED_BATCH_BYTES = 128 * 1024 * 1024
"""A scan does not load a larger batch to decode it. Kafka's default request limit is 100 MiB."""

LENGTH_END = 12
"""The length field counts the bytes after byte 12."""
MAGIC = 2
MAGIC_AT = 16
CRC_AT = 17
CRC_START = 21
"""The CRC-32C covers the batch from here (the attributes) to its end."""
ATTRIBUTES_AT = 21
LEADER_EPOCH_AT = 12
MAX_TIMESTAMP_AT = 35
NO_TIMESTAMP = -1
LEGACY_CRC_START = MAGIC_AT
"""The CRC-32 of a v0 or v1 message precedes this position and covers the rest of the message."""
LEGACY_KEY_AT = {0: 18, 1: 26}
"""Position of the key length, by magic."""

# The bits of `attributes` are persisted: do not change.
CODEC_MASK = 0x07
LOG_APPEND_TIME = 0x08
TRANSACTIONAL = 0x10
CONTROL = 0x20
DELETE_HORIZON = 0x40


@dataclass(slots=True)
class BatchHeader:
    """A batch header as stored, with -1 for absent values. Treat it as immutable; it is not frozen because one is built
    for every incoming batch, and a frozen dataclass is slower to build."""

    base_offset: int
    size_bytes: int
    """The total size, including the base offset and length fields."""
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp_ms: int
    """The timestamp of the first record, or the delete horizon if `delete_horizon` is set."""
    max_timestamp_ms: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    count: int

    @property
    def last_offset(self) -> int:
        return self.base_offset + self.last_offset_delta

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.last_offset_delta + 1

    @property
    def codec(self) -> int:
        """0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd; 5 to 7 are unassigned."""
        return self.attributes & CODEC_MASK

    @property
    def log_append_time(self) -> bool:
        """Whether all records have the broker-assigned timestamp `max_timestamp_ms`."""
        return bool(self.attributes & LOG_APPEND_TIME)

    @property
    def transactional(self) -> bool:
        return bool(self.attributes & TRANSACTIONAL)

    @property
    def control(self) -> bool:
        return bool(self.attributes & CONTROL)

    @property
    def delete_horizon(self) -> bool:
        """Whether compaction has set the base timestamp to the time when tombstones and markers may be removed."""
        return bool(self.attributes & DELETE_HORIZON)

    @property
    def has_producer(self) -> bool:
        return self.producer_id >= 0

    @property
    def is_legacy(self) -> bool:
        """Whether this is a message in format v0 or v1."""
        return self.magic < MAGIC

    @property
    def is_wrapper(self) -> bool:
        """Whether this is a compressed v0 or v1 message, which contains further messages."""
        return self.magic < MAGIC and bool(self.attributes & CODEC_MASK)

    @property
    def lacks_max_timestamp(self) -> bool:
        """Whether `max_timestamp_ms` is missing (Sarama up to 1.45.0 sends -1) or impossible."""
        max_ms = self.max_timestamp_ms
        if max_ms >= self.base_timestamp_ms and max_ms >= 0:
            return False
        if self.magic < MAGIC or self.attributes & LOG_APPEND_TIME or not self.count:
            return False
        return max_ms < 0 or not self.attributes & DELETE_HORIZON


def parse_header(buf: Buffer, position: int = 0, where: str = "") -> BatchHeader:
    """Parse the header at *position*. *buf* need not contain the whole batch.

    Pass HEADER_BYTES bytes, or fewer at the end of a log. Nothing is decompressed, so a v0 or v1 wrapper appears as one
    record at its last offset; `read_header`, `SegmentScan` and `iter_batches` give its first offset and count. Raises
    CorruptFile if the header is truncated, the magic is unknown, or the size is too small for a batch.
    """
    try:
        base, length, epoch, magic, crc, attributes, delta, first_ms, max_ms, pid, pepoch, sequence, count = (
            HEADER.unpack_from(buf, position)
        )
    except struct.error:
        return _parse_legacy_header(buf, position, where)
    if magic != MAGIC:
        return _parse_legacy_header(buf, position, where)
    size_bytes = length + LENGTH_END
    if size_bytes < HEADER_BYTES:
        raise CorruptFile(where, position, f"batch size {size_bytes} is below the header size {HEADER_BYTES}")
    return BatchHeader(
        base, size_bytes, epoch, magic, crc, attributes, delta, first_ms, max_ms, pid, pepoch, sequence, count
    )  # fmt: skip


def _parse_legacy_header(buf: Buffer, position: int, where: str) -> BatchHeader:
    """Parse bytes that are not a complete v2 header. Key and value lengths within the first HEADER_BYTES are checked,
    to distinguish a v0 message from a torn v2 header that is followed by zeros."""
    available = min(memoryview(buf).nbytes - position, HEADER_BYTES)
    if available < MIN_BATCH_BYTES or memoryview(buf)[position + MAGIC_AT] == MAGIC:
        raise CorruptFile(where, position, f"truncated batch header: expected {HEADER_BYTES} bytes")
    offset, length, crc, magic, attributes, timestamp_ms = _LEGACY_HEADER.unpack_from(buf, position)
    if magic not in LEGACY_KEY_AT:
        raise CorruptFile(where, position, f"unknown batch magic {magic}: expected 0 to {MAGIC}")
    size_bytes, at = length + LENGTH_END, LEGACY_KEY_AT[magic]
    valid = size_bytes >= at + 2 * _LENGTH.size
    if valid and at + _LENGTH.size <= available:
        at += _LENGTH.size + max(_LENGTH.unpack_from(buf, position + at)[0], 0)
        valid = at + _LENGTH.size <= size_bytes
        if valid and at + _LENGTH.size <= available:
            valid = at + _LENGTH.size + max(_LENGTH.unpack_from(buf, position + at)[0], 0) == size_bytes
    if not valid:
        raise CorruptFile(where, position, f"invalid batch header (magic {magic}, {size_bytes} bytes)")
    attributes &= CODEC_MASK | LOG_APPEND_TIME if magic else CODEC_MASK
    time_ms = timestamp_ms if magic else NO_TIMESTAMP
    return BatchHeader(offset, size_bytes, -1, magic, crc, attributes, 0, time_ms, time_ms, -1, -1, -1, 1)


def refuse_unknown_format(head: Buffer, where: str, position: int, left_bytes: int, next_offset: int) -> None:
    """Raise UnknownFormat if *head*, the bytes at *position* of a log, starts a complete batch of a newer format.

    All formats share the offset, length and magic fields. If the length exceeds the *left_bytes* of the log or the
    offset cannot follow *next_offset*, the bytes are a torn write or corruption, and nothing is raised.
    """
    if memoryview(head).nbytes < _FRAME.size:
        return
    offset, length, magic = _FRAME.unpack_from(head)
    fits = _FRAME.size <= length + LENGTH_END <= left_bytes
    if magic > MAGIC and fits and 0 <= offset - next_offset <= MAX_RELATIVE:
        raise UnknownFormat(where, position, magic)


def encode_header(header: BatchHeader) -> bytes:
    """Encode *header* as 61 bytes without recomputing its CRC."""
    return HEADER.pack(
        header.base_offset,
        header.size_bytes - LENGTH_END,
        header.leader_epoch,
        header.magic,
        header.crc,
        header.attributes,
        header.last_offset_delta,
        header.base_timestamp_ms,
        header.max_timestamp_ms,
        header.producer_id,
        header.producer_epoch,
        header.base_sequence,
        header.count,
    )


def actual_crc(buf: Buffer, position: int, size_bytes: int) -> int:
    """Compute the CRC-32C of the v2 batch at *position* without copying it."""
    return crc32c(memoryview(buf)[position + CRC_START : position + size_bytes])


def check_crc(buf: Buffer, position: int, size_bytes: int) -> bool:
    """Return whether *buf* contains the complete batch at *position* and its CRC matches."""
    view = memoryview(buf)
    stop = position + size_bytes
    if size_bytes < MIN_BATCH_BYTES or stop > view.nbytes:
        return False
    is_legacy: bool = view[position + MAGIC_AT] < MAGIC
    stored: int = _CRC.unpack_from(view, position + (LENGTH_END if is_legacy else CRC_AT))[0]
    if is_legacy:
        return zlib.crc32(view[position + LEGACY_CRC_START : stop]) == stored
    return size_bytes >= HEADER_BYTES and crc32c(view[position + CRC_START : stop]) == stored

"""Test data as old brokers and clients wrote it. The writers share no code with the parsers under test."""

import gzip
import struct
import zlib

import cramjam
import lz4.frame
from crc32c import crc32c

NONE, GZIP, SNAPPY, LZ4 = range(4)
LOG_APPEND_TIME = 0x08
T0_MS = 1_700_000_000_000


def message(magic, offset, timestamp_ms=-1, key=None, value=None, attributes=0):
    """One log entry. Format v0 has no timestamp."""
    body = struct.pack(">bB", magic, attributes) + (struct.pack(">q", timestamp_ms) if magic else b"")
    for field in (key, value):
        body += struct.pack(">i", -1) if field is None else struct.pack(">i", len(field)) + field
    return struct.pack(">qiI", offset, len(body) + 4, zlib.crc32(body)) + body


def compress(magic, codec, plain):
    """Compress as Kafka's Java code does: xerial framing for snappy, and the wrong LZ4 header checksum in v0."""
    if codec == GZIP:
        return gzip.compress(plain, mtime=0)
    if codec == SNAPPY:
        blocks = [bytes(cramjam.snappy.compress_raw(plain[at : at + 32768])) for at in range(0, len(plain), 32768)]
        return b"\x82SNAPPY\x00" + struct.pack(">ii", 1, 1) + b"".join(struct.pack(">i", len(b)) + b for b in blocks)
    frame = lz4.frame.compress(plain, block_size=lz4.frame.BLOCKSIZE_MAX64KB, block_linked=False, store_size=False)
    assert frame[4:7] == b"\x60\x40\x82"
    return frame if magic else frame[:6] + b"\x1a" + frame[7:]


def message_set(magic, codec, records, append_time_ms=None):
    """*records* (offset, timestamp, key, value) as a broker stores them: one entry each, or one compressed wrapper."""
    flags = 0 if append_time_ms is None else LOG_APPEND_TIME
    if codec == NONE:
        return b"".join(message(magic, o, append_time_ms or t, k, v, flags) for o, t, k, v in records)
    base = records[0][0] if magic else 0
    value = compress(magic, codec, b"".join(message(magic, o - base, t, k, v) for o, t, k, v in records))
    timestamp_ms = append_time_ms or max(record[1] for record in records)
    return message(magic, records[-1][0], timestamp_ms, None, value, codec | flags)


def numbered(offsets, magic=1):
    """Records whose timestamp, key and value follow from the offset; in format v0 the timestamp is -1."""
    return [(n, T0_MS + 1000 * n if magic else -1, b"k%d" % n, b"v%d" % n) for n in offsets]


def with_max_timestamp(batch, timestamp_ms=-1):
    """A v2 *batch* with another max timestamp in its header. Sarama up to 1.45.0 sends -1."""
    covered = batch[21:35] + struct.pack(">q", timestamp_ms) + batch[43:]
    return batch[:17] + struct.pack(">I", crc32c(covered)) + covered


def write_partition(directory, segments, topic_id=None):
    """Write *segments* (base offset to bytes) as `.log` files, without indexes or leader epochs."""
    directory.mkdir(parents=True)
    for base, raw in segments.items():
        (directory / f"{base:020d}.log").write_bytes(raw)
    if topic_id is not None:
        (directory / "partition.metadata").write_text(f"version: 0\ntopic_id: {topic_id}")

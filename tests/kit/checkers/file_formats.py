"""A table of all file formats of a data directory, each with a function that parses and re-encodes a file."""

import dataclasses
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import HEADER_BYTES, LOG_APPEND_TIME, encode_header
from tierd.storage.format.compression import Codec, decompress
from tierd.storage.format.indexes import (
    encode_index,
    encode_time_index,
    encode_txn_index,
    parse_index,
    parse_time_index,
    parse_txn_index,
)
from tierd.storage.format.metadata_files import (
    encode_checkpoint,
    encode_clean_shutdown,
    encode_epochs,
    encode_meta_properties,
    encode_partition_metadata,
    parse_checkpoint,
    parse_clean_shutdown,
    parse_epochs,
    parse_meta_properties,
    parse_partition_metadata,
)
from tierd.storage.format.records import encode_records, iter_records
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot


@dataclass(frozen=True, slots=True)
class Format:
    name: str
    suffix: str
    """The suffix of its file names."""
    round_trip: Callable[[bytes, int], bytes]
    """Parses a file's bytes, given the segment's base offset, and encodes the result. Raises CorruptFile."""

    def __str__(self) -> str:
        return self.name


def _log(raw: bytes, base: int) -> bytes:
    """Compressed output is not reproducible, so a compressed payload is compared decompressed and then reused."""
    out = bytearray()
    for position, header in iter_batches(raw):
        batch = memoryview(raw)[position : position + header.size_bytes]
        # LogAppendTime hides the producer's timestamp deltas; clearing the flag exposes them.
        plain = dataclasses.replace(header, attributes=header.attributes & ~LOG_APPEND_TIME)
        records = encode_records(iter_records(batch, plain), header.base_offset, header.base_timestamp_ms)
        assert records == decompress(header.codec, batch[HEADER_BYTES:])
        out += encode_header(header) + (batch[HEADER_BYTES:] if header.codec != Codec.NONE else records)
    return bytes(out)


def _pad_like(used: bytes, raw: bytes) -> bytes:
    return used + bytes(len(raw) - len(used))


def _meta(raw: bytes, _: int) -> bytes:
    meta = parse_meta_properties(raw)
    lines = raw.decode("latin-1").splitlines()
    return encode_meta_properties(meta, lines[1][1:] if len(lines) > 1 else "")


FORMATS = (
    Format("log", ".log", _log),
    Format("offset index", ".index", lambda raw, base: _pad_like(encode_index(parse_index(raw, base), base), raw)),
    Format(
        "time index",
        ".timeindex",
        lambda raw, base: _pad_like(encode_time_index(parse_time_index(raw, base), base), raw),
    ),
    Format("producer snapshot", ".snapshot", lambda raw, _: encode_snapshot(parse_snapshot(raw))),
    Format("transaction index", ".txnindex", lambda raw, _: encode_txn_index(parse_txn_index(raw))),
    Format("leader epochs", file_names.LEADER_EPOCH_CHECKPOINT, lambda raw, _: encode_epochs(parse_epochs(raw))),
    Format("checkpoint", "-offset-checkpoint", lambda raw, _: encode_checkpoint(parse_checkpoint(raw))),
    Format(
        "partition metadata",
        file_names.PARTITION_METADATA,
        lambda raw, _: encode_partition_metadata(parse_partition_metadata(raw)),
    ),
    Format("meta.properties", file_names.META_PROPERTIES, _meta),
    Format(
        "clean shutdown",
        file_names.CLEAN_SHUTDOWN,
        lambda raw, _: encode_clean_shutdown(parse_clean_shutdown(raw) or 0),
    ),
)


def base_of(name: str) -> int:
    """Return the base offset in a segment file's name, or 0 for other files."""
    parsed = file_names.parse_segment_file(name)
    return parsed.offset if parsed else 0


def mutations(raw: bytes, count: int, seed: int = 0) -> Iterator[bytes]:
    """Yield *count* corrupted copies of *raw*, with bytes changed, removed, duplicated or inserted, or truncated."""
    rng = random.Random(seed)
    for _ in range(count):
        copy = bytearray(raw)
        for _ in range(rng.choice((1, 1, 1, 2, 4))):
            at = rng.randrange(len(copy) + 1)
            match rng.randrange(8):
                case 0:
                    del copy[at:]
                case 1:
                    del copy[at : at + rng.randrange(1, 16)]
                case 2:
                    copy[at:at] = copy[at : at + rng.randrange(1, 16)]
                case 3:
                    copy[at:at] = rng.randbytes(rng.randrange(1, 16))
                case _:
                    copy[at : at + 1] = bytes([rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))])
        yield bytes(copy)

"""Encodes and parses the files of the commit journal (FORMAT.md, "Commit journal")."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from crc32c import crc32c

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import PartitionId, Uuid

SALT_BYTES = 8
_MAGIC = b"tierdjnl"
_VERSION = 1
_FILE_HEADER = struct.Struct(f">8sI{SALT_BYTES}sI")
"""The magic, the version, the salt and the initial size of the file."""
_CRC = struct.Struct(">I")
_BLOCK_HEADER = struct.Struct(">QQII")
"""The sequence number, the oldest one that is still needed, the file's size before it, and the size of the entries."""
_ENTRY_HEADER = struct.Struct(">16siqqII")
"""The topic id, the partition, the segment's base offset, the end offset, the file position and the size."""

FILE_HEADER_BYTES = _FILE_HEADER.size + _CRC.size
EMPTY_BLOCK_BYTES = SALT_BYTES + _CRC.size + _BLOCK_HEADER.size
ENTRY_HEADER_BYTES = _ENTRY_HEADER.size

encode_entry_header = _ENTRY_HEADER.pack


@dataclass(slots=True)
class JournalEntry:
    """Consecutive batches of a log, and their place in the `.log` of the segment at `base`."""

    base: int
    next_offset: int
    position: int
    batches: bytearray


class JournalBlock(NamedTuple):
    """What one flush has committed."""

    sequence: int
    oldest_needed: int
    """The batches of all earlier blocks were flushed in their segments."""
    has_file_shrunk: bool
    payload: memoryview


class JournalFile(NamedTuple):
    blocks: list[JournalBlock]
    """The intact blocks, including those after damage and those left from earlier uses of the file."""
    is_truncated: bool
    """Whether it is smaller than when it was created."""


def encode_file_header(salt: bytes, file_bytes: int) -> bytes:
    header = _FILE_HEADER.pack(_MAGIC, _VERSION, salt, file_bytes)
    return header + _CRC.pack(crc32c(header))


def encode_block(
    salt: bytes, sequence: int, oldest_needed: int, file_bytes: int, pieces: Sequence[bytes] = ()
) -> bytearray:
    """*pieces* alternates between the header of an entry and its batches."""
    header = _BLOCK_HEADER.pack(sequence, oldest_needed, file_bytes, sum(map(len, pieces)))
    block = bytearray().join([salt, bytes(_CRC.size), header, *pieces])
    _CRC.pack_into(block, SALT_BYTES, crc32c(memoryview(block)[SALT_BYTES + _CRC.size :]))
    return block


def parse_file(raw: bytes, where: str) -> JournalFile:
    """Find the blocks by the file's salt. Clients do not know it, so no record can pass for a block.

    Raises CorruptFile if the file header is damaged, and StartRefused for a later version.
    """
    magic, version, salt, initial_bytes = _FILE_HEADER.unpack_from(raw.ljust(FILE_HEADER_BYTES, b"\0"))
    if magic != _MAGIC or raw[_FILE_HEADER.size : FILE_HEADER_BYTES] != _CRC.pack(crc32c(raw[: _FILE_HEADER.size])):
        raise CorruptFile(where, 0, "the file header is damaged")
    if version != _VERSION:
        raise StartRefused(f"{where} is from a later release of tierd; start that release once, and stop it cleanly")
    blocks, view, at = [], memoryview(raw), FILE_HEADER_BYTES
    while 0 <= (at := raw.find(salt, at)) <= len(raw) - EMPTY_BLOCK_BYTES:
        checked_at = at + SALT_BYTES + _CRC.size
        sequence, oldest_needed, file_bytes, size_bytes = _BLOCK_HEADER.unpack_from(raw, checked_at)
        stop = at + EMPTY_BLOCK_BYTES + size_bytes
        if stop <= len(raw) and raw[at + SALT_BYTES : checked_at] == _CRC.pack(crc32c(view[checked_at:stop])):
            blocks.append(JournalBlock(sequence, oldest_needed, len(raw) < file_bytes, view[stop - size_bytes : stop]))
            at = stop
        else:
            at += 1
    return JournalFile(blocks, len(raw) < initial_bytes)


def parse_entries(blocks: Iterable[JournalBlock]) -> dict[PartitionId, list[JournalEntry]]:
    """Return the entries of each log in order. Adjacent ones are joined, because there may be millions."""
    by_log: dict[tuple[bytes, int], list[JournalEntry]] = {}
    for *_, payload in blocks:
        at = 0
        while at < len(payload):
            topic_id, partition, base, next_offset, position, size_bytes = _ENTRY_HEADER.unpack_from(payload, at)
            at += ENTRY_HEADER_BYTES + size_bytes
            entries = by_log.setdefault((topic_id, partition), [])
            if not entries or (entries[-1].base, entries[-1].position + len(entries[-1].batches)) != (base, position):
                entries.append(JournalEntry(base, next_offset, position, bytearray()))
            entries[-1].next_offset = next_offset
            entries[-1].batches += payload[at - size_bytes : at]
    return {PartitionId(Uuid(topic_id), partition): entries for (topic_id, partition), entries in by_log.items()}

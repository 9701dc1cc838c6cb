"""The transaction index file `.txnindex`, which lists the aborted transactions whose marker is in a segment (FORMAT.md,
"Transaction index"). A segment without aborts has no such file."""

import struct
from collections.abc import Iterable
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.text import counted

_ENTRY = struct.Struct(">hqqqq")
ENTRY_BYTES = 34
assert _ENTRY.size == ENTRY_BYTES
_VERSION = 0


@dataclass(frozen=True, slots=True)
class AbortedEntry:
    producer_id: int
    first_offset: int
    marker_offset: int
    last_stable: int
    """The first offset of the oldest transaction still open after this marker, or else the offset after the marker."""


def parse_txn_index(raw: bytes | bytearray | memoryview, where: str = "") -> list[AbortedEntry]:
    """Return all entries. Raise CorruptFile for stray bytes, an unknown version or markers out of order."""
    torn = len(raw) % ENTRY_BYTES
    if torn:
        raise CorruptFile(where, len(raw) - torn, f"{counted(torn, 'stray byte')} after the last complete entry")
    entries: list[AbortedEntry] = []
    for i, (version, producer_id, first, marker, stable) in enumerate(_ENTRY.iter_unpack(raw)):
        at = i * ENTRY_BYTES
        if version != _VERSION:
            raise CorruptFile(where, at, f"unsupported entry version {version}: expected {_VERSION}")
        if first > marker or (entries and marker <= entries[-1].marker_offset):
            raise CorruptFile(
                where, at, f"the entry with first offset {first} and marker offset {marker} is out of order"
            )
        entries.append(AbortedEntry(producer_id, first, marker, stable))
    return entries


def encode_txn_entry(entry: AbortedEntry) -> bytes:
    return _ENTRY.pack(_VERSION, entry.producer_id, entry.first_offset, entry.marker_offset, entry.last_stable)


def encode_txn_index(entries: Iterable[AbortedEntry]) -> bytes:
    return b"".join(map(encode_txn_entry, entries))

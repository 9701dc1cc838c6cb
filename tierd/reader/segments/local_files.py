"""Reads the index files and producer snapshots of a segment in a partition directory. Blocking; raises OSError."""

import os
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.storage.format.file_names import snapshot_file
from tierd.storage.format.indexes import AbortedEntry, parse_txn_index
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.segment.segment import AbortedTransactions

_READ_BYTES = 64 * 1024


def read_file(path: Path) -> bytes:
    """Read a file with few system calls, because each one hands the GIL to another upload."""
    fd = os.open(path, os.O_RDONLY)
    try:
        pieces = []
        while piece := os.read(fd, _READ_BYTES):
            pieces.append(piece)
        return b"".join(pieces)
    finally:
        os.close(fd)


def read_snapshot(directory: Path, offset: int) -> bytes | None:
    """Return the content of the producer snapshot at *offset*, or None if it is missing or corrupt."""
    try:
        parse_snapshot(raw := read_file(directory / snapshot_file(offset)))
    except FileNotFoundError, CorruptFile:
        return None
    return raw


def read_txn_index(path: Path) -> list[AbortedEntry]:
    """Return the entries of a transaction index, or none if the file does not exist. Raises CorruptFile."""
    return parse_txn_index(read_file(path), str(path)) if path_exists(path) else []


def read_valid_txn_index(path: Path, base: int = 0, next_base: int | None = None) -> list[AbortedEntry] | None:
    """Like `read_txn_index`, but return None unless a broker would accept the file for offsets [base, next_base)."""
    try:
        return list(AbortedTransactions.from_bytes(read_file(path), base, str(path), next_base).since(base))
    except FileNotFoundError:
        return []
    except CorruptFile:
        return None

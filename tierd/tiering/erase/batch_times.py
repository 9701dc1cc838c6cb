"""Checks the age of a log file by its batch headers, because a time index can be corrupt. Blocking."""

import os
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header


def has_only_older_batches(path: Path, before_ms: int) -> bool:
    """Return whether the log file is complete, and each batch has a timestamp below *before_ms*. Raises OSError."""
    with path.open("rb") as file:
        position, size_bytes = 0, os.fstat(file.fileno()).st_size
        while position < size_bytes:
            try:
                header = parse_header(os.pread(file.fileno(), HEADER_BYTES, position))
            except CorruptFile:
                return False
            if not 0 <= header.max_timestamp_ms < before_ms:
                return False
            position += header.size_bytes
    return position == size_bytes

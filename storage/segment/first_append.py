"""Estimates when a segment from before this run got its first record. Blocking."""

import os
from contextlib import suppress
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import PARTITION_METADATA, log_file, snapshot_file

_MTIME_RESOLUTION_MS = 10
_ENOUGH_BATCHES, _MAX_BATCHES = 2, 32


def find_earliest_ms(fd: int, position: int, not_before_ms: int, append_ms: int) -> int | None:
    """Return the earliest possible timestamp among the first batches from *position* on, or None if they have none.

    One misdated batch then does not decide. *append_ms* is the time of the last append. Raises OSError.
    """
    times_ms: list[int] = []
    with suppress(CorruptFile):  # including the end of the file
        for _ in range(_MAX_BATCHES):
            header = parse_header(os.pread(fd, HEADER_BYTES, position))
            if not_before_ms <= header.max_timestamp_ms <= append_ms + _MTIME_RESOLUTION_MS:
                times_ms.append(min(header.max_timestamp_ms, append_ms))
            if len(times_ms) == _ENOUGH_BATCHES:
                break
            position += header.size_bytes
    return min(times_ms, default=None)


def estimate_first_append_ms(directory: Path, base: int, append_ms: int) -> int:
    """Return the timestamp of an early batch, if it is between the segment's creation and its last append.

    Otherwise return the creation time, which is that of the snapshot that the roll has written.
    """
    created_ms = append_ms
    for name in (snapshot_file(base), PARTITION_METADATA):
        with suppress(OSError):
            created_ms = min((directory / name).stat().st_mtime_ns // 1_000_000, append_ms)
            break
    with suppress(OSError), (directory / log_file(base)).open("rb", buffering=0) as file:
        return find_earliest_ms(file.fileno(), 0, created_ms, append_ms) or created_ms
    return created_ms

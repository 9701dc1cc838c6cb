"""Estimates when a segment from before this run got its first record. Blocking."""

from contextlib import suppress
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import PARTITION_METADATA, log_file, snapshot_file

_MTIME_RESOLUTION_MS = 10


def estimate_first_append_ms(directory: Path, base: int, append_ms: int) -> int:
    """Return the first batch's timestamp if it lies between the segment's creation and its last append, *append_ms*.

    Otherwise return the creation time, which is that of the snapshot that the roll has written.
    """
    created_ms = append_ms
    for name in (snapshot_file(base), PARTITION_METADATA):
        with suppress(OSError):
            created_ms = min((directory / name).stat().st_mtime_ns // 1_000_000, append_ms)
            break
    with suppress(OSError, CorruptFile), (directory / log_file(base)).open("rb", buffering=0) as file:
        timestamp_ms = parse_header(file.read(HEADER_BYTES)).max_timestamp_ms
        if created_ms <= timestamp_ms <= append_ms + _MTIME_RESOLUTION_MS:
            return min(timestamp_ms, append_ms)
    return created_ms

"""Finds the producer snapshot at the end of a local segment, and rebuilds it if its file is missing. Blocking."""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from tierd.archive.segments.batch_replay import find_snapshot
from tierd.archive.segments.local_files import read_snapshot
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import validate_file
from tierd.tiering.upload.log_boundaries import open_log
from tierd.tiering.upload.segment_slice import SegmentSlice


def snapshot_at(
    directory: Path,
    closed: Iterable[SegmentView],
    offset: int,
    keep: Callable[[int, bytes], None] = lambda *_: None,
    read_archived: Callable[[int], bytes | None] = lambda _: None,
) -> bytes:
    """Return the producer snapshot at *offset*, the end of a *closed* segment.

    If its file is missing or corrupt, replay the segments since the previous snapshot. *keep* receives the offset and
    the content of each snapshot that is rebuilt. If the directory has no earlier one, *read_archived* returns the
    bucket's snapshot at the first local offset. Raises TierdError, OSError.
    """
    if (stored := read_snapshot(directory, offset)) is not None:
        return stored
    below = sorted((segment for segment in closed if segment.next_base <= offset), key=lambda segment: segment.base)
    if not below:
        keep(offset, empty := encode_snapshot([]))
        return empty
    ends = dict(zip(below, [*(segment.base for segment in below[1:]), offset], strict=True))

    def read(segment: SegmentView) -> bytes | None:
        return read_snapshot(directory, ends[segment]) or (
            segment.snapshot if isinstance(segment, SegmentSlice) else None
        )

    found, later = find_snapshot(reversed(below), read)
    start = below[0].base
    snapshot = found or read_snapshot(directory, start) or read_archived(start) or encode_snapshot([])
    for segment in later:
        snapshot = _replay(directory, segment, snapshot)
        keep(ends[segment], snapshot)
    return snapshot


def _replay(directory: Path, segment: SegmentView, before: bytes) -> bytes:
    """Return the snapshot after *segment*, given the one *before* it."""
    producers = ProducerStateManager.from_entries(parse_snapshot(before), seen_ms=0)
    with open_log(directory, segment.base) as file:

        def apply(position: int, header: BatchHeader) -> None:
            apply_batch(producers, header, os.pread(file.fd, header.size_bytes, position) if header.control else b"", 0)

        validate_file(file, segment, apply)
    return encode_snapshot(producers.entries())

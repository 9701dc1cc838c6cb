"""Streams a segment file into its `.log` object, optionally compressed or encrypted (remote/LAYOUT.md, "Chunks").

Each part is read and validated while the previous two are in flight. Blocking.
"""

import os
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.manifest import ManifestEncryption
from tierd.remote.transform import Transform
from tierd.storage import names
from tierd.storage.header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.sparse import OffsetEntries
from tierd.storage.view import SegmentView

SAMPLES = 256
"""The number of batches to sample, spread evenly over the segment's bytes."""


@dataclass(frozen=True, slots=True)
class StorageEncoding:
    transform: Transform
    encryption: ManifestEncryption | None
    """The wrapped data key, for the manifest."""
    chunk_bytes: int


def is_worth_compressing(directory: Path, segment: SegmentView) -> bool:
    """Return whether at least half of the segment's bytes are in uncompressed batches. Raises OSError.

    Compressing batches that the producer has already compressed costs time and gains nothing.
    """
    fd = os.open(directory / names.log_file(segment.base), os.O_RDONLY | os.O_CLOEXEC)
    try:
        plain = [header.codec == 0 for header in _sample(fd, directory, segment)]
    finally:
        os.close(fd)
    return 2 * sum(plain) >= len(plain)


def _sample(fd: int, directory: Path, segment: SegmentView) -> Iterator[BatchHeader]:
    """Yield the batch headers at positions from the offset index, or the first ones if there is no index."""
    path = directory / names.index_file(segment.base)
    try:
        known = OffsetEntries.from_bytes(path.read_bytes(), segment.base, str(path), segment.size_bytes).positions
    except (FileNotFoundError, CorruptFile):
        known = array("I")
    for position in known[:: max(1, len(known) // SAMPLES)]:
        if (header := _header(fd, position)) is not None:
            yield header
    position = 0
    for _ in range(0 if known else SAMPLES):
        if (header := _header(fd, position)) is None:
            return
        position += header.size_bytes
        yield header


def _header(fd: int, position: int) -> BatchHeader | None:
    """Return None if no valid header starts at *position*. The upload itself reports corruption."""
    try:
        return parse_header(os.pread(fd, HEADER_BYTES, position))
    except CorruptFile:
        return None

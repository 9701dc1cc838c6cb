"""Empties the restored control batches that are not transaction markers. Blocking.

Redpanda begins each transaction with one. Kafka takes every control record of a producer for a marker, and does not
start if it finds another type while it recovers a log. It ignores an empty control batch, and so do consumers.
"""

from collections.abc import Iterator
from pathlib import Path

from tierd.archive.segments.transaction_history import TransactionOutcome, read_marker
from tierd.base.disk import Disk
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import ATTRIBUTES_AT, CONTROL, MAGIC, MAGIC_AT, MIN_BATCH_BYTES, parse_header
from tierd.storage.format.batch_rewrite import rebuild_batch
from tierd.storage.format.file_names import log_file
from tierd.tiering.download.segment_prefix import SegmentPrefix
from tierd.tiering.download.segment_rewrite import replace_batches


def empty_foreign_controls(disk: Disk, folder: Path, prefix: SegmentPrefix) -> SegmentPrefix:
    """Rewrite the segment if needed. Return *prefix* with its new size. Raises CorruptFile, DiskFull, OSError."""
    emptied = {}
    for position, batch in _iter_control_batches(folder / log_file(prefix.base), prefix.size_bytes):
        header = parse_header(batch)
        if header.count and header.has_producer and read_marker(header, batch).outcome is TransactionOutcome.UNKNOWN:
            emptied[position] = rebuild_batch(header, [])
    return replace_batches(disk, folder, prefix, emptied) if emptied else prefix


def _iter_control_batches(path: Path, size_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Read only the start of the other batches. The download has checked them all."""
    position = 0
    with path.open("rb") as file:
        while position < size_bytes and len(start := file.read(MIN_BATCH_BYTES)) == MIN_BATCH_BYTES:
            batch_bytes = max(batch_size_at(start), MIN_BATCH_BYTES)
            if start[MAGIC_AT] == MAGIC and start[ATTRIBUTES_AT + 1] & CONTROL:
                yield position, start + file.read(batch_bytes - MIN_BATCH_BYTES)
            position = file.seek(position + batch_bytes)

"""Provides the producer snapshot at the end of a segment, by replaying batches if its file is missing.

A snapshot has each producer's last batch and open transaction (storage/FORMAT.md, "Producer snapshot").
"""

import os
from collections.abc import Iterable
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage import names
from tierd.storage.batch import parse_control
from tierd.storage.producers import ProducerStateManager
from tierd.storage.records import iter_records
from tierd.storage.snapshot import encode_snapshot, parse_snapshot
from tierd.storage.view import SegmentView
from tierd.tiering.walk import BatchValidator, PositionedBatch, validate_file


def snapshot_at(directory: Path, closed: Iterable[SegmentView], offset: int) -> bytes:
    """Return the snapshot at *offset*, the end of a *closed* segment. Raise CorruptFile if a replay fails."""
    stored = _read(directory, offset)
    if stored is not None:
        return stored
    below = [segment for segment in sorted(closed, key=lambda candidate: candidate.base) if segment.next_base <= offset]
    replayed: list[SegmentView] = []
    producers = ProducerStateManager()
    while below:
        replayed.insert(0, below.pop())
        before = _read(directory, replayed[0].base)
        if before is not None:
            producers = ProducerStateManager.from_entries(parse_snapshot(before), seen_ms=0)
            break
    for segment in replayed:
        replay(directory, segment, producers)
    return encode_snapshot(producers.entries())


def replay(directory: Path, segment: SegmentView, producers: ProducerStateManager) -> None:
    """Apply the segment's batches to *producers*."""
    path = directory / names.log_file(segment.base)
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        walker = BatchValidator(
            segment.base, segment.next_base, str(path), lambda batch: _advance(producers, batch, fd, str(path))
        )
        validate_file(fd, segment.size_bytes, walker)
    finally:
        os.close(fd)


def _read(directory: Path, offset: int) -> bytes | None:
    """Return the snapshot file's content, or None if it is missing or corrupt."""
    path = directory / names.snapshot_file(offset)
    try:
        raw = path.read_bytes()
        parse_snapshot(raw, str(path))
    except (FileNotFoundError, CorruptFile):
        return None
    return raw


def _advance(producers: ProducerStateManager, batch: PositionedBatch, fd: int, where: str) -> None:
    header = batch.header
    if not header.has_producer:
        return
    if not header.control:
        producers.update(header, header.max_timestamp_ms)
        return
    raw = os.pread(fd, header.size_bytes, batch.position)
    kind, coordinator_epoch = parse_control(next(iter_records(raw, header, where)))
    producers.end_txn(header, kind, coordinator_epoch, header.max_timestamp_ms)

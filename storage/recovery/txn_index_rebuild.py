"""Rebuilds a segment's `.txnindex` from its batch headers and markers. The transactions that were open at its base
offset come from the newest earlier producer snapshot and the batches after that."""

import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.offset_ranges import Span
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import Mark, Suffix, parse_partition_directory, parse_segment_file, segment_file
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry, encode_txn_index
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.index_rebuild import RebuiltTxnIndex, stage_files
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import Segment
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.state.quarantine import Quarantine

log = logging.getLogger(__name__)


def find_aborted(directory: Path, base: int, size_bytes: int) -> list[AbortedEntry]:
    """Return the entries that the `.txnindex` of the segment at *base* must contain. Safe in any thread. Raises
    OSError, and CorruptFile if the log is corrupt or no snapshot covers the segments that are no longer local."""
    producers = load_producers_at(directory, base)
    return list(_replay(producers, directory / segment_file(base, Suffix.LOG), size_bytes, base))


def abort_undecided(disk: Disk, directory: Path, base: int, stop: int, report: Callable[[Span], None]) -> bool:
    """Replace the `.txnindex` that was lost with all or the end of the segment [base, stop), and return whether it did.

    Any transaction that ended in the lost offsets may have been aborted, so all of them are taken as aborted, as
    `tierd restore` does. *report* first receives the remaining offsets that this affects. Raises DiskFull, OSError.
    """
    path = directory / segment_file(base, Suffix.LOG)
    extent = measure_segment(SegmentFiles(directory, base)) if path_exists(path) else None
    lost_start = base if extent is None else extent.next_offset
    try:
        producers = load_producers_at(directory, base)
        known = [] if extent is None else list(_replay(producers, path, extent.valid_bytes, base))
    except CorruptFile:
        return False  # the segments before it are not local either
    before = open_transactions(producers.entries())
    files = filter(None, map(parse_segment_file, os.listdir(directory)))
    later = [file.offset for file in files if file.suffix is Suffix.SNAPSHOT and file.offset >= stop]
    _, after = _load_newest_snapshot(directory, sorted(later)[:1], max(later, default=0))
    still_open = open_transactions(after.entries())
    ended = [transaction for transaction in before if transaction not in still_open]
    entries = [
        AbortedEntry(producer_id, first, marker_offset, before[0][0])
        for marker_offset, (first, producer_id) in zip(range(lost_start, stop), ended, strict=False)
    ]
    for entry in entries:
        fields = {"directory": str(directory), "producer": entry.producer_id, "first": entry.first_offset}
        log.error("a transaction whose outcome was lost is taken as aborted", extra=fields)
    if entries:
        report((min(entry.first_offset for entry in entries), lost_start))
        write_atomically(disk, directory / segment_file(base, Suffix.TXN_INDEX), encode_txn_index([*known, *entries]))
    return bool(entries)


def load_producers_at(directory: Path, base: int) -> ProducerStateManager:
    """Return the producer state below offset *base*, where a segment ends. Raises like `find_aborted`."""
    files = [file for name in os.listdir(directory) if (file := parse_segment_file(name)) and file.mark is Mark.NONE]
    logs = sorted(file.offset for file in files if file.suffix is Suffix.LOG and file.offset < base)
    offset, producers = _load_newest_snapshot(
        directory, [file.offset for file in files if file.suffix is Suffix.SNAPSHOT], base
    )
    if offset is None and (logs or [base])[0] > 0:
        raise CorruptFile(str(directory), 0, f"no producer snapshot shows the open transactions at offset {base}")
    for at, next_base in zip(logs, [*logs, base][1:], strict=True):
        if next_base > (offset or 0):
            path = directory / segment_file(at, Suffix.LOG)
            for _ in _replay(producers, path, path.stat().st_size, offset or 0):
                pass
    return producers


def _load_newest_snapshot(directory: Path, offsets: list[int], limit: int) -> tuple[int | None, ProducerStateManager]:
    for offset in sorted((candidate for candidate in offsets if candidate <= limit), reverse=True):
        path = directory / segment_file(offset, Suffix.SNAPSHOT)
        try:
            return offset, ProducerStateManager.from_entries(parse_snapshot(path.read_bytes(), str(path)), 0)
        except CorruptFile, FileNotFoundError:
            continue  # an older snapshot gives the same result after a longer replay
    return None, ProducerStateManager()


def _replay(producers: ProducerStateManager, path: Path, size_bytes: int, start: int) -> Iterator[AbortedEntry]:
    """Apply the segment's batches from offset *start* on to *producers*, and yield the aborted transactions."""
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()
        for position, base, _, size in iter_batch_positions(fd, 0, size_bytes, str(path)):
            if base < start:
                continue
            header = parse_header(os.pread(fd, HEADER_BYTES, position), 0, str(path))
            entry = aborted_entry(
                apply_batch(producers, header, os.pread(fd, size, position) if header.control else b"", 0)
            )
            if entry is not None:
                yield entry


def rebuild_txn_index(disk: Disk, set_aside: Quarantine, segment: Segment, why: CorruptFile) -> RebuiltTxnIndex:
    """Quarantine a closed segment's `.txnindex`, which *why* describes as invalid, and stage a rebuilt one. Safe in any
    thread. After DiskFull, OSError or CorruptFile the segment is unchanged."""
    log.warning("rebuilding a corrupt transaction index", extra={"log": segment.where, "why": why.reason})
    entries = AbortedTransactions(find_aborted(segment.directory, segment.base, segment.size_bytes))
    path = segment.path(Suffix.TXN_INDEX)
    if path_exists(path):
        tp = parse_partition_directory(segment.directory.name)
        assert tp is not None
        set_aside.cut(tp, path, 0, path.stat().st_size)
    return RebuiltTxnIndex(
        stage_files(disk, segment, {Suffix.TXN_INDEX: entries.to_bytes()} if len(entries) else {}), entries
    )

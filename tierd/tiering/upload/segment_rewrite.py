"""Replaces batches of a downloaded segment. Blocking."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from tierd.base.files import Disk, path_exists, write_atomically
from tierd.reader.segment_download import restore_mtime
from tierd.reader.segments.local_files import read_txn_index
from tierd.reader.segments.prefix import SegmentPrefix
from tierd.reader.segments.transactions import OpenTransaction, TransactionOutcome, is_markerless, list_open, outcome_of
from tierd.storage.format.file_names import TMP, Suffix, log_file, segment_file
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.segment_scan import pread, scan_segment
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.tiering.upload.index_files import rebuild_indexes

_INDEX_INTERVAL_BYTES = 4096


def replace_batches(disk: Disk, folder: Path, prefix: SegmentPrefix, batches: Mapping[int, bytes]) -> SegmentPrefix:
    """Rewrite the log with *batches*, by the position of those that they replace, and rebuild its indexes.

    Return *prefix* with its new size. A resumed restore downloads a segment of another size again.
    """
    path, temporary, size_bytes = folder / log_file(prefix.base), folder / (log_file(prefix.base) + TMP), 0
    disk.write_new(temporary, b"")
    with path.open("rb", buffering=0) as source, closing(disk.open(temporary)) as target:
        read = pread(source.fileno())
        for position, header in scan_segment(read, prefix.size_bytes, prefix.base):
            batch = memoryview(batches[position] if position in batches else read(position, header.size_bytes))
            if batch.nbytes:
                target.pwrite(batch, size_bytes)
                size_bytes += batch.nbytes
        restore_mtime(disk, temporary, prefix)
        target.fsync()
    disk.replace(temporary, path)
    disk.fsync_dir(folder)
    view = replace(prefix.segment.view, next_base=prefix.stop, size_bytes=size_bytes)
    offsets, times = rebuild_indexes(folder, view, _INDEX_INTERVAL_BYTES)
    write_atomically(disk, folder / segment_file(prefix.base, Suffix.INDEX), offsets)
    write_atomically(disk, folder / segment_file(prefix.base, Suffix.TIME_INDEX), times)
    return replace(prefix, size_bytes=size_bytes)


# --- Removes the restored records of transactions whose ABORT marker is not in the archive. Blocking.
# In the bucket, a transaction index entry without a marker hides them. A broker needs the marker, and the log has no
# offset for one. Kafka's cleaner had removed these records from the original log too.
REMOVED_RECORDS = "tierd-removed-records"
"""Has an index entry for each removed batch. A resumed restore needs them, and reports them again."""
UNKNOWN_OUTCOME = "their transaction may have been aborted, and its marker is lost or was removed by compaction"


def remove_markerless(disk: Disk, folder: Path, prefixes: Sequence[SegmentPrefix]) -> list[SegmentPrefix]:
    """Remove the records and their entries from *folder*, and return *prefixes* with their new sizes.

    It can be repeated after a crash. Raises CorruptFile, DiskFull, OSError.
    """
    indexes = [folder / segment_file(prefix.base, Suffix.TXN_INDEX) for prefix in prefixes]
    removed = set(read_txn_index(folder / REMOVED_RECORDS))
    entries = [*removed, *(entry for index in indexes for entry in read_txn_index(index) if is_markerless(entry))]
    if not entries:
        return list(prefixes)
    found = {prefix: _find_batches(folder, prefix, entries) for prefix in prefixes}
    removed.update(entry for batches in found.values() for entry in batches.values())
    if removed:
        in_order = sorted(removed, key=lambda entry: entry.marker_offset)
        write_atomically(disk, folder / REMOVED_RECORDS, encode_txn_index(in_order))
    result = [
        replace_batches(disk, folder, prefix, dict.fromkeys(batches, b"")) if batches else prefix
        for prefix, batches in found.items()
    ]
    for prefix in prefixes:
        _close_in_snapshot(disk, folder / segment_file(prefix.stop, Suffix.SNAPSHOT), entries)
    for index in indexes:
        strip_markerless(disk, index)
    return result


def strip_markerless(disk: Disk, index: Path) -> None:
    """Remove the markerless entries from a local transaction index, in which they are not valid."""
    entries = read_txn_index(index)
    if kept := [entry for entry in entries if not is_markerless(entry)]:
        if kept != entries:
            write_atomically(disk, index, encode_txn_index(kept))
    elif entries:
        disk.unlink(index)


def read_unknown(folder: Path) -> list[tuple[int, int]]:
    """Return the offset ranges of the removed batches whose outcome is unknown."""
    entries = read_txn_index(folder / REMOVED_RECORDS)
    return [
        (entry.first_offset, entry.marker_offset + 1)
        for entry in entries
        if outcome_of(entry) is TransactionOutcome.UNKNOWN
    ]


def _find_batches(folder: Path, prefix: SegmentPrefix, entries: Sequence[AbortedEntry]) -> dict[int, AbortedEntry]:
    """Return an entry for each batch that *entries* hide, by its position. An empty batch counts as aborted."""
    found: dict[int, AbortedEntry] = {}
    nearby = [entry for entry in entries if entry.first_offset < prefix.stop and prefix.base <= entry.marker_offset]
    if not nearby:
        return found
    with (folder / log_file(prefix.base)).open("rb", buffering=0) as file:
        for position, header in scan_segment(file.fileno(), prefix.size_bytes, prefix.base):
            batch = OpenTransaction(header.producer_id, header.base_offset, header.last_offset)
            if header.transactional and not header.control and (entry := batch.find_entry(nearby)) is not None:
                found[position] = batch.markerless_entry(
                    outcome_of(entry) if header.count else TransactionOutcome.ABORTED
                )
    return found


def _close_in_snapshot(disk: Disk, path: Path, entries: Sequence[AbortedEntry]) -> None:
    """End the removed transactions, which would otherwise stay open if a broker recovers from this snapshot."""
    producers = parse_snapshot(path.read_bytes(), str(path)) if path_exists(path) else []
    ended = {transaction.producer_id for transaction in list_open(producers) if transaction.find_entry(entries)}
    if ended:
        changed = [
            replace(entry, txn_first_offset=None) if entry.producer_id in ended else entry for entry in producers
        ]
        write_atomically(disk, path, encode_snapshot(changed))

"""Truncates a downloaded segment and its indexes."""

from bisect import bisect_left
from pathlib import Path

from tierd.base.disk import Disk
from tierd.remote.indexes import IndexFiles
from tierd.storage.names import Suffix
from tierd.storage.producers import ProducerStateManager
from tierd.storage.replay import apply_batch
from tierd.storage.scan import SegmentScan, pread
from tierd.storage.snapshot import encode_snapshot
from tierd.storage.sparse import OffsetEntries, TimeEntries
from tierd.storage.txnindex import encode_txn_index, parse_txn_index
from tierd.tiering.batches import iter_batches
from tierd.tiering.restore.pieces import SegmentPrefix


def truncate_segment(
    disk: Disk, path: Path, prefix: SegmentPrefix, files: IndexFiles, producers: ProducerStateManager
) -> dict[Suffix, bytes]:
    """Durably truncate the validated segment at *path* to *prefix*, and return the contents of its other files.
    *producers* is the producer state at the start of the segment. Raises CorruptFile, DiskFull, OSError."""
    position, latest_ms, latest_offset = 0, -1, prefix.base
    with path.open("rb", buffering=0) as reader:
        scan = SegmentScan(pread(reader.fileno()), path.stat().st_size, prefix.base, str(path))
        for _, header, batch in iter_batches(scan):
            if header.next_offset > prefix.stop:
                break
            apply_batch(producers, header, batch, 0)
            position = scan.good_bytes
            if header.max_timestamp_ms > latest_ms:
                latest_ms, latest_offset = header.max_timestamp_ms, header.last_offset
    file = disk.open(path)
    try:
        file.truncate(position)
        file.fsync()
    finally:
        file.close()
    contents = {
        Suffix.INDEX: _truncated_offset_index(files, prefix, position).to_bytes(),
        Suffix.TIME_INDEX: _truncated_time_index(files, prefix, latest_ms, latest_offset).to_bytes(),
        Suffix.SNAPSHOT: encode_snapshot(producers.entries()),
    }
    aborted = [entry for entry in parse_txn_index(files.transaction or b"") if entry.marker_offset < prefix.stop]
    return contents | ({Suffix.TXN_INDEX: encode_txn_index(aborted)} if aborted else {})


def _truncated_offset_index(files: IndexFiles, prefix: SegmentPrefix, position: int) -> OffsetEntries:
    segment = prefix.segment
    entries = OffsetEntries.from_bytes(files.offset, segment.base, segment.indexes_key, segment.size_bytes)
    count = bisect_left(entries.positions, position)
    del entries.positions[count:], entries.relatives[count:]
    return entries


def _truncated_time_index(files: IndexFiles, prefix: SegmentPrefix, latest_ms: int, latest_offset: int) -> TimeEntries:
    """Truncate the time index. Its last entry is the largest timestamp, as after a segment roll."""
    segment = prefix.segment
    entries = TimeEntries.from_bytes(files.timestamp, segment.base, segment.indexes_key, segment.next_base)
    count = bisect_left(entries.offsets, prefix.stop)
    del entries.offsets[count:], entries.timestamps[count:]
    if latest_ms > (-1 if entries.last is None else entries.last[0]):
        entries.add(latest_ms, latest_offset)
    return entries

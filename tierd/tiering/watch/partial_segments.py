"""Builds segment files for a part of a segment. Blocking.

This is needed after a leader change, because replicas roll their segments at different offsets. The files are written
to a scratch directory and are rebuilt after a crash.
"""

import os
import shutil
from dataclasses import replace
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT
from tierd.storage.format.segment_scan import read_header
from tierd.storage.format.txn_index import encode_txn_index
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.view import SegmentView
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.restore.segment_download import fetch_segment
from tierd.tiering.restore.segment_prefix import prefix_below, whole_segment
from tierd.tiering.upload.index_files import snapshot_at
from tierd.tiering.watch.pin_directory import copy_bytes


def extract_range(disk: Disk, source: Path, folder: Path, segment: SegmentView, start: int, stop: int) -> SegmentView:
    """Write offsets [start, stop) of *segment*, whose files are in *source*, as a new segment in *folder*. The uploader
    builds the offset and time indexes. Raises CorruptFile if a batch spans *start* or *stop*, OSError."""
    _recreate(folder)
    path = source / file_names.log_file(segment.base)
    reader = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        position = _position(reader, segment, start, str(path))
        end = segment.size_bytes if stop == segment.next_base else _position(reader, segment, stop, str(path))
        copy_bytes(disk, reader, position, end, folder / file_names.log_file(start))
    finally:
        os.close(reader)
    _write_txn_index(source, folder, segment, start, stop)
    _copy_epochs(source, folder)
    _write_snapshot(source, folder, segment, stop, end)
    return SegmentView(
        base=start,
        next_base=stop,
        size_bytes=end - position,
        largest_timestamp_ms=segment.largest_timestamp_ms,
        append_ms=segment.append_ms,
    )


def truncate_pinned_segment(disk: Disk, folder: Path, segment: SegmentView, stop: int) -> None:
    """Durably replace *segment* in *folder* with its part before offset *stop*.

    Files are replaced, never modified, because they may be linked to Kafka's. The log is replaced last, so the
    operation can be repeated after a crash. Raises CorruptFile, DiskFull, OSError.
    """
    scratch = folder.with_name(f"{folder.name}{file_names.TMP}")
    try:
        extract_range(disk, folder, scratch, segment, segment.base, stop)
        disk.set_mtime(scratch / file_names.log_file(segment.base), segment.append_ms)
        files = (file_names.index_file, file_names.time_index_file, file_names.txn_index_file, file_names.log_file)
        for name in (file_names.snapshot_file(stop), *(file(segment.base) for file in files)):
            if (scratch / name).exists():
                disk.fsync_file(scratch / name)
                disk.replace(scratch / name, folder / name)
            elif (folder / name).exists():
                disk.unlink(folder / name)
            disk.fsync_dir(folder)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def download_valid_prefix(
    bucket: Bucket,
    disk: Disk,
    source: Path,
    folder: Path,
    diverged: RemoteSegment,
    stop: int,
    before: RemoteSegment | None,
) -> SegmentView:
    """Download the records of *diverged* before offset *stop*, as a segment in *folder*.

    *source* has the leader epoch checkpoint. *before* is the preceding segment, if any. Raises NotFound, CorruptFile,
    KeyMissing, RemoteUnavailable, DiskFull, OSError.
    """
    _recreate(folder)
    prefix = prefix_below(bucket, diverged, stop)
    prefixes = [prefix] if before is None else [whole_segment(before), prefix]
    fetch_segment(bucket, disk, folder, prefixes, len(prefixes) - 1, lambda _: None)
    _copy_epochs(source, folder)
    return SegmentView(
        base=diverged.base,
        next_base=stop,
        size_bytes=prefix.size_bytes,
        largest_timestamp_ms=diverged.largest_timestamp_ms,
        append_ms=diverged.append_ms,
    )


def _recreate(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)


def _position(fd: int, segment: SegmentView, start: int, where: str) -> int:
    """Return the position of the first batch that starts at or after offset *start*."""
    position = 0
    while position < segment.size_bytes:
        header = read_header(fd, position, where)
        if header.base_offset >= start:
            return position
        if header.next_offset > start:
            raise CorruptFile(where, position, f"a batch spans offset {start}, where a remote segment ends")
        position += header.size_bytes
    return position


def _write_snapshot(source: Path, folder: Path, segment: SegmentView, stop: int, size_bytes: int) -> None:
    """Write the producer snapshot for *stop*, at byte *size_bytes*. The partial segment alone would not yield it."""
    before = replace(segment, next_base=stop, size_bytes=size_bytes)
    (folder / file_names.snapshot_file(stop)).write_bytes(snapshot_at(source, [before], stop))


def _write_txn_index(source: Path, folder: Path, segment: SegmentView, start: int, stop: int) -> None:
    path = source / file_names.txn_index_file(segment.base)
    if not path.exists():
        return
    entries = AbortedTransactions.from_bytes(path.read_bytes(), segment.base, str(path), segment.next_base)
    in_range = [entry for entry in entries.since(start) if entry.marker_offset < stop]
    if in_range:  # Kafka writes no empty transaction index
        (folder / file_names.txn_index_file(start)).write_bytes(encode_txn_index(in_range))


def _copy_epochs(source: Path, folder: Path) -> None:
    if (source / LEADER_EPOCH_CHECKPOINT).exists():
        shutil.copyfile(source / LEADER_EPOCH_CHECKPOINT, folder / LEADER_EPOCH_CHECKPOINT)

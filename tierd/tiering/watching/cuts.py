"""Parts of segments, as files of their own: replicas close their segments at other offsets than the leader before did.

Made in a folder of tierd's where nothing else lies; made anew after a crash. Blocking.
"""

import os
import shutil
from dataclasses import replace
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.remote.open import Bucket
from tierd.storage import names
from tierd.storage.aborted import AbortedEntries
from tierd.storage.scan import read_header
from tierd.storage.txnindex import encode_txn_index
from tierd.storage.view import SegmentView
from tierd.tiering.restore.pieces import piece_below, whole
from tierd.tiering.restore.segment import fetch_segment
from tierd.tiering.segments import RemoteSegment
from tierd.tiering.sidecars import EPOCHS_FILE
from tierd.tiering.snapshots import snapshot_at
from tierd.tiering.watching.pin_files import copy_bytes


def cut_out(disk: Disk, source: Path, folder: Path, segment: SegmentView, start: int, stop: int) -> SegmentView:
    """What *segment*, whose files lie in *source*, has of offsets [start, stop), as a segment in *folder*.

    Its sparse indexes are not made: the copier makes them out of the batches. Raises CorruptFile when a batch lies
    across one of them, OSError.
    """
    _begin(folder)
    path = source / names.log_file(segment.base)
    reader = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        position = _position(reader, segment, start, str(path))
        end = segment.size_bytes if stop == segment.next_base else _position(reader, segment, stop, str(path))
        copy_bytes(disk, reader, position, end, folder / names.log_file(start))
    finally:
        os.close(reader)
    _aborts(source, folder, segment, start, stop)
    _epochs(source, folder)
    _snapshot(source, folder, segment, stop, end)
    return SegmentView(
        base=start,
        next_base=stop,
        size_bytes=end - position,
        largest_timestamp_ms=segment.largest_timestamp_ms,
        append_ms=segment.append_ms,
    )


def shorten(disk: Disk, folder: Path, segment: SegmentView, stop: int) -> None:
    """Put what *segment* has below offset *stop* in its place in *folder*, durably; the log last, so that it can be
    done again after a crash. No file is written into: it may be Kafka's. Raises as `cut_out`, DiskFull."""
    made = folder.with_name(f"{folder.name}{names.TMP}")
    try:
        cut_out(disk, folder, made, segment, segment.base, stop)
        disk.set_mtime(made / names.log_file(segment.base), segment.append_ms)
        files = (names.index_file, names.time_index_file, names.txn_index_file, names.log_file)
        for name in (names.snapshot_file(stop), *(file(segment.base) for file in files)):
            if (made / name).exists():
                disk.fsync_file(made / name)
                disk.replace(made / name, folder / name)
            elif (folder / name).exists():
                disk.unlink(folder / name)
            disk.fsync_dir(folder)
    finally:
        shutil.rmtree(made, ignore_errors=True)


def fetch_good_part(
    bucket: Bucket, disk: Disk, source: Path, folder: Path, torn: RemoteSegment, stop: int, before: RemoteSegment | None
) -> SegmentView:
    """The records of *torn* below offset *stop*, out of the bucket, as a segment in *folder*.

    *source* has the leader's epochs; *before*: the segment that ends where this one begins. Raises NotFound,
    CorruptFile, KeyMissing, RemoteUnavailable, DiskFull, OSError.
    """
    _begin(folder)
    piece = piece_below(bucket, torn, stop)
    pieces = [piece] if before is None else [whole(before), piece]
    fetch_segment(bucket, disk, folder, pieces, len(pieces) - 1, lambda _: None)
    _epochs(source, folder)
    return SegmentView(
        base=torn.base,
        next_base=stop,
        size_bytes=piece.size_bytes,
        largest_timestamp_ms=torn.largest_timestamp_ms,
        append_ms=torn.append_ms,
    )


def _begin(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)


def _position(fd: int, segment: SegmentView, start: int, where: str) -> int:
    """Where the first batch lies that begins at or behind *start*."""
    position = 0
    while position < segment.size_bytes:
        header = read_header(fd, position, where)
        if header.base_offset >= start:
            return position
        if header.next_offset > start:
            raise CorruptFile(where, position, f"a batch lies across {start}, where a segment of the bucket ends")
        position += header.size_bytes
    return position


def _snapshot(source: Path, folder: Path, segment: SegmentView, stop: int, size_bytes: int) -> None:
    """The producers at *stop*, which lies *size_bytes* into the segment: the part alone would not tell them."""
    before = replace(segment, next_base=stop, size_bytes=size_bytes)
    (folder / names.snapshot_file(stop)).write_bytes(snapshot_at(source, [before], stop))


def _aborts(source: Path, folder: Path, segment: SegmentView, start: int, stop: int) -> None:
    path = source / names.txn_index_file(segment.base)
    if not path.exists():
        return
    entries = AbortedEntries.from_bytes(path.read_bytes(), segment.base, str(path), segment.next_base)
    left = [one for one in entries.since(start) if one.marker_offset < stop]
    if left:  # else there is no such file
        (folder / names.txn_index_file(start)).write_bytes(encode_txn_index(left))


def _epochs(source: Path, folder: Path) -> None:
    if (source / EPOCHS_FILE).exists():
        shutil.copyfile(source / EPOCHS_FILE, folder / EPOCHS_FILE)

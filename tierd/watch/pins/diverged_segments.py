"""Writes the valid prefix of a segment whose later records an unclean election discarded. Blocking.

The files are written to a scratch directory and are rebuilt after a crash.
"""

import shutil
from pathlib import Path

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.disk import Disk
from tierd.base.files import path_exists
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT
from tierd.storage.format.txn_index import encode_txn_index
from tierd.storage.view import SegmentView
from tierd.tiering.download.markerless_transactions import strip_markerless
from tierd.tiering.download.segment_download import fetch_segment
from tierd.tiering.download.segment_prefix import prefix_below, whole_segment
from tierd.tiering.upload.log_boundaries import open_log
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.watch.pins.pin_directory import copy_bytes


def truncate_pinned_segment(
    disk: Disk, folder: Path, segment: SegmentView, stop: int, *, source: Path | None = None
) -> None:
    """Durably replace *segment* in *folder* with its part before offset *stop*, read from there or from *source*.

    Files are replaced, never modified, because they may be linked to Kafka's. The log is replaced last, so the
    operation can be repeated after a crash. Raises CorruptFile, DiskFull, OSError.
    """
    scratch = folder.with_name(f"{folder.name}{file_names.TMP}")
    try:
        _copy_prefix(disk, source or folder, scratch, segment, stop)
        disk.set_mtime(scratch / file_names.log_file(segment.base), segment.append_ms)
        files = (file_names.index_file, file_names.time_index_file, file_names.txn_index_file, file_names.log_file)
        for name in (file_names.snapshot_file(stop), *(file(segment.base) for file in files)):
            if path_exists(scratch / name):
                disk.fsync_file(scratch / name)
                disk.replace(scratch / name, folder / name)
            elif path_exists(folder / name):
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
    strip_markerless(disk, folder / file_names.txn_index_file(diverged.base))
    if path_exists(source / LEADER_EPOCH_CHECKPOINT):
        disk.write_new(folder / LEADER_EPOCH_CHECKPOINT, (source / LEADER_EPOCH_CHECKPOINT).read_bytes())
    return SegmentView(
        base=diverged.base,
        next_base=stop,
        size_bytes=prefix.size_bytes,
        largest_timestamp_ms=diverged.largest_timestamp_ms,
        append_ms=diverged.append_ms,
    )


def _recreate(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(0o700, parents=True)


def _copy_prefix(disk: Disk, source: Path, folder: Path, segment: SegmentView, stop: int) -> None:
    """Write the part of *segment* before offset *stop* to *folder*. The uploader builds the offset and time indexes."""
    _recreate(folder)
    prefix = SegmentSlicer(source, segment).slice(segment.base, stop)
    with open_log(source, segment.base) as file:
        copy_bytes(disk, file.fd, 0, prefix.size_bytes, folder / file_names.log_file(segment.base))
    disk.write_new(folder / file_names.snapshot_file(stop), prefix.snapshot)
    if prefix.aborted:  # Kafka writes no empty transaction index
        disk.write_new(folder / file_names.txn_index_file(segment.base), encode_txn_index(list(prefix.aborted)))

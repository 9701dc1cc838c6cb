"""Replaces batches of a downloaded segment. Blocking."""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.storage.format.file_names import TMP, Suffix, log_file, segment_file
from tierd.storage.format.segment_scan import pread, scan_segment
from tierd.tiering.download.segment_download import restore_mtime
from tierd.tiering.download.segment_prefix import SegmentPrefix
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

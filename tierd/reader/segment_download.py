"""Downloads, validates and optionally truncates a segment, and recreates its local files. Blocking."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Self

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, DiskFile, path_exists
from tierd.reader.segments.local_files import read_txn_index
from tierd.reader.segments.log_stream import open_whole_log
from tierd.reader.segments.prefix import SegmentPrefix, producers_before
from tierd.reader.segments.producer_state import summarize_range
from tierd.reader.segments.segment_objects import NO_CACHE, SegmentCache, SegmentObjects
from tierd.reader.verify.content_check import check_content
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.segment_check import expected_segment
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.overlay import find_local_file
from tierd.storage.format.file_names import TMP, Suffix, log_file, segment_file
from tierd.storage.format.indexes import encode_txn_index, parse_txn_index
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.storage.state.producer_state import ProducerStateManager


def truncate_segment(
    disk: Disk, path: Path, prefix: SegmentPrefix, files: IndexFiles, producers: ProducerStateManager
) -> IndexFiles:
    """Durably truncate the validated segment at *path* to *prefix*, and return its truncated index *files*.

    *producers* is the producer state at the start of the segment. Raises CorruptFile, DiskFull, OSError.
    """
    with path.open("rb", buffering=0) as reader:
        scan = scan_segment(reader.fileno(), prefix.size_bytes, prefix.base, str(path))
        summary = summarize_range(scan, str(path), producers, prefix.base, prefix.stop)
    scan.require_whole()
    with closing(disk.open(path)) as file:
        file.truncate(summary.size_bytes)
        file.fsync()
    segment, latest = prefix.segment, summary.latest
    offsets = OffsetEntries.from_bytes(files.offset, segment.base, segment.indexes_key, segment.size_bytes)
    count = bisect_left(offsets.positions, summary.size_bytes)
    del offsets.positions[count:], offsets.relatives[count:]
    times = TimeEntries.from_bytes(files.timestamp, segment.base, segment.indexes_key, segment.next_base)
    count = bisect_left(times.offsets, prefix.stop)
    del times.offsets[count:], times.timestamps[count:]
    if latest is not None and (times.last is None or latest.max_timestamp_ms > times.last[0]):
        times.add(latest.max_timestamp_ms, latest.last_offset)  # as after a segment roll
    aborted = [entry for entry in parse_txn_index(files.transaction or b"") if entry.marker_offset < prefix.stop]
    return replace(
        files,
        offset=offsets.to_bytes(),
        timestamp=times.to_bytes(),
        producer_snapshot=encode_snapshot(producers.entries()),
        transaction=encode_txn_index(aborted) or None,
    )


def is_restored(folder: Path, prefix: SegmentPrefix) -> bool:
    """Return whether an earlier run restored the segment. The `.log` gets its name only when that is complete. A
    segment in which that run aborted transactions at a gap is downloaded again, because the gap may have closed."""
    path = folder / log_file(prefix.base)
    if not path_exists(path) or path.stat().st_size != prefix.size_bytes:
        return False
    return all(entry.marker_offset < prefix.stop for entry in read_txn_index(folder / _name(prefix, Suffix.TXN_INDEX)))


def restore_mtime(disk: Disk, path: Path, prefix: SegmentPrefix) -> bool:
    """Set the mtime of the log at *path* to its append time. Return whether it has changed and needs an fsync.

    Retention uses the mtime for records without timestamps, and it limits the timestamps of added markers.
    """
    append_ms = prefix.segment.append_ms
    if append_ms <= 0 or path.stat().st_mtime_ns == append_ms * 1_000_000:
        return False
    disk.set_mtime(path, append_ms)
    return True


def fetch_segment(
    bucket: Bucket,
    disk: Disk,
    folder: Path,
    prefixes: Sequence[SegmentPrefix],
    at: int,
    report: Callable[[int], None],
    *,
    cache: SegmentCache = NO_CACHE,
    max_ranges: int | None = None,
) -> None:
    """Create the files of `prefixes[at]` in *folder*. *report* receives the size of each downloaded piece.

    The `.log` gets its name last, when all contents are durable; that name is durable once *folder* is synced. The
    thread must hold no memory reservation. Raises NotFound or CorruptFile if the segment is incomplete; KeyMissing,
    RemoteUnavailable, DiskFull, OSError.
    """
    prefix = prefixes[at]
    segment, path = prefix.segment, folder / (log_file(prefix.base) + TMP)
    if not segment.size_bytes:
        disk.write_new(path, b"")
        _install_files(
            disk, path, prefix, _write_files(disk, folder, prefix, {Suffix.INDEX: b"", Suffix.TIME_INDEX: b""})
        )
        return
    objects = SegmentObjects(bucket, segment, cache.take(segment))
    if prefix.is_whole and _link_local_file(bucket, disk, segment.log_key, path):
        report(segment.size_bytes)
        _install_files(disk, path, prefix, _write_files(disk, folder, prefix, _contents(objects.index_files())))
        return
    manifest = objects.manifest()
    with open_whole_log(bucket, objects, max_ranges) as stream:
        files = objects.index_files()
        disk.write_new(path, b"")
        with closing(disk.open(path)) as file, BackgroundSyncWriter(file, bucket.transfers.group()) as writer:
            pieces = _write_through(writer, stream.pieces(), report)
            for finding in check_content(expected_segment(segment.stem, manifest), pieces, files):
                if finding.verdict is Verdict.FAILURE:
                    raise CorruptFile(segment.stem, 0, finding.reason)
    objects.check_crc(ObjectKind.LOG, stream.crc)
    if not prefix.is_whole:
        files = truncate_segment(disk, path, prefix, files, producers_before(bucket, prefixes, at))
    written = _write_files(disk, folder, prefix, _contents(files))
    del objects, stream, files  # they are not reserved any more, and syncing may take long
    _install_files(disk, path, prefix, written)


def _link_local_file(bucket: Bucket, disk: Disk, key: str, path: Path) -> bool:
    """A segment that was converted from the WAL is already checked and on disk. Return False if it must be copied."""
    if (source := find_local_file(bucket.store, key)) is None:
        return False
    if path_exists(path):
        disk.unlink(path)
    try:
        disk.link_new(source, path)
    except OSError:  # the file system has no hard links
        return False
    return True


def _write_through(
    writer: BackgroundSyncWriter, pieces: Iterator[bytes], report: Callable[[int], None]
) -> Iterator[bytes]:
    for piece in pieces:
        writer.append(piece)
        report(len(piece))
        yield piece


def _contents(files: IndexFiles) -> dict[Suffix, bytes]:
    contents = {Suffix.INDEX: files.offset, Suffix.TIME_INDEX: files.timestamp}
    if files.transaction:
        contents[Suffix.TXN_INDEX] = files.transaction
    if files.producer_snapshot:  # old versions of Aiven's plugin stored none
        contents[Suffix.SNAPSHOT] = files.producer_snapshot
    return contents


def _write_files(disk: Disk, folder: Path, prefix: SegmentPrefix, contents: dict[Suffix, bytes]) -> list[Path]:
    """Write *contents* under their final names. They mean nothing until the `.log` has its name too."""
    if path_exists(txn_index := folder / _name(prefix, Suffix.TXN_INDEX)):
        disk.unlink(txn_index)  # an earlier run may have aborted transactions in it
    paths = [folder / _name(prefix, suffix) for suffix in contents]
    for path, raw in zip(paths, contents.values(), strict=True):
        disk.write_new(path, raw)
    return paths


def _install_files(disk: Disk, log_path: Path, prefix: SegmentPrefix, others: Sequence[Path]) -> None:
    """Sync the temporary `.log` and the segment's other files, and then give the `.log` its final name."""
    folder = log_path.parent
    restore_mtime(disk, log_path, prefix)
    for path in (log_path, *others):
        disk.fsync_file(path)
    disk.fsync_dir(folder)  # after a power failure, a `.log` with its final name must have its indexes
    disk.replace(log_path, folder / log_file(prefix.base))


def _name(prefix: SegmentPrefix, suffix: Suffix) -> str:
    """Return the name of the restored segment's file with *suffix*.

    A producer snapshot is named after the end offset, and other files after the base offset.
    """
    return segment_file(prefix.stop if suffix is Suffix.SNAPSHOT else prefix.base, suffix)


# --- Writes a file sequentially and syncs it meanwhile, so that the final fsync has little left to do.
SYNC_BYTES = 8 * 1024 * 1024


class BackgroundSyncWriter:
    """Appends to an empty *file*, and runs one fsync at a time on *tasks*. Use it from one thread.

    The kernel reports a write error to only one fsync, so `append` or the end of the `with` block raises it. The
    caller must still sync the complete file.
    """

    def __init__(self, file: DiskFile, tasks: Executor) -> None:
        self._file = file
        self._tasks = tasks
        self._size_bytes = self._submitted_bytes = 0
        self._sync: Future[None] | None = None

    def append(self, data: bytes) -> None:
        """Raises DiskFull, OSError."""
        if self._size_bytes - self._submitted_bytes >= SYNC_BYTES and (self._sync is None or self._sync.done()):
            self._finish_sync()
            self._sync, self._submitted_bytes = self._tasks.submit(self._file.fsync), self._size_bytes
        self._file.pwrite(data, self._size_bytes)
        self._size_bytes += len(data)

    def _finish_sync(self) -> None:
        """Wait for a running fsync. Cancel one that has not started, because all threads may be waiting for memory."""
        sync, self._sync = self._sync, None
        if sync is not None and not sync.cancel():
            sync.result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._finish_sync()

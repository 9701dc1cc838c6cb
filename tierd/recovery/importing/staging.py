"""Prepares the files that the uploader reads for one upload of an import. Blocking.

The uploader needs a complete segment under its plain name. A source segment that is used as it is stays in its
directory, or gets symbolic links if that has leftover files or lacks a producer snapshot. Anything else is written
to a temporary file. Nothing here has to survive a crash.
"""

import os
import shutil
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Self

from tierd.base.errors import TierdError
from tierd.base.files import Disk, path_exists
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.segment_download import fetch_segment
from tierd.reader.segments.local_files import read_snapshot, read_valid_txn_index
from tierd.reader.segments.prefix import whole_segment
from tierd.reader.segments.producer_state import select_aborts
from tierd.recovery.importing.source_logs import SourceLog, SourceSegment
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import MAX_RELATIVE, AbortedEntry, encode_txn_index
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.view import SegmentView
from tierd.tiering.upload.index_files import snapshot_at
from tierd.tiering.upload.segment_rewrite import strip_markerless

_COPY_BYTES = 1 << 20


class ByteRange(NamedTuple):
    path: Path
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Upload:
    """One segment to upload: the source's batches with offsets in [start, stop)."""

    sources: tuple[SourceSegment, ...]
    ranges: tuple[ByteRange, ...]
    """One for each of *sources*."""
    start: int
    stop: int
    replaces: CatalogSegment | None = None
    """The archived segment with the same range."""
    merge: bool = False
    """Whether the batches of the archived segment are kept. Nothing is uploaded if the source adds none."""

    @classmethod
    def of(
        cls,
        sources: Sequence[SourceSegment],
        start: int,
        stop: int,
        replaces: CatalogSegment | None = None,
        merge: bool = False,
    ) -> Self:
        """Build the upload of offsets [start, stop) from the segments *sources*.

        Raises CorruptFile if a batch spans *start* or *stop*, OSError.
        """
        ranges = tuple(ByteRange(source.extent.files.path(), *source.byte_range(start, stop)) for source in sources)
        return cls(tuple(sources), ranges, start, stop, replaces, merge)

    @property
    def size_bytes(self) -> int:
        return _size(self.ranges)

    @property
    def is_unchanged(self) -> bool:
        """Whether it is one complete source file, which needs no temporary copy."""
        first = self.sources[0]
        is_whole = (self.start, self.stop) == (first.base, first.next_base) and not self.merge
        return is_whole and first.extent.valid_bytes == first.extent.file_bytes

    @property
    def scratch_bytes(self) -> int:
        """The approximate size of its temporary copy."""
        merged_bytes = self.replaces.remote.size_bytes if self.merge and self.replaces else 0
        return 0 if self.is_unchanged else max(1, self.size_bytes, merged_bytes)

    @property
    def is_certain(self) -> bool:
        """Whether the upload is known to be needed.

        It is False if only a comparison with the archived batches can show whether the source adds any.
        """
        return not self.merge or self.replaces is None or self.size_bytes > self.replaces.remote.size_bytes


class Workspace:
    """A temporary directory for one partition. *root* is created when it is needed; the caller removes it."""

    def __init__(self, root: Path, disk: Disk, log: SourceLog) -> None:
        self._disk = disk
        self._log = log
        self._links, self._staged, self._fetched = root / "source", root / "staged", root / "archived"
        self._linking = threading.Lock()
        bases = [segment.base for segment in log.segments]
        self._is_tidy = not log.files.repairs and log.files.bases[: len(bases)] == bases
        """Whether the source directory has no file that the uploader must not see."""

    def open_transactions(self, offset: int) -> list[tuple[int, int]]:
        """(first offset, producer id) of each transaction that is open at *offset*. Raises CorruptFile, OSError."""
        return open_transactions(parse_snapshot(self._snapshot(offset)))

    def stage(self, upload: Upload, bucket: Bucket) -> tuple[Path, SegmentView] | None:
        """Return the directory and segment to upload; None if the archive already has all of its records. Raises
        CorruptFile, OSError, and what reading the bucket raises."""
        if upload.is_unchanged:
            return self.locate(upload)
        _recreate(self._staged)
        ranges: Sequence[ByteRange] | None = upload.ranges
        indexes = [source.extent.files.path(Suffix.TXN_INDEX) for source in upload.sources]
        if upload.merge and upload.replaces is not None:
            _recreate(self._fetched)
            fetch_segment(bucket, self._disk, self._fetched, [whole_segment(upload.replaces.remote)], 0, lambda _: None)
            ranges = _merge(self._fetched / file_names.log_file(upload.start), upload)
            strip_markerless(self._disk, index := self._fetched / file_names.txn_index_file(upload.start))
            indexes.append(index)
        if ranges is None:
            return None
        if _size(ranges) > MAX_RELATIVE:
            raise TierdError(
                f"cannot replace the segment with offsets {upload.start} to {upload.stop - 1}: it would exceed 2 GiB;"
                " import the topic under another prefix (--remote), with another --state"
            )
        self._concatenate(ranges, self._staged / file_names.log_file(upload.start))
        self._write_indexes(upload, (entry for index in indexes for entry in read_valid_txn_index(index) or ()))
        append_ms = max(source.extent.append_ms for source in upload.sources)
        return self._staged, SegmentView(
            base=upload.start,
            next_base=upload.stop,
            size_bytes=_size(ranges),
            largest_timestamp_ms=None,
            append_ms=max(append_ms, upload.replaces.remote.append_ms if upload.replaces else 0),
        )

    def locate(self, upload: Upload) -> tuple[Path, SegmentView]:
        """Like `stage`, for an upload that `is_unchanged`. Thread-safe."""
        source = self._log.files.directory
        if self._is_tidy and read_snapshot(source, upload.stop) is not None:
            return source, upload.sources[0].view()
        with self._linking:
            self._link_source()
            self._snapshot(upload.stop)
        return self._links, upload.sources[0].view()

    def discard_staged(self) -> None:
        """Delete the temporary copy that `stage` has made."""
        for directory in (self._staged, self._fetched):
            shutil.rmtree(directory, ignore_errors=True)

    def _write_indexes(self, upload: Upload, aborted: Iterable[AbortedEntry]) -> None:
        """Stage the transaction index, producer snapshots and leader epochs.

        The uploader builds the offset and time indexes, and adds aborted transactions that the index lacks.
        """
        start, stop, staged = upload.start, upload.stop, self._staged
        if entries := select_aborts(aborted, start, stop):
            self._disk.write_new(staged / file_names.txn_index_file(start), encode_txn_index(entries))
        if start > self._log.segments[0].base or start in self._log.files.present[Suffix.SNAPSHOT]:
            self._disk.write_new(staged / file_names.snapshot_file(start), self._snapshot(start))
        archived = self._fetched / file_names.snapshot_file(stop)
        keep = upload.merge and upload.sources[-1].next_base < stop and path_exists(archived)
        snapshot = archived.read_bytes() if keep else self._snapshot(stop)
        self._disk.write_new(staged / file_names.snapshot_file(stop), snapshot)
        self._link_epochs(staged)

    def _snapshot(self, offset: int) -> bytes:
        """The producer state at *offset*. Rebuilt snapshots are kept, so that no segment is replayed twice."""
        if self._is_tidy and (raw := read_snapshot(self._log.files.directory, offset)) is not None:
            return raw
        self._link_source()
        return snapshot_at(self._links, self._views_below(offset), offset, self._keep_snapshot)

    def _views_below(self, offset: int) -> Iterator[SegmentView]:
        """Yield the source's segments up to *offset*, which may be within the last one."""
        for segment in self._log.segments:
            if segment.next_base <= offset:
                yield segment.view()
            elif segment.base < offset:
                yield replace(segment.view(), next_base=offset, size_bytes=segment.byte_range(0, offset)[1])

    def _keep_snapshot(self, offset: int, raw: bytes) -> None:
        path = self._links / file_names.snapshot_file(offset)
        path.unlink(missing_ok=True)  # never write through a link to the source
        self._disk.write_new(path, raw)

    def _link_source(self) -> None:
        if path_exists(self._links):
            return
        self._links.mkdir(0o700, parents=True)
        files, bases = self._log.files, {segment.base for segment in self._log.segments}
        for suffix, marks in files.present.items():
            for offset, mark in marks.items():
                if suffix is Suffix.SNAPSHOT or offset in bases:
                    target = files.directory / file_names.segment_file(offset, suffix, mark)
                    (self._links / file_names.segment_file(offset, suffix)).symlink_to(target)
        self._link_epochs(self._links)

    def _link_epochs(self, directory: Path) -> None:
        name = file_names.LEADER_EPOCH_CHECKPOINT
        (directory / name).symlink_to(self._log.files.directory / name)

    def _concatenate(self, ranges: Iterable[ByteRange], target: Path) -> None:
        written = 0
        with closing(self._disk.open(target, create=True)) as writer:
            for path, start, stop in ranges:
                with path.open("rb", buffering=0) as reader:
                    for position in range(start, stop, _COPY_BYTES):
                        piece = os.pread(reader.fileno(), min(_COPY_BYTES, stop - position), position)
                        writer.pwrite(piece, written)
                        written += len(piece)


def _size(ranges: Iterable[ByteRange]) -> int:
    return sum(stop - start for _, start, stop in ranges)


def _recreate(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(0o700, parents=True)


class _Batch(NamedTuple):
    header: BatchHeader
    location: ByteRange


def _merge(archived: Path, upload: Upload) -> list[ByteRange] | None:
    """The batches of both sides in offset order; None if the source adds no record. Raises CorruptFile, and TierdError
    if the two sides have different records at the same offset."""
    old_batches = _batches([ByteRange(archived, 0, archived.stat().st_size)], upload.start)
    new_batches = _batches(upload.ranges, upload.start)
    old, new = next(old_batches, None), next(new_batches, None)
    merged: list[ByteRange] = []
    gained = False
    while chosen := old or new:
        overlap = False
        if old is not None and new is not None:
            overlap = (
                old.header.base_offset < new.header.next_offset and new.header.base_offset < old.header.next_offset
            )
            if overlap:
                _require_same_batch(old.header, new)
                chosen = new if new.header.count > old.header.count else old
            elif new.header.base_offset < old.header.base_offset:
                chosen = new
        gained |= chosen is new
        if merged and (merged[-1].path, merged[-1].stop) == chosen.location[:2]:
            merged[-1] = merged[-1]._replace(stop=chosen.location.stop)
        else:
            merged.append(chosen.location)
        if overlap or chosen is old:
            old = next(old_batches, None)
        if overlap or chosen is new:
            new = next(new_batches, None)
    return merged if gained else None


def _require_same_batch(old: BatchHeader, new: _Batch) -> None:
    """Raise TierdError unless the archived batch *old* and the source's batch *new* are the same, up to compaction.

    Compaction removes records from a batch and sets its delete horizon, but keeps its end and leader epoch.
    """
    header = new.header
    rewritten = old.count != header.count or old.delete_horizon or header.delete_horizon
    same_place = (old.next_offset, old.leader_epoch) == (header.next_offset, header.leader_epoch)
    if not same_place or not (rewritten or old.crc == header.crc):
        raise TierdError(
            f"{new.location.path} and the bucket have different records at offset {header.base_offset}; import this"
            " source under another prefix (--remote), with another --state"
        )


def _batches(ranges: Iterable[ByteRange], base: int) -> Iterator[_Batch]:
    for path, start, stop in ranges:
        with path.open("rb", buffering=0) as file:
            scan = scan_segment(file.fileno(), stop, base, str(path), start=start)
            for position, header in scan:
                yield _Batch(header, ByteRange(path, position, position + header.size_bytes))
            scan.require_whole()

"""The log cleaner: compacts a partition's closed segments into `.cleaned` files. It blocks a worker thread.

The first pass maps each key in the dirty range to its latest offset. The second rewrites all selected segments without
the superseded records. The original segments are only read.
"""

import os
from collections.abc import Buffer, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.base.files import Disk, path_exists
from tierd.storage.compaction.batch_cleaner import (
    BatchCleaner,
    BatchEraser,
    CleaningRules,
    TransactionTracker,
    decompress_payload,
    extract_keys,
    parse_raw_records,
)
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport, EraseJob, SourceSegment
from tierd.storage.compaction.offset_map import OffsetMap
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.storage.format.file_names import Mark, Suffix, parse_segment_file, segment_file
from tierd.storage.format.indexes import MAX_RELATIVE, AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.segment.sparse_index import IndexBuilder

OnGroup = Callable[[CleanedGroup], None]


class CleaningStopped(TierdError):
    """The caller has cancelled the compaction."""


class Cleaner:
    """One compaction run. *stopping* is polled before each batch, and *on_group* receives each finished segment."""

    def __init__(self, job: CleanJob | EraseJob, disk: Disk, on_group: OnGroup, stopping: Callable[[], bool]) -> None:
        self._job = job
        self._disk = disk
        self._on_group = on_group
        self._stopping = stopping
        self._bytes_after = 0

    def run(self) -> CleanReport:
        """Compact the job's segments into `.cleaned` files, one group of adjacent segments at a time.

        Raises CorruptFile, DiskFull, OSError, CleaningStopped. Groups already passed to *on_group* remain valid.
        """
        job = self._job
        remove_cleaned_files(self._disk, job.directory)
        return self._erase(job) if isinstance(job, EraseJob) else self._compact(job)

    def _erase(self, job: EraseJob) -> CleanReport:
        found = [source for source in job.sources if has_erased_keys(job.directory, source, job.keys, self._stopping)]
        for source in found:
            eraser, index = BatchEraser(job.keys), Path(self._path(source, Suffix.TXN_INDEX))
            aborted = parse_txn_index(index.read_bytes(), str(index)) if path_exists(index) else []
            out = self._write_group([source], eraser)
            for entry in aborted:
                out.note_aborted(entry)
            self._bytes_after += out.size_bytes
            self._on_group(replace(self._finish_group([source], out), erased_records=eraser.erased_records))
        before = sum(source.size_bytes for source in found)
        return CleanReport(cleaned_to=0, bytes_before=before, bytes_after=self._bytes_after)

    def _compact(self, job: CleanJob) -> CleanReport:
        offsets = self._build_offset_map(job)
        offsets.close()
        rules = CleaningRules(
            now_ms=job.now_ms,
            delete_retention_ms=job.delete_retention_ms,
            round_stop=job.stop,
            keep_deletes_from=job.keep_deletes_from,
            last_batches={last.producer_id: last for last in job.last_batches},
        )
        cleaner = BatchCleaner(offsets, TransactionTracker(job.aborted), rules)
        reached = [source for source in job.sources if source.base < offsets.stop]
        uploaded = [[source] for source in reached if source.base < job.uploaded_to]
        planned = group_segments(list(map(self._sized, reached[len(uploaded) :])), job.segment_bytes, job.index_bytes)
        self._clean_groups(uploaded + [[sized.source for sized in group] for group in planned], cleaner)
        before = sum(source.size_bytes for source in reached)
        return CleanReport(cleaned_to=offsets.stop, bytes_before=before, bytes_after=self._bytes_after)

    # -- first pass --

    def _build_offset_map(self, job: CleanJob) -> OffsetMap:
        """Map the keys of the dirty range to their latest offsets, until the map is full."""
        offsets = OffsetMap(job.memory_bytes, job.first_dirty)
        transactions = TransactionTracker(job.aborted)
        for source in job.sources:
            is_dirty = source.next_base > job.first_dirty
            if is_dirty and not map_source(job.directory, source, offsets, transactions, self._stopping):
                break
        return offsets

    # -- second pass --

    def _clean_groups(self, planned: Sequence[list[SourceSegment]], cleaner: BatchCleaner) -> None:
        """Flush each segment in a thread while the next one is written, and report them in order."""
        with ThreadPoolExecutor(1, "durable") as durable:
            ready: Future[CleanedGroup] | None = None
            for sources in planned:
                try:
                    written = self._write_group(sources, cleaner)
                except BaseException:
                    self._report(ready)  # the previous group is still valid
                    raise
                before, ready = ready, durable.submit(self._finish_group, sources, written)
                self._report(before)
            self._report(ready)

    def _report(self, ready: Future[CleanedGroup] | None) -> None:
        if ready is not None:
            group = ready.result()
            self._bytes_after += group.size_bytes
            self._on_group(group)

    def _write_group(self, sources: list[SourceSegment], cleaner: BatchFilter) -> CleanedSegmentWriter:
        job = self._job
        needed = sum(source.size_bytes for source in sources)
        if self._disk.free_bytes(job.directory) < needed + job.reserve_bytes:
            raise DiskFull(
                f"cannot compact {job.directory}: {needed} bytes must be free in addition to tierd.disk.reserve.bytes; "
                "free space on this file system"
            )
        base = sources[0].base
        out = CleanedSegmentWriter(self._disk, job.directory, base, job.index_interval_bytes)
        try:
            for source in sources:
                clean_source(job.directory, source, cleaner, out, self._stopping)
        except BaseException:
            out.close()
            remove_marked_files(self._disk, job.directory, base, Mark.CLEANED)
            raise
        return out

    def _finish_group(self, sources: list[SourceSegment], out: CleanedSegmentWriter) -> CleanedGroup:
        append_ms = sources[-1].append_ms
        try:
            out.finish(append_ms)
        except BaseException:
            out.close()
            remove_marked_files(self._disk, self._job.directory, sources[0].base, Mark.CLEANED)
            raise
        return CleanedGroup(
            bases=tuple(source.base for source in sources),
            size_bytes=out.size_bytes,
            append_ms=append_ms,
            has_txn_index=out.has_txn_index,
        )

    def _sized(self, source: SourceSegment) -> SizedSegment:
        index, times = (os.stat(self._path(source, kind)).st_size for kind in (Suffix.INDEX, Suffix.TIME_INDEX))
        return SizedSegment(source, index, times)

    def _path(self, source: SourceSegment, suffix: Suffix) -> str:
        return str(self._job.directory / segment_file(source.base, suffix))


class BatchFilter(Protocol):
    """The interface of `BatchCleaner`."""

    @property
    def aborted(self) -> AbortedEntry | None: ...

    def clean(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None: ...


def iter_source(
    directory: Path, source: SourceSegment, stopping: Callable[[], bool]
) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield every batch of a segment, checking CRCs. Raise CorruptFile unless the whole segment is valid."""
    path = str(directory / segment_file(source.base, Suffix.LOG))
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        scan = scan_segment(fd, source.size_bytes, source.base, path)
        for _, header in scan:
            if stopping():
                raise CleaningStopped(f"compaction of {path} was cancelled")
            yield header, scan.batch(header)
        scan.require_whole()
    finally:
        os.close(fd)


def has_erased_keys(directory: Path, source: SourceSegment, keys: ErasedKeys, stopping: Callable[[], bool]) -> bool:
    """Raises CorruptFile and OSError."""
    where = str(directory / segment_file(source.base, Suffix.LOG))
    return any(keys.are_in(batch, header, where) for header, batch in iter_source(directory, source, stopping))


def map_source(
    directory: Path,
    source: SourceSegment,
    offsets: OffsetMap,
    transactions: TransactionTracker,
    stopping: Callable[[], bool],
) -> bool:
    """Add the committed keys of a segment to the map. Return False if the map is full."""
    where = str(directory)
    for stored_header, stored in iter_source(directory, source, stopping):
        header, batch = _as_v2(stored_header, stored, where) if stored_header.is_legacy else (stored_header, stored)
        if header.control:
            transactions.on_control(header, batch, where)
        elif not transactions.on_data(header) and not _map_keys(batch, header, offsets, where):
            return False
        offsets.stop = max(offsets.stop, header.next_offset)
    offsets.stop = source.next_base
    return True


def clean_source(
    directory: Path,
    source: SourceSegment,
    cleaner: BatchFilter,
    out: CleanedSegmentWriter,
    stopping: Callable[[], bool],
) -> None:
    """Append what *cleaner* keeps of a segment to *out*."""
    where = str(directory / segment_file(source.base, Suffix.LOG))
    for header, batch in iter_source(directory, source, stopping):
        v2_header, v2_batch = _as_v2(header, batch, where) if header.is_legacy else (header, batch)
        kept = cleaner.clean(v2_batch, v2_header, where)
        if kept is v2_batch:
            kept = batch
        if kept is not None:
            out.append(kept, header if kept is batch else parse_header(kept))
        if cleaner.aborted is not None:
            out.note_aborted(cleaner.aborted)


def _as_v2(header: BatchHeader, batch: memoryview, where: str) -> tuple[BatchHeader, memoryview]:
    """Convert a v0 or v1 message to a v2 batch with the same records. The cleaner writes the converted batch only if it
    removes a record or sets a delete horizon. Raises CorruptFile."""
    records = list(iter_records(batch, header, where))
    if records[0].offset != header.base_offset:
        raise CorruptFile(where, 0, f"the compressed message at offset {header.last_offset} overlaps the previous one")
    append_ms = header.max_timestamp_ms if header.log_append_time else None
    converted = encode_batch(records, codec=header.codec, leader_epoch=-1, log_append_time_ms=append_ms)
    return parse_header(converted), memoryview(converted)


def _map_keys(batch: memoryview, header: BatchHeader, offsets: OffsetMap, where: str) -> bool:
    """Add the keys of a data batch to the map. Return False if the map is full. Raises CorruptFile."""
    base, after, count = header.base_offset, header.next_offset, header.count
    if after <= offsets.start:
        return True
    payload = decompress_payload(batch, header, where)
    quick = extract_keys(payload, count) if base >= offsets.start and after == base + count else None
    if quick is None or not quick.dense:
        rows = [(row[2], base + row[0]) for row in parse_raw_records(payload, count, where)]
        keyed = [(key, offset) for key, offset in rows if key is not None and offset >= offsets.start]
        return offsets.put_all([key for key, _ in keyed], [offset for _, offset in keyed])
    if not offsets.put_all(quick.found, range(base, after)):
        return False
    offsets.note_dense(base, after, has_tombstones=quick.tombstones)
    return True


# --- Groups adjacent segments that compaction merges into one, based on their sizes before compaction.
@dataclass(frozen=True, slots=True)
class SizedSegment:
    """A source segment with the current sizes of its index files."""

    source: SourceSegment
    index_bytes: int
    time_index_bytes: int


def group_segments(sources: Sequence[SizedSegment], segment_bytes: int, index_bytes: int) -> list[list[SizedSegment]]:
    """Split *sources* into groups whose logs total at most *segment_bytes*, whose indexes of each kind total at most
    *index_bytes*, and whose relative offsets fit in an index entry."""
    groups: list[list[SizedSegment]] = []
    log_total = index_total = time_total = 0
    for sized in sources:
        source = sized.source
        log_total += source.size_bytes
        index_total += sized.index_bytes
        time_total += sized.time_index_bytes
        is_too_large = log_total > segment_bytes or max(index_total, time_total) > index_bytes
        overflows = groups and source.size_bytes and source.next_base - 1 - groups[-1][0].source.base > MAX_RELATIVE
        if not groups or is_too_large or overflows:
            groups.append([])
            log_total, index_total, time_total = source.size_bytes, sized.index_bytes, sized.time_index_bytes
        groups[-1].append(sized)
    return groups


# --- Writes a compacted segment and its indexes as `.cleaned` files.
_BUFFER_BYTES = 1024 * 1024


class CleanedSegmentWriter:
    """Writes one compacted segment as `.cleaned` files. Append the batches in order, then call `finish`."""

    def __init__(self, disk: Disk, directory: Path, base: int, interval_bytes: int) -> None:
        self._disk = disk
        self._directory = directory
        self._base = base
        self._interval_bytes = interval_bytes
        self._builder = IndexBuilder(base)
        self._aborted: list[AbortedEntry] = []
        self._buffer = bytearray()
        self.size_bytes = 0
        disk.write_new(self._path(Suffix.LOG), b"")
        self._file = disk.open(self._path(Suffix.LOG))

    def append(self, batch: Buffer, header: BatchHeader) -> None:
        """Append *batch* to the compacted segment and index it. Raises DiskFull, OSError."""
        self._builder.note(
            self.size_bytes, header.size_bytes, header.last_offset, header.max_timestamp_ms, self._interval_bytes
        )
        self.size_bytes += header.size_bytes
        self._buffer += memoryview(batch)
        if len(self._buffer) >= _BUFFER_BYTES:
            self._write()

    def note_aborted(self, entry: AbortedEntry) -> None:
        """Add the `.txnindex` entry for the abort marker appended last."""
        self._aborted.append(entry)

    @property
    def has_txn_index(self) -> bool:
        return bool(self._aborted)

    def finish(self, append_ms: int) -> None:
        """Make the segment and its indexes durable, with *append_ms* as its mtime. Raises DiskFull, OSError."""
        suffixes = self.write_all()
        self._disk.set_mtime(self._path(Suffix.LOG), append_ms)
        self._file.fsync()
        self.close()
        for suffix in suffixes:
            self._disk.fsync_file(self._path(suffix))

    def write_all(self) -> list[Suffix]:
        """Write the rest of the log and its indexes, and return the kinds of the indexes. Raises DiskFull, OSError."""
        self._write()
        self._builder.note_time()
        contents = {
            Suffix.INDEX: self._builder.offsets.to_bytes(),
            Suffix.TIME_INDEX: self._builder.times.to_bytes(),
        }
        if self._aborted:
            contents[Suffix.TXN_INDEX] = encode_txn_index(self._aborted)
        for suffix, raw in contents.items():
            self._disk.write_new(self._path(suffix), raw)
        return list(contents)

    def close(self) -> None:
        self._file.close()

    def _write(self) -> None:
        self._file.pwrite(self._buffer, self.size_bytes - len(self._buffer))
        self._buffer.clear()

    def _path(self, suffix: Suffix) -> Path:
        return self._directory / segment_file(self._base, suffix, Mark.CLEANED)


def remove_marked_files(disk: Disk, directory: Path, base: int, mark: Mark) -> None:
    """Delete the files with *mark* of an abandoned compacted segment. Raises OSError."""
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX):
        with suppress(FileNotFoundError):
            disk.unlink(directory / segment_file(base, suffix, mark))


def remove_cleaned_files(disk: Disk, directory: Path) -> None:
    """Delete the `.cleaned` files of earlier runs, which would make startup undo a later swap. Raises OSError."""
    for name in sorted(os.listdir(directory)):
        file = parse_segment_file(name)
        if file is not None and file.mark is Mark.CLEANED:
            disk.unlink(directory / name)

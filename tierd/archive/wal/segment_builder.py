"""Makes segments of the spooled files of one partition, continuing its archived state. Blocking."""

import hashlib
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import NO_LAYOUT
from tierd.archive.segments.producer_state import load_seed
from tierd.archive.segments.transaction_history import is_markerless
from tierd.archive.wal.converted import ConvertedPartition, ConvertedSegment
from tierd.archive.wal.log_history import LogHistory
from tierd.archive.wal.plan import PartitionPlan
from tierd.archive.wal.segment_indexer import SegmentIndexer
from tierd.archive.wal.spool import SpooledFile
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import subtract, uncovered
from tierd.config.topic_settings import MIB
from tierd.remote.crc import crc32c
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.segment.index_bundle import IndexFiles, join_indexes
from tierd.remote.store_factory import Bucket
from tierd.storage.format.segment_scan import Read, pread, read_header
from tierd.storage.format.txn_index import encode_txn_index


class SegmentBuilder:
    """Methods raise DiskFull, OSError, UnknownFormat, RemoteUnavailable and ObjectArchived."""

    def __init__(
        self, bucket: Bucket, disk: Disk, plan: PartitionPlan, on_segment: Callable[[ConvertedSegment], None]
    ) -> None:
        self._bucket = bucket
        self._disk = disk
        self._plan = plan
        self._on_segment = on_segment
        self._history: LogHistory | None = None
        self._segments: list[ConvertedSegment] = []
        self.damage: list[str] = []

    @property
    def needs_history(self) -> bool:
        return self._history is None and bool(self._plan.stored.segments) and not self._plan.holes

    def load_history(self) -> None:
        """Download what the first `add` needs. It may run in another thread before that."""
        self._history = self._find_history(self._plan.stored.end)

    def add(self, file: SpooledFile) -> None:
        """Add the next file. An invalid batch splits it."""
        rest: SpooledFile | None = file
        while rest is not None:
            rest = self._add_valid_prefix(rest)

    def finish(self) -> ConvertedPartition:
        self._history = None
        spans = [(segment.entry.base, segment.entry.next_base) for segment in self._segments]
        return ConvertedPartition(plan=self._plan, segments=self._segments, lost=subtract(self._plan.added, spans))

    def _add_valid_prefix(self, file: SpooledFile) -> SpooledFile | None:
        history = self._continue_at(file.base)
        if not file.size_bytes:
            history.close_segment(file.stop)
            self._publish(self._describe_range(file, 0))
            return None
        rest = None
        with closing(self._disk.open(file.path)) as handle:
            read = pread(handle.fd)
            indexer = SegmentIndexer(read, file.base, file.stop, history, str(file.path))
            if (error := indexer.run(file.size_bytes)) is not None:
                where = f"offset {indexer.next_offset} of {self._plan.key}"
                self.damage.append(f"the write-ahead log has an invalid batch at {where}: {error.reason}")
                rest = self._copy_rest(file, read, indexer)
                handle.truncate(indexer.size_bytes)
                file = replace(file, stop=indexer.next_offset, size_bytes=indexer.size_bytes)
            segment = self._write_indexes(file, indexer, history) if file.size_bytes else None
        if segment is None:
            self._disk.unlink(file.path)
        else:
            self._publish(segment)
        return rest

    def _copy_rest(self, file: SpooledFile, read: Read, indexer: SegmentIndexer) -> SpooledFile | None:
        """Copy the batches after the invalid one, if its length leads to them."""
        try:
            start = indexer.size_bytes + read_header(read, indexer.size_bytes).size_bytes
            base = read_header(read, start).base_offset
        except CorruptFile:
            return None
        if not indexer.next_offset < base < file.stop:
            return None
        rest = replace(file, base=base, size_bytes=0)
        for position in range(start, file.size_bytes, MIB):
            rest.append(self._disk, memoryview(read(position, MIB)))
        return rest

    def _continue_at(self, base: int) -> LogHistory:
        history = self._history = self._find_history(base)
        if history.next_offset < base:
            purged = [(gap.start, gap.stop) for gap in self._plan.stored.gaps if gap.purged_by is not None]
            first_undeleted = max(history.next_offset, self._plan.log_start)
            lost = uncovered(purged, first_undeleted, base)
            history.skip_gap(is_loss=bool(lost))
        return history

    def _find_history(self, offset: int) -> LogHistory:
        """Return the state after the last converted or archived segment below *offset*."""
        earlier: list[RemoteSegment] = []
        for row in self._plan.stored.segments:
            if row.remote.next_base <= offset:
                is_contiguous = bool(earlier) and earlier[-1].next_base == row.remote.base
                earlier = [*earlier, row.remote] if is_contiguous else [row.remote]
        end = earlier[-1].next_base if earlier else 0
        if self._history is not None and self._history.next_offset >= end:
            return self._history
        return LogHistory(end, load_seed(self._bucket, earlier) if earlier else None)

    def _write_indexes(self, file: SpooledFile, indexer: SegmentIndexer, history: LogHistory) -> ConvertedSegment:
        seed, aborted = history.close_segment(file.stop)
        builder = indexer.builder
        files = IndexFiles(
            offset=builder.offsets.to_bytes(),
            timestamp=builder.times.to_bytes(),
            producer_snapshot=seed.snapshot,
            leader_epoch=seed.leader_epochs,
            transaction=encode_txn_index(aborted) or None,
        )
        body, layout = join_indexes(files)
        segment = self._describe_range(file, indexer.crc)
        self._disk.write_new(segment.indexes_path, body)
        entry = replace(
            segment.entry,
            index_sizes=tuple(part.length for part in layout.parts()),
            largest_timestamp_ms=None if builder.max_timestamp_ms < 0 else builder.max_timestamp_ms,
            largest_timestamp_offset=indexer.find_largest_timestamp_offset(),
            records=indexer.records,
            indexes_crc=crc32c(body),
            epochs=history.list_epochs_from(file.base),
        )
        hidden = tuple((item.first_offset, item.marker_offset + 1) for item in aborted if is_markerless(item))
        return replace(segment, entry=entry, layout=layout, hidden=hidden)

    def _describe_range(self, file: SpooledFile, crc: int) -> ConvertedSegment:
        part = self._plan.part
        content = f"{part.topic_id} {part.partition} {file.base} {file.stop} {file.size_bytes} {crc}"
        entry = HeadEntry(
            base=file.base,
            next_base=file.stop,
            segment_id=Uuid(hashlib.sha256(content.encode()).digest()[:16]),
            size_bytes=file.size_bytes,
            index_sizes=(),
            append_ms=file.append_ms,
            log_crc=crc,
        )
        return ConvertedSegment(part=part, topic=self._plan.topic, entry=entry, layout=NO_LAYOUT, log_path=file.path)

    def _publish(self, segment: ConvertedSegment) -> None:
        self._segments.append(segment)
        self._on_segment(segment)

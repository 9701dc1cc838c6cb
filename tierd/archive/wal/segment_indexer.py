"""Checks and indexes the batches of a spooled file in one pass. Blocking."""

from tierd.archive.wal.log_history import LogHistory
from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import KIB, MIB
from tierd.remote.crc import crc32c
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.batch_walk import index_run
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import Read, read_header, scan_segment
from tierd.storage.segment.sparse_index import IndexBuilder

_INDEX_INTERVAL_BYTES = 4 * KIB
_BLOCK_BYTES = 2 * MIB


class SegmentIndexer:
    """Describes the leading valid batches of a segment with offsets [base, stop), and adds them to *history*."""

    def __init__(self, read: Read, base: int, stop: int, history: LogHistory, where: str) -> None:
        self._read = read
        self._base = base
        self._stop = stop
        self._history = history
        self._where = where
        self._largest_at = -1
        self.builder = IndexBuilder(base)
        self.next_offset = base
        self.size_bytes = self.records = self.crc = 0

    def run(self, size_bytes: int) -> CorruptFile | None:
        """Return the error of the first invalid batch. Raise UnknownFormat or OSError."""
        try:
            while self.size_bytes < size_bytes:
                if not self._add_run(size_bytes):
                    self._add_singly(size_bytes)
        except UnknownFormat:
            raise
        except CorruptFile as error:
            return error
        finally:
            self.builder.note_time()
        return None

    def find_largest_timestamp_offset(self) -> int | None:
        if self._largest_at < 0:
            return None
        header = read_header(self._read, self._largest_at)
        try:
            records = iter_records(self._read(self._largest_at, header.size_bytes), header)
            return next((item.offset for item in records if item.timestamp_ms == header.max_timestamp_ms), None)
        except CorruptFile:
            return None

    def _add_singly(self, size_bytes: int) -> None:
        """Index or report the batches that no run takes. Stop after the first one of the current format."""
        scan = scan_segment(self._read, size_bytes, self._base, self._where, start=self.size_bytes)
        scan.next_offset = self.next_offset
        for position, header in scan:
            if header.next_offset > self._stop:
                raise CorruptFile(self._where, position, f"a batch ends after offset {self._stop}")
            batch, largest_ms = scan.batch(header), header.max_timestamp_ms
            if largest_ms > self.builder.max_timestamp_ms:
                self._largest_at = position
            self.builder.note(position, header.size_bytes, header.last_offset, largest_ms, _INDEX_INTERVAL_BYTES)
            self._history.add(header, batch)
            self._advance(batch, header.next_offset, header.count)
            if not header.is_legacy:
                return
        scan.require_whole()

    def _add_run(self, size_bytes: int) -> bool:
        block = memoryview(self._read(self.size_bytes, min(_BLOCK_BYTES, size_bytes - self.size_bytes)))
        run = index_run(
            block,
            self.builder.state,
            floor=self.next_offset,
            ceiling=self._stop,
            position=self.size_bytes,
            epoch=self._history.leader_epoch,
            interval_bytes=_INDEX_INTERVAL_BYTES,
        )
        if not run.size_bytes:
            return False
        self.builder.note_run(run)
        for at in run.producer_batches:
            header = parse_header(block, at)
            self._history.add(header, block[at : at + header.size_bytes])
        self._largest_at = max(self._largest_at, run.largest_at)
        self._advance(block[: run.size_bytes], run.next_offset, run.records)
        return True

    def _advance(self, batches: memoryview, next_offset: int, records: int) -> None:
        self.crc = crc32c(batches, self.crc)
        self.size_bytes += len(batches)
        self.next_offset = next_offset
        self.records += records

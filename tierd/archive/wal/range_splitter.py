"""Distributes the data of a WAL object to its partitions, in runs of whole batches. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from tierd.archive.wal.chunk_reader import Chunk
from tierd.base.errors import CorruptFile, TierdError
from tierd.remote.wal.chunks import CHUNK_BYTES
from tierd.remote.wal.tables import RangeRow
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.batch_walk import find_last_whole_batch

RangeSink = Callable[[int, int, memoryview, int], None]
"""Receives offsets [start, stop), their unchecked batches, and the time of the last append."""

_EMPTY = memoryview(b"")


class RangeSplitter:
    """A range loses its batches from its first damaged chunk on."""

    def __init__(self, key: str, chunks: Iterator[Chunk]) -> None:
        self.error: TierdError | None = None
        """The first damage."""
        self._key = key
        self._chunks = chunks
        self._chunk = _EMPTY
        """Empty if it is damaged."""
        self._chunk_at = -CHUNK_BYTES

    def split(self, rows: Iterable[RangeRow], sinks: Mapping[bytes, RangeSink]) -> None:
        """*sinks* has the row keys of the wanted partitions."""
        end = 0
        chunk, chunk_at, chunk_end = _EMPTY, 0, 0
        for key, start, stop, size_bytes, append_ms in rows:
            at = end
            end += size_bytes
            if (sink := sinks.get(key)) is None:
                continue
            if end <= chunk_end or not size_bytes:
                sink(start, stop, chunk[at - chunk_at : end - chunk_at], append_ms)
                continue
            for run in self._read_runs(start, stop, at, end):
                sink(*run, append_ms)
            chunk, chunk_at, chunk_end = self._chunk, self._chunk_at, self._chunk_at + len(self._chunk)

    def _read_runs(self, start: int, stop: int, at: int, end: int) -> Iterator[tuple[int, int, memoryview]]:
        """Yield the range at bytes [at, end) in parts of about one chunk."""
        pending = bytearray()
        while piece := self._read_from(at)[: end - at]:
            pending += piece
            at += len(piece)
            if at == end:
                yield start, stop, memoryview(pending)
                return
            last_at, whole_bytes = find_last_whole_batch(memoryview(pending))
            if not whole_bytes:
                continue
            try:
                next_offset = parse_header(pending, last_at).next_offset
            except CorruptFile:
                continue  # the sink finds the invalid batch
            if start < next_offset < stop:
                yield start, next_offset, memoryview(pending)[:whole_bytes]
                start, pending = next_offset, pending[whole_bytes:]

    def _read_from(self, at: int) -> memoryview:
        """Return the rest of the chunk that has byte *at*."""
        while self._chunk_at + CHUNK_BYTES <= at:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise CorruptFile(self._key, 0, "the ranges exceed the size of the data")
            self._chunk_at += CHUNK_BYTES
            if isinstance(chunk, memoryview):
                self._chunk = chunk
            else:
                self._chunk, self.error = _EMPTY, self.error or chunk
        return self._chunk[at - self._chunk_at :]

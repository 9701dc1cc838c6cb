"""Distributes the data of a WAL object to its partitions, in runs of whole batches. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from tierd.archive.wal.chunk_reader import Chunk
from tierd.base.errors import CorruptFile, TierdError
from tierd.remote.wal.chunks import CHUNK_BYTES
from tierd.remote.wal.tables import RangeRow
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import LENGTH_END, parse_header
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
        """Pass the data of each row to the sink of its partition. *sinks* has the row keys of the wanted partitions."""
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
        """Yield the range at bytes [at, end) in parts. Only a batch that spans chunks is copied."""
        while run := self._read_from(at)[: end - at]:
            if len(run) < end - at:
                last_at, whole_bytes = find_last_whole_batch(run)
                run = run[:whole_bytes] or self._join_batch(at, end)
            at += len(run)
            if at == end:
                yield start, stop, run
                return
            next_offset = _parse_next_offset(run, last_at)
            if next_offset is None or not start < next_offset < stop:
                self.error = self.error or CorruptFile(self._key, 0, f"a batch after offset {start} is invalid")
                return
            yield start, next_offset, run
            start = next_offset

    def _join_batch(self, at: int, end: int) -> memoryview:
        """Return the batch at byte *at*, or nothing if it is damaged."""
        batch = bytearray()
        if end - at < LENGTH_END or not self._extend(batch, at, LENGTH_END):
            return _EMPTY
        size_bytes = batch_size_at(batch)
        return memoryview(batch) if size_bytes <= end - at and self._extend(batch, at, size_bytes) else _EMPTY

    def _extend(self, batch: bytearray, at: int, size_bytes: int) -> bool:
        while len(batch) < size_bytes and (piece := self._read_from(at + len(batch))):
            batch += piece[: size_bytes - len(batch)]
        return len(batch) == size_bytes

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


def _parse_next_offset(batches: memoryview, at: int) -> int | None:
    try:
        return parse_header(batches, at).next_offset
    except CorruptFile:
        return None

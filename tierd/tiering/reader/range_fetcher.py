"""Downloads byte ranges from the bucket, validates them and writes them to cache files. Runs in worker threads."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from crc32c import crc32c

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.log_output import FailureLogThrottle
from tierd.remote.byte_range import ByteRange
from tierd.remote.errors import KeyMissing, NotFound, PreconditionFailed
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.store import ObjectStore
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.tiering.catalog.etag_check import ConditionalReads, EtagRecorder
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.reader.batch_table import BatchTable, BatchTableBuilder
from tierd.tiering.reader.chunk_decoding import DecoderCache, decode_pieces, decoding_bytes
from tierd.tiering.reader.disk_cache import DiskCache
from tierd.tiering.reader.extent_slots import ExtentName
from tierd.tiering.reader.extents import Extent
from tierd.tiering.reader.glacier_backoff import GlacierBackoff

log = logging.getLogger(__name__)

T = TypeVar("T")

_MAX_TRACKED_OBJECTS = 1000
"""The error counters are reset when this many objects are tracked."""


class SegmentGone(CorruptFile):
    """The object is missing or has been replaced. The segment was either deleted concurrently or lost."""


@dataclass(frozen=True, slots=True)
class FetchedExtent:
    name: ExtentName
    table: BatchTable


class RangeFetcher:
    """Performs range GETs. A corrupt range is downloaded a second time, in case it was damaged in transit."""

    def __init__(
        self, store: ObjectStore, cache: DiskCache, ring: KeyRing, clock: Clock, etags: EtagRecorder | None = None
    ) -> None:
        self._store = store
        self._reads = ConditionalReads(store, etags)
        self._cache = cache
        self._decoders = DecoderCache(self._manifest, ring)
        self._error_counts = FailureLogThrottle(_MAX_TRACKED_OBJECTS)
        self._glacier_backoff = GlacierBackoff(clock)

    def prepare(self, segment: RemoteSegment) -> int:
        """Load the manifest if the segment is compressed or encrypted, and return the memory that `extent` needs.

        A plain segment needs none, because it is streamed to disk in small pieces.
        """
        if segment.stored_bytes is None:
            return 0
        return decoding_bytes(self._retry_if_corrupt(lambda: self._decoders.get(segment)))

    def header(self, segment: RemoteSegment, position: int) -> BatchHeader | None:
        """Download only the batch header at *position* of a plain segment. It is not checked against the batch's CRC.

        Return None if the bytes are not a header.
        """
        raw = self._get(segment, ObjectKind.LOG, ByteRange(position, position + HEADER_BYTES))
        try:
            return parse_header(raw, 0, segment.log_key)
        except CorruptFile:
            return None

    def extent(self, segment: RemoteSegment, extent: Extent) -> FetchedExtent:
        """Download, check and cache *extent*. Raises CorruptFile, ObjectArchived, RemoteUnavailable, DiskFull."""
        return self._retry_if_corrupt(lambda: self._extent(segment, extent))

    def indexes(
        self, segment: RemoteSegment, parts: Sequence[ByteRange], parse: Callable[[list[bytes]], T], *, checked: bool
    ) -> tuple[list[bytes], T]:
        """Download the ascending *parts* of the `.indexes` object, and return them with the result of *parse*. If
        *checked* is true, their integrity is verified by `_get_verified`."""
        span = ByteRange(parts[0].start, parts[-1].stop)

        def attempt() -> tuple[list[bytes], T]:
            raw = self._get_verified(segment, span) if checked else self._get(segment, ObjectKind.INDEXES, span)
            stored = [(raw[part.start - span.start : part.stop - span.start], part.start) for part in parts]
            if segment.key_id is not None:
                transform = self._decoders.get(segment).transform
                stored = [(transform.restore_index(data, segment.indexes_key, at), at) for data, at in stored]
            decoded = [data for data, _ in stored]
            return decoded, parse(decoded)

        return self._retry_if_corrupt(attempt)

    def _get_verified(self, segment: RemoteSegment, span: ByteRange) -> bytes:
        """Download *span* of the `.indexes` object and verify its integrity.

        Neither a range GET nor a transaction index has a checksum, and one flipped bit could expose aborted records as
        committed. The whole object is therefore compared with its CRC-32C. If none was recorded, two reads must agree.
        """
        key, aborts = segment.indexes_key, segment.layout.transaction
        get = partial(self._get, segment, ObjectKind.INDEXES)
        if segment.key_id is not None:
            return get(span)  # each encrypted part is authenticated
        if segment.indexes_crc is not None:
            whole = get(ByteRange(0, segment.indexes_bytes))
            if crc32c(whole) != segment.indexes_crc:
                raise CorruptFile(key, 0, "the object's CRC-32C does not match the one recorded at upload")
            return whole[span.start : span.stop]
        raw = get(span)
        if aborts is not None and aborts.start < span.stop and get(span) != raw:
            raise CorruptFile(key, span.start, "two reads of the same range returned different data")
        return raw

    def _retry_if_corrupt(self, attempt: Callable[[], T]) -> T:
        try:
            return attempt()
        except SegmentGone:
            raise
        except KeyMissing as error:
            if self._error_counts.failed(str(error)) is not None:  # the client sees only that the bucket is unavailable
                log.error("cannot read a remote segment: %s", error)
            raise
        except CorruptFile as error:
            self._log_corruption(error)
        return attempt()

    def _log_corruption(self, error: CorruptFile) -> None:
        """Log the 1st, 2nd, 4th, 8th, ... corrupt range of each object, because clients retry continuously."""
        times = self._error_counts.failed(error.where)
        if times is not None:
            fields = {"object": error.where, "byte": error.position, "times": times}
            log.warning("corrupt range; downloading it again", extra=fields)

    def _extent(self, segment: RemoteSegment, extent: Extent) -> FetchedExtent:
        part = extent.range
        decoder = None if segment.stored_bytes is None else self._decoders.get(segment)
        stored = part if decoder is None else decoder.stored_range(part)

        def use(pieces: Iterator[bytes]) -> FetchedExtent | Extent:
            if decoder is None:
                return self._write_extent(segment, extent, (memoryview(piece) for piece in pieces))
            return self._write_extent(segment, extent, decode_pieces(decoder, pieces, part, segment.log_key))

        def request(etag: str | None) -> FetchedExtent | Extent:
            return self._store.pieces(segment.log_key, stored.start, stored.stop, use, if_match=etag)

        with self._committed_object(segment.log_key, stored.start):
            result = self._reads.run(segment, ObjectKind.LOG, request)
        return result if isinstance(result, FetchedExtent) else self._extent(segment, result)

    def _write_extent(
        self, segment: RemoteSegment, extent: Extent, pieces: Iterable[memoryview]
    ) -> FetchedExtent | Extent:
        """Validate and write each piece while it is still in the CPU cache, without retaining it.

        If an open-ended extent ends within its first batch, cache nothing and return the extent of that batch.
        """
        key, start, stop = segment.log_key, extent.range.start, extent.range.stop
        builder = BatchTableBuilder(key, start, floor=segment.base, ceiling=segment.next_base)
        with self._cache.create() as file:
            for piece in pieces:
                builder.feed(piece)
                file.append(piece)
            if file.size_bytes < extent.range.length:
                raise CorruptFile(key, start + file.size_bytes, f"the object is shorter than {stop} bytes")
            table = builder.table()
            if table is None and extent.open_end and file.size_bytes >= HEADER_BYTES:
                batch_bytes = parse_header(file.read_start(HEADER_BYTES), 0, key).size_bytes
                if start + batch_bytes > segment.size_bytes:
                    raise CorruptFile(key, start, f"a batch of {batch_bytes} bytes exceeds the segment")
                return Extent(ByteRange(start, start + batch_bytes), open_end=False)
            if table is None or not (extent.open_end or table.length == file.size_bytes):
                at = start + (0 if table is None else table.length)
                raise CorruptFile(key, at, f"the batch does not end at the next batch boundary, byte {stop}")
            name = ExtentName(segment.segment_id, start, start + table.length, table.first_offset, table.next_offset)
            file.commit(str(name), table.length)
            return FetchedExtent(name, table)

    def _manifest(self, segment: RemoteSegment) -> bytes:
        with self._committed_object(segment.manifest_key, 0):
            return self._store.get(segment.manifest_key)

    def _get(self, segment: RemoteSegment, kind: ObjectKind, part: ByteRange) -> bytes:
        key = segment.stem + kind
        with self._committed_object(key, part.start):
            data = self._reads.run(
                segment, kind, lambda etag: self._store.get(key, part.start, part.stop, if_match=etag)
            )
        if len(data) != part.length:
            raise CorruptFile(key, part.start + len(data), f"the object is shorter than {part.stop} bytes")
        return data

    @contextmanager
    def _committed_object(self, key: str, position: int) -> Iterator[None]:
        """Wrap a GET: apply the Glacier backoff, and raise SegmentGone if the object is missing or replaced."""
        try:
            with self._glacier_backoff.guard(key):
                yield
        except NotFound as error:
            raise SegmentGone(key, position, "the object is no longer in the bucket") from error
        except PreconditionFailed as error:
            detail = str(error).removeprefix(f"{key}: ")
            raise SegmentGone(key, position, f"the object has been replaced: {detail}") from error

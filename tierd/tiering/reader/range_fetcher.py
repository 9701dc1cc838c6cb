"""Downloads byte ranges from the bucket, validates them and writes them to cache files. Runs in worker threads."""

import logging
import threading
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import TypeVar

from crc32c import crc32c

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.remote.byte_range import ByteRange
from tierd.remote.errors import KeyMissing, NotFound, PreconditionFailed
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.chunk_decoder import ChunkDecoder, create_chunk_decoder
from tierd.remote.segment.chunk_index import DEFAULT_CHUNK_BYTES
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.segment.manifest import parse_manifest
from tierd.remote.store import PIECE_BYTES, ObjectStore
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.batch_stream import IncrementalBatchCheck
from tierd.tiering.catalog.etag_check import ConditionalReads, EtagRecorder
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.reader.batch_table import BatchTable, BatchTableBuilder, build_batch_table
from tierd.tiering.reader.disk_cache import DiskCache
from tierd.tiering.reader.extent_slots import ExtentName
from tierd.tiering.reader.extents import Extent
from tierd.tiering.reader.glacier_backoff import GlacierBackoff

_MAX_ENTRIES = 256
"""An entry takes about 40 KB for a 1 GiB segment with 1 MiB chunks."""


class ChunkIndexCache:
    """A thread-safe LRU cache of the decoders of compressed or encrypted segments, built from their manifests.
    Concurrent misses fetch the same manifest twice, which is cheap."""

    def __init__(self, get_manifest: Callable[[RemoteSegment], bytes], ring: KeyRing) -> None:
        self._get = get_manifest
        self._ring = ring
        self._entries: OrderedDict[Uuid, ChunkDecoder] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, segment: RemoteSegment) -> ChunkDecoder:
        """Return the segment's decoder, downloading its manifest on a cache miss.

        Raises CorruptFile, KeyMissing and download errors.
        """
        with self._lock:
            decoder = self._entries.get(segment.segment_id)
            if decoder is not None:
                self._entries.move_to_end(segment.segment_id)
                return decoder
        decoder = self._load(segment)
        with self._lock:
            self._entries[segment.segment_id] = decoder
            if len(self._entries) > _MAX_ENTRIES:
                self._entries.popitem(last=False)
        return decoder

    def _load(self, segment: RemoteSegment) -> ChunkDecoder:
        key = segment.manifest_key
        manifest = parse_manifest(self._get(segment), key)
        found = (manifest.segment_id, manifest.size_bytes, manifest.chunks.stored_bytes)
        if found != (segment.segment_id, segment.size_bytes, segment.stored_bytes):
            raise CorruptFile(key, 0, f"the manifest's segment id or sizes differ from the committed ones: {found}")
        return create_chunk_decoder(manifest, self._ring, key)


log = logging.getLogger(__name__)

T = TypeVar("T")

_PIECES_BYTES = 2 * PIECE_BYTES
"""The piece being processed plus the piece being received."""
_MAX_TRACKED_OBJECTS = 1000
"""The error counters are reset when this many objects are tracked."""


class SegmentGone(CorruptFile):
    """The object is missing or has been replaced. The segment was either deleted concurrently or lost."""


def memory_bytes(segment: RemoteSegment, extent: Extent) -> int:
    """Return the memory needed to download *extent*. A compressed or encrypted segment also needs the enclosing chunks
    and one decoded chunk. A plain extent with a known end is streamed to disk."""
    length = extent.range.length
    if segment.stored_bytes is not None:
        return 2 * (length + DEFAULT_CHUNK_BYTES)
    return length if extent.open_end else min(length, _PIECES_BYTES)


@dataclass(frozen=True, slots=True)
class FetchedExtent:
    name: ExtentName
    table: BatchTable


class RangeFetcher:
    """Performs range GETs. A corrupt range is downloaded a second time, in case it was damaged in transit."""

    def __init__(
        self,
        store: ObjectStore,
        cache: DiskCache,
        piece_bytes: int,
        ring: KeyRing,
        clock: Clock,
        etags: EtagRecorder | None = None,
    ) -> None:
        """*piece_bytes* limits the size of a GET, except where more is needed to reach the end of an extent."""
        self._store = store
        self._reads = ConditionalReads(store, etags)
        self._cache = cache
        self._piece_bytes = piece_bytes
        self._chunk_indexes = ChunkIndexCache(self._manifest, ring)
        self._error_counts = FailureLogThrottle(_MAX_TRACKED_OBJECTS)
        self._glacier_backoff = GlacierBackoff(clock)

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
                transform = self._chunk_indexes.get(segment).transform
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
        if segment.stored_bytes is None and not extent.open_end:
            return self._stream_extent(segment, extent.range)
        start, stop = extent.range.start, extent.range.stop
        data = memoryview(self._read_log(segment, extent.range))
        table = build_batch_table(data, segment.log_key, start, floor=segment.base, ceiling=segment.next_base)
        if table is None and extent.open_end and len(data) >= HEADER_BYTES:
            return self._large_batch(segment, start, data)
        if table is None or not (extent.open_end or table.length == len(data)):
            raise _boundary_error(segment, start, stop, table)
        name = _name(segment, start, table)
        self._cache.write(str(name), iter([data[: table.length]]))
        return FetchedExtent(name, table)

    def _stream_extent(self, segment: RemoteSegment, part: ByteRange) -> FetchedExtent:
        """Validate and write each piece while it is still in the CPU cache, without retaining it."""

        def use(pieces: Iterator[bytes]) -> FetchedExtent:
            builder = BatchTableBuilder(segment.log_key, part.start, floor=segment.base, ceiling=segment.next_base)

            def fetched() -> FetchedExtent:
                table = builder.table()
                if table is None or table.length != part.length:
                    raise _boundary_error(segment, part.start, part.stop, table)
                return FetchedExtent(_name(segment, part.start, table), table)

            self._cache.write(lambda: str(fetched().name), map(builder.pass_through, pieces))
            return fetched()

        def request(etag: str | None) -> FetchedExtent:
            return self._store.pieces(segment.log_key, part.start, part.stop, use, if_match=etag)

        with self._committed_object(segment.log_key, part.start):
            return self._reads.run(segment, ObjectKind.LOG, request)

    def _large_batch(self, segment: RemoteSegment, start: int, head: memoryview) -> FetchedExtent:
        """Download the rest of a batch that is larger than the requested range, which returned *head*."""
        header = parse_header(head, 0, segment.log_key)
        if start + header.size_bytes > segment.size_bytes or header.last_offset_delta < 0:
            raise CorruptFile(segment.log_key, start, f"a batch of {header.size_bytes} bytes exceeds the segment")
        check = IncrementalBatchCheck(header)

        def pieces() -> Iterator[memoryview]:
            check.feed(head)
            yield head
            stop = start + header.size_bytes
            for at in range(start + len(head), stop, self._piece_bytes):
                data = self._read_log(segment, ByteRange(at, min(at + self._piece_bytes, stop)))
                check.feed(data)
                yield memoryview(data)

        @cache
        def fetched() -> FetchedExtent:
            exact = check.finish(segment.base)  # the first offset of a v0 or v1 wrapper is known only now
            if exact is None:
                raise CorruptFile(segment.log_key, start, "the CRC of the batch does not match")
            table = BatchTable(
                array("q", [exact.base_offset]), array("q", [exact.next_offset]), array("q", [exact.size_bytes])
            )
            return FetchedExtent(_name(segment, start, table), table)

        self._cache.write(lambda: str(fetched().name), pieces())
        return fetched()

    def _read_log(self, segment: RemoteSegment, part: ByteRange) -> bytes | bytearray:
        """Return the byte range *part* of the log. Of a transformed segment, only the enclosing chunks are read."""
        if segment.stored_bytes is None:
            return self._get(segment, ObjectKind.LOG, part)
        decoder = self._chunk_indexes.get(segment)
        raw = self._get(segment, ObjectKind.LOG, decoder.stored_range(part))
        return decoder.restore(raw, part, segment.log_key)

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


def _boundary_error(segment: RemoteSegment, start: int, stop: int, table: BatchTable | None) -> CorruptFile:
    at = start + (table.length if table is not None else 0)
    return CorruptFile(segment.log_key, at, f"the batch does not end at the next batch boundary, byte {stop}")


def _name(segment: RemoteSegment, start: int, table: BatchTable) -> ExtentName:
    return ExtentName(segment.segment_id, start, start + table.length, table.first_offset, table.next_offset)

"""Reads the manifest, data and index files of one archived segment, and checks what it has read. Blocking."""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Protocol

from tierd.base.errors import CorruptFile
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.segment.chunk_index import find_chunks, plain_chunks
from tierd.remote.format.segment.keyring import ChunkDecoder, KeyRing, create_chunk_decoder
from tierd.remote.format.segment.manifest import IndexFiles, Manifest, SegmentExtras, from_metadata, parse_manifest
from tierd.remote.format.segment.transform import Transform
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ByteRange, ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.metadata_files import parse_epochs

log = logging.getLogger(__name__)

# --- Reads manifests, and keeps what has been read of a segment so that it is not requested again.
_MAX_INDEXES_BYTES = 256 * 1024
"""Up to this size, reading a whole `.indexes` object takes about as long as reading a part."""
_ENTRY_BYTES = 2048
"""The estimated memory for an entry without its indexes."""


class ObjectSource(Protocol):
    """The part of a `Bucket` that reading needs."""

    @property
    def store(self) -> ObjectStore: ...

    @property
    def ring(self) -> KeyRing: ...


def read_manifest(bucket: ObjectSource, stem: str) -> tuple[Manifest, SegmentExtras]:
    """Read the manifest of a segment that is known only by its key. Raises CorruptFile and the store's errors."""
    key = stem + ObjectKind.MANIFEST
    info, raw = bucket.store.get_with_info(key)
    return parse_manifest(raw, key), from_metadata(info.metadata)


@dataclass(frozen=True, slots=True)
class CachedSegment:
    """The parts of a segment that have been read already."""

    manifest: Manifest | None = None
    extras: SegmentExtras = field(default_factory=SegmentExtras)
    decoder: ChunkDecoder | None = None
    indexes: bytes | None = None
    """The stored `.indexes` object. Its checksum has not been compared yet."""


NOTHING_READ = CachedSegment()


class SegmentCache:
    """Keeps what a bucket scan has read of each partition's last segment for a restore. Thread-safe.

    It accepts entries until *limit_bytes* are used. An entry is returned only once, so a retry after a failed check
    reads from the bucket.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._free_bytes = limit_bytes
        self._lock = threading.Lock()
        self._entries: dict[str, CachedSegment] = {}

    def wants_indexes(self, segment: RemoteSegment) -> bool:
        return segment.indexes_bytes <= min(_MAX_INDEXES_BYTES, self._free_bytes - _ENTRY_BYTES)

    def put(self, segment: RemoteSegment, entry: CachedSegment) -> None:
        size_bytes = _ENTRY_BYTES + len(entry.indexes or b"")
        with self._lock:
            if size_bytes <= self._free_bytes:
                self._free_bytes -= size_bytes
                self._entries[segment.stem] = entry

    def take(self, segment: RemoteSegment) -> CachedSegment:
        return self._entries.pop(segment.stem, NOTHING_READ)


NO_CACHE = SegmentCache(0)


# --- The three objects of a segment.
class IndexKind(StrEnum):
    """The files in an `.indexes` object, in stored order. The values are part of the names of cache files."""

    OFFSET = "offset"
    TIMESTAMP = "timestamp"
    PRODUCERS = "producers"
    EPOCHS = "epochs"
    TRANSACTION = "transaction"


class SegmentObjects:
    """The three objects of a segment that is not empty. Every reader of a bucket reads them through this class.

    Methods raise CorruptFile, KeyMissing and the store's errors. `index`, `indexes` and `index_hint` repeat a read that
    appears corrupt. The others do not, because only their callers can check batches and know where to resume.
    The log may be read from several threads once `decoder` has returned.
    """

    def __init__(self, source: ObjectSource, segment: RemoteSegment, cached: CachedSegment = NOTHING_READ) -> None:
        self.segment = segment
        self.cached = cached
        """What has been read so far, and is not requested again."""
        self._source = source

    def manifest(self) -> Manifest:
        """Return the manifest, which must describe the segment."""
        if self.cached.manifest is not None:
            return self.cached.manifest
        segment = self.segment
        manifest, extras = self._request(ObjectKind.MANIFEST, 0, lambda _: read_manifest(self._source, segment.stem))
        found, expected = (
            (item.segment_id, item.base, item.next_base, item.size_bytes, item.stored_bytes)
            for item in (manifest, segment)
        )
        if found != expected:
            raise CorruptFile(segment.manifest_key, 0, f"the manifest describes segment {found}, expected {expected}")
        self.cached = replace(self.cached, manifest=manifest, extras=extras)
        return manifest

    def decoder(self) -> ChunkDecoder:
        """Return the decoder. It needs the manifest only if the segment is compressed or encrypted."""
        if self.segment.stored_bytes is None:
            return ChunkDecoder(plain_chunks(self.segment.size_bytes), Transform())
        if (decoder := self.cached.decoder) is None:
            decoder = self._load_decoder()
            self.cached = replace(self.cached, decoder=decoder)
        return decoder

    def log_range(self, part: ByteRange) -> bytes:
        """Return the decoded bytes of *part* of the log, with one GET."""
        return b"".join(self.decode(part, [self._get(ObjectKind.LOG, self.stored_range(part))]))

    def stream_log[T](self, part: ByteRange, use: Callable[[Iterator[bytes]], T]) -> T:
        """Pass the stored bytes of *part* to *use* as they arrive, and again if the response fails. See `decode`."""
        key, stored, store = self.segment.log_key, self.stored_range(part), self._source.store
        return self._request(
            ObjectKind.LOG, stored.start, lambda etag: store.pieces(key, stored.start, stored.stop, use, if_match=etag)
        )

    def stored_range(self, part: ByteRange) -> ByteRange:
        """Return the range of the `.log` object that contains *part* of the log."""
        return part if self.segment.stored_bytes is None else self.decoder().stored_range(part)

    def decode(self, part: ByteRange, pieces: Iterable[bytes]) -> Iterator[bytes | memoryview]:
        """Yield *part* of the log, given the *pieces* of its stored range. It holds one chunk at a time."""
        if self.segment.stored_bytes is None:
            return _checking_length(pieces, part, self.segment.log_key)
        return decode_chunks(self.decoder(), pieces, part, self.segment.log_key)

    def index[T](self, kind: IndexKind, parse: Callable[[bytes], T]) -> T:
        """Return what *parse* makes of one index file. A file that the segment lacks is empty."""
        return self.indexes([kind], lambda files: parse(files[0]))

    def indexes[T](self, kinds: Sequence[IndexKind], parse: Callable[[list[bytes]], T]) -> T:
        """Like `index`, for several files that are downloaded together. *parse* may raise CorruptFile."""
        return self.retry(lambda: parse(self._read_indexes(kinds)))

    def index_hint(self, part: ByteRange) -> bytes:
        """Return *part* of the `.indexes` object without a checksum. An encrypted part must be a whole file."""
        return self.retry(lambda: self._decrypt(self._get(ObjectKind.INDEXES, part), part))

    def index_files(self, on_crc_mismatch: Callable[[str], None] | None = None) -> IndexFiles:
        """Return all index files. See `check_crc` for *on_crc_mismatch*."""
        raw = self.cached.indexes or self._get(ObjectKind.INDEXES, None)
        self.check_crc(ObjectKind.INDEXES, crc32c(raw), on_crc_mismatch)
        offset, timestamp, snapshot, epochs, transaction = self._split(raw, 0, list(IndexKind))
        return IndexFiles(
            offset=offset,
            timestamp=timestamp,
            producer_snapshot=snapshot,
            leader_epoch=epochs,
            transaction=None if self.segment.layout.transaction is None else transaction,
        )

    def prefetch_indexes(self) -> None:
        """Download the whole `.indexes` object into `cached`."""
        self.cached = replace(self.cached, indexes=self._get(ObjectKind.INDEXES, None))

    def recorded_crc(self, kind: ObjectKind) -> int | None:
        """Return the CRC-32C of a data object from the catalog or else, once it is read, the manifest's metadata."""
        records = (self.segment, self.cached.extras)
        crcs = (item.log_crc if kind is ObjectKind.LOG else item.indexes_crc for item in records)
        return next((crc for crc in crcs if crc is not None), None)

    def check_crc(self, kind: ObjectKind, found: int | None, on_mismatch: Callable[[str], None] | None = None) -> None:
        """Compare *found*, the CRC-32C of a whole object, with the recorded one, if both are known.

        A mismatch is described to *on_mismatch* or, without one, raised as CorruptFile.
        """
        key, recorded = self.segment.stem + kind, self.recorded_crc(kind)
        if found is not None and recorded not in (None, found):
            reason = f"{key} has CRC-32C {found:08x}, but {recorded:08x} was recorded at upload"
            if on_mismatch is None:
                raise CorruptFile(key, 0, reason)
            on_mismatch(reason)

    def retry[T](self, read: Callable[[], T]) -> T:
        """Return the result of *read*, which is repeated from the bucket if it raises CorruptFile."""

        def attempt() -> T:
            try:
                return read()
            except CorruptFile:
                self.cached = NOTHING_READ
                raise

        return retry_if_corrupt(attempt)

    def _load_decoder(self) -> ChunkDecoder:
        return create_chunk_decoder(self.manifest(), self._source.ring, self.segment.manifest_key)

    def _read_indexes(self, kinds: Sequence[IndexKind]) -> list[bytes]:
        parts = [part for kind in kinds if (part := index_range(self.segment, kind)).length]
        if not parts:
            return [b""] * len(kinds)
        span = ByteRange(min(part.start for part in parts), max(part.stop for part in parts))
        is_whole = any(needs_whole_indexes(self.segment, kind) for kind in kinds)
        if is_whole or self.cached.indexes:
            span = ByteRange(0, self.segment.indexes_bytes)
        raw = self.cached.indexes or self._get(ObjectKind.INDEXES, span)
        if is_whole:
            self.check_crc(ObjectKind.INDEXES, crc32c(raw))
        return self._split(raw, span.start, kinds)

    def _split(self, raw: bytes, start: int, kinds: Sequence[IndexKind]) -> list[bytes]:
        """Return the decrypted files of *kinds* from *raw*, which begins at byte *start* of the `.indexes` object."""
        files = []
        for kind in kinds:
            part = index_range(self.segment, kind)
            stored = raw[part.start - start : part.stop - start] if part.length else b""
            is_unchecked = kind is IndexKind.TRANSACTION and is_read_twice(self.segment)
            if is_unchecked and self._get(ObjectKind.INDEXES, part) != stored:
                reason = "two reads of the same range returned different data"
                raise CorruptFile(self.segment.indexes_key, part.start, reason)
            files.append(self._decrypt(stored, part))
        return files

    def _decrypt(self, stored: bytes, part: ByteRange) -> bytes:
        if self.segment.key_id is None:
            return stored
        return self.decoder().transform.restore_index(stored, self.segment.indexes_key, part.start)

    def _get(self, kind: ObjectKind, part: ByteRange | None) -> bytes:
        """Return a stored range, or the whole `.indexes` object, whose checksum the store then compares if it can."""
        key, store = self.segment.stem + kind, self._source.store
        span = () if part is None else (part.start, part.stop)
        expected = ByteRange(0, self.segment.layout.size_bytes) if part is None else part
        raw = self._request(kind, expected.start, lambda etag: store.get(key, *span, if_match=etag))
        return b"".join(_checking_length([raw], expected, key))  # joining one piece does not copy it

    def _request[T](self, kind: ObjectKind, position: int, send: Callable[[str | None], T]) -> T:
        """Run *send*, a GET of the object from byte *position*, with the If-Match value to use."""
        return send(None)


def index_range(segment: RemoteSegment, kind: IndexKind) -> ByteRange:
    """Return where a file is in the `.indexes` object. The range is empty if the segment lacks the file."""
    return dict(zip(IndexKind, segment.layout.parts(), strict=False)).get(kind, ByteRange(0, 0))


def needs_whole_indexes(segment: RemoteSegment, kind: IndexKind) -> bool:
    """Whether a file is read with the whole `.indexes` object, because only that object's CRC-32C can check it.

    A range GET has no checksum. An encrypted file is authenticated, and a producer snapshot has a CRC of its own.
    """
    has_crc = segment.key_id is None and segment.indexes_crc is not None
    return has_crc and kind not in (IndexKind.PRODUCERS, IndexKind.EPOCHS)


def is_read_twice(segment: RemoteSegment) -> bool:
    """Whether the segment has a transaction index without any checksum, as Aiven's plugin writes them.

    One bit flipped in transit could expose aborted records as committed, so two reads of that file must agree.
    """
    has_checksum = segment.key_id is not None or segment.indexes_crc is not None
    return not has_checksum and index_range(segment, IndexKind.TRANSACTION).length > 0


def _checking_length(pieces: Iterable[bytes], expected: ByteRange, key: str) -> Iterator[bytes]:
    """Yield the *pieces* of a response, and then raise CorruptFile unless they add up to the *expected* range."""
    position = expected.start
    for piece in pieces:
        position += len(piece)
        yield piece
    if position != expected.stop:
        size = "shorter" if position < expected.stop else "longer"
        raise CorruptFile(key, position, f"the object is {size} than {expected.stop} bytes")


def decode_chunks(
    decoder: ChunkDecoder, pieces: Iterable[bytes], part: ByteRange, key: str
) -> Iterator[bytes | memoryview]:
    """Yield *part* of a compressed or encrypted log, given the *pieces* of its stored range. Raises CorruptFile."""
    pieces, rest = _checking_length(pieces, decoder.stored_range(part), key), memoryview(b"")
    for chunk in find_chunks(decoder.chunks, part.start, part.stop):
        stored, original = chunk.stored, chunk.original
        fragments, missing_bytes = [], stored.length
        while missing_bytes:
            rest = rest or memoryview(next(pieces))
            fragments.append(rest[:missing_bytes])
            rest, missing_bytes = rest[missing_bytes:], missing_bytes - len(fragments[-1])
        raw = fragments[0] if len(fragments) == 1 else b"".join(fragments)
        del fragments
        decoded = decoder.transform.restore(raw, original.length, key, stored.start)
        start, stop = max(part.start - original.start, 0), part.stop - original.start
        yield decoded if not start and stop >= len(decoded) else memoryview(decoded)[start:stop]
        del raw, decoded
    next(pieces, None)  # reach the end of the response, so that its connection can be reused


# --- Reads a segment's leader epoch checkpoint, which decides between overlapping segments of Aiven's plugin. Blocking.
def read_epoch_checkpoint(bucket: Bucket, segment: RemoteSegment) -> tuple[EpochStart, ...]:
    """Return the segment's leader epoch checkpoint, or no entries if it is unreadable. Raises RemoteUnavailable."""
    objects = SegmentObjects(bucket, segment)
    try:
        entries = objects.index(IndexKind.EPOCHS, lambda raw: parse_epochs(raw, segment.indexes_key))
    except (CorruptFile, KeyMissing, NotFound, ObjectArchived, RequestRefused) as error:
        # A key that is not configured is reported once for the bucket, by the commands that need it.
        level = logging.DEBUG if isinstance(error, KeyMissing) else logging.WARNING
        log.log(level, "cannot read a leader epoch checkpoint; using the epochs in the manifests: %s", error)
        return ()
    return tuple(EpochStart(entry.epoch, entry.start_offset) for entry in entries)

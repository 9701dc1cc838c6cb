"""The `ObjectStore` interface. `tests/contract/` tests its four backends: S3, Azure, file and memory.

Calls block and are thread-safe. Keys include the prefix (see `object_keys.Keys`). After the backend's own bounded
retries, any call may raise RemoteUnavailable or a subclass (Throttled, AccessRefused, BucketMissing,
TransferCorrupted). RequestRefused is final. `get` and `get_with_info` raise LimitExceeded, without reading the
body, for a metadata object beyond its limit (see `size_limit_bytes`).
"""

import os
from collections.abc import Buffer, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from tierd.remote import crc
from tierd.remote.errors import SourceChanged

PART_BYTES = 16 * 1024 * 1024
"""The default size of every part of a multipart upload except the last."""

PIECE_BYTES = 512 * 1024
"""The largest piece that `pieces` yields. It fits in the CPU cache, and the allocator reuses its memory."""


@dataclass(frozen=True, slots=True)
class FileRange:
    """Bytes [start, stop) of an open file, which `put` and `put_part` stream without holding them in memory.

    The descriptor must stay open until the call returns. Its file position is not used, so threads may share it. If the
    file is shorter or its bytes do not match the CRC-32C, the call raises TransferCorrupted and stores nothing.
    """

    fd: int
    start: int
    stop: int

    def __post_init__(self) -> None:
        if not 0 <= self.start <= self.stop:
            raise ValueError(f"invalid file range [{self.start}, {self.stop})")

    @property
    def size_bytes(self) -> int:
        return self.stop - self.start


UploadData = Buffer | FileRange


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectInfo:
    key: str
    size: int
    """In bytes."""
    etag: str
    """An opaque value that changes with the content. Pass it unchanged as `if_match`.

    "" means unknown. A read with `if_match=""` is unconditional; a write with it raises PreconditionFailed.
    """
    modified_ms: int
    """The time of the last write on the bucket's clock. S3 reports whole seconds."""
    crc32c: int | None = None
    """The CRC-32C of the whole object. None in listings, and if the server does not report it."""
    metadata: Mapping[str, str] | None = None
    """User metadata with lowercase names. None if unknown: listings omit it, and copy tools lose it."""
    storage_class: str | None = field(default=None, compare=False)
    """The S3 storage class or Azure access tier, as the server spells it. A HEAD omits S3's default."""
    locked_until_ms: int | None = field(default=None, compare=False)
    """The end of its Object Lock or immutability policy. Listings have neither this nor `has_legal_hold`."""
    has_legal_hold: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class DeleteOutcome:
    key: str
    refused: str | None
    """The server's error code and message if it refused. None if the object was deleted or did not exist."""
    until_ms: int | None = None
    """The time at which the object's lock expires, if the server reports it."""


@dataclass(frozen=True, slots=True)
class UploadInfo:
    """A multipart upload that has been neither completed nor aborted."""

    key: str
    upload_id: str
    started_ms: int


class Upload(Protocol):
    """A multipart upload. The object is not visible until `complete`."""

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        """Upload part *number* (from 1). Parts may be sent in any order and concurrently; a repeated number replaces.

        Every part but the last must have the size given to `begin_upload`. Raise TransferCorrupted on a CRC mismatch.
        """

    def complete(self) -> ObjectInfo:
        """Join the parts, which must be numbered 1 to n. Safe to repeat."""

    def abort(self) -> None:
        """Discard the parts. An upload that no longer exists is not an error."""


class ObjectStore(Protocol):
    """The interface to a bucket. Calls block and are thread-safe; the module docstring lists their errors."""

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        """Store *data* atomically. All readers see it once this returns.

        With *if_none_match*, the key must not exist. With *if_match*, the object must have that ETag; a missing object
        also fails, except on MinIO. Otherwise raise PreconditionFailed. A retry that finds its own bytes, because the
        first response was lost, succeeds. Raise TransferCorrupted if the data does not match *crc32c*.
        """

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> Upload:
        """Begin a multipart upload with parts of *part_bytes* (at least 5 MiB on S3). The last part may be shorter."""

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        """Return bytes [start, stop) of the object, up to its end. The default is the whole object.

        Raise NotFound, PreconditionFailed if the object does not have the ETag *if_match*, or RequestRefused if *start*
        is at or beyond the object's size. A truncated body is never returned.
        """

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        """Like `get`, but stream the bytes to *use* in pieces and return its result.

        If an attempt fails midway, the iterator raises inside *use*, which is then called again from the first byte.
        """

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        """Return a small object together with the metadata and ETag of exactly those bytes. Raise NotFound."""

    def head(self, key: str) -> ObjectInfo:
        """Return the object's metadata. Raise NotFound."""

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        """Yield the objects whose key starts with *prefix* and follows *start_after*, in byte order within a folder.

        The order across folders depends on the server (SeaweedFS lists folder by folder), so use *start_after* only
        within one folder.
        """

    def list_folders(self, prefix: str) -> Iterator[str]:
        """Yield the distinct key prefixes that extend *prefix* up to and including the next "/".

        Some servers still list a folder whose last object was just deleted.
        """

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        """Delete any number of keys, and return one outcome per key, in order. A missing key counts as deleted."""

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]: ...

    def abort_upload(self, key: str, upload_id: str) -> None:
        """Abort an upload from `list_uploads`. An upload that no longer exists is not an error."""

    def now_ms(self) -> int | None:
        """Return the server's time, extrapolated from its `Date` headers, or None before the first response."""

    def close(self) -> None:
        """Interrupt waits and retries, which raise RemoteUnavailable. No call may follow."""


# --- Half-open byte ranges, and their conversion to HTTP's inclusive `Range` header.
@dataclass(frozen=True, slots=True)
class ByteRange:
    """Bytes [start, stop) of an object."""

    start: int
    stop: int

    @property
    def length(self) -> int:
        return self.stop - self.start


def http_range(start: int | None, stop: int | None) -> str | None:
    """Return the `Range` header for bytes [start, stop), or None for the whole object. An empty range is invalid."""
    if start is None and stop is None:
        return None
    first = start or 0
    if stop is None:
        return f"bytes={first}-"
    if stop <= first:
        raise ValueError(f"empty byte range [{first}, {stop})")
    return f"bytes={first}-{stop - 1}"


# --- Reads the data of an upload, which is a buffer or a `FileRange`, and verifies it against the caller's CRC-32C.
FILE_PIECE_BYTES = 256 * 1024
"""The size of one read from a file. Every upload in flight holds one such piece outside the memory budget."""


def size_of(data: UploadData) -> int:
    """Return the size of *data* in bytes."""
    return data.size_bytes if isinstance(data, FileRange) else memoryview(data).nbytes


def verified_pieces(key: str, data: UploadData, crc32c: int, piece_bytes: int = FILE_PIECE_BYTES) -> Iterator[Buffer]:
    """Yield *data* in pieces. A buffer is one piece.

    Raise SourceChanged in place of the last piece if the data does not match *crc32c*. A receiver therefore never gets
    a complete copy of wrong data.
    """
    if not isinstance(data, FileRange):
        _check_crc(key, crc.crc32c(data), crc32c)
        yield data
        return
    position, checksum = data.start, 0
    while True:
        piece = _read_piece(key, data, position, piece_bytes)
        position += len(piece)
        checksum = crc.crc32c(piece, checksum)
        if position == data.stop:
            break
        yield piece
    _check_crc(key, checksum, crc32c)
    yield piece


def _read_piece(key: str, data: FileRange, position: int, piece_bytes: int) -> bytes:
    try:
        piece = os.pread(data.fd, min(piece_bytes, data.stop - position), position)
    except OSError as error:
        raise SourceChanged(f"{key}: cannot read the file to upload: {error.strerror}") from error
    if not piece and position < data.stop:
        raise SourceChanged(f"{key}: the file to upload ends at byte {position} instead of {data.stop}")
    return piece


def _check_crc(key: str, actual: int, expected: int) -> None:
    if actual != expected:
        raise SourceChanged(f"{key}: the data to upload does not match its CRC-32C")

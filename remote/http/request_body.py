"""The request body of a PUT: a buffer or a file range, sent in large pieces.

urllib3 reads a body 16 KiB at a time, which is 65,536 calls per GiB. It accepts more, so `read` returns more.
"""

import base64
import hashlib
import io
from collections.abc import Buffer, Iterator

from tierd.remote.store import FileRange, UploadData
from tierd.remote.upload_data import FILE_PIECE_BYTES, verified_pieces
from tierd.remote.wrappers.rate_limits import RateLimits

PIECE_BYTES = 1024 * 1024
"""The size of one send call. The request timeout applies to the whole call, so it must suit a slow link."""
SMALL_BYTES = 256 * 1024
"""Bodies up to this size are sent without `Expect: 100-continue`, whose round trip would cost more."""


class S3Body:
    """A read-only, rate-limited file over *data*, which must not change until the request has finished."""

    def __init__(self, data: Buffer, limits: RateLimits | None = None) -> None:
        self._limits = limits
        self._piece_bytes = PIECE_BYTES if limits is None else limits.upload_piece(PIECE_BYTES)
        self._view = memoryview(data).cast("B")
        self._size_bytes = len(self._view)
        self._position = 0

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    def read(self, size: int = -1) -> memoryview | bytes:
        """Return the next piece regardless of *size*, or b"" at the end."""
        piece = self._next_piece()
        if self._limits is not None:
            self._limits.upload(len(piece))
        self._position += len(piece)
        return piece or b""

    def _next_piece(self) -> memoryview:
        return self._view[self._position : self._position + self._piece_bytes]

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move the read position. botocore seeks to find the length, and to rewind for a retry."""
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}[whence]
        self._position = start + offset
        return self._position


class S3FileBody(S3Body):
    """The body for a file range. It is read from its start, and is verified as in `verified_pieces`."""

    def __init__(self, key: str, source: FileRange, crc32c: int, limits: RateLimits | None = None) -> None:
        super().__init__(b"", limits)
        self.key = key
        self.source = source
        self._crc32c = crc32c
        self._size_bytes = source.size_bytes
        self._pieces: Iterator[Buffer] = iter(())

    def _next_piece(self) -> memoryview:
        if self._position == 0:
            piece_bytes = min(self._piece_bytes, FILE_PIECE_BYTES)
            self._pieces = verified_pieces(self.key, self.source, self._crc32c, piece_bytes)
        return memoryview(next(self._pieces, b""))


def create_upload_body(key: str, data: UploadData, crc32c: int, limits: RateLimits) -> S3Body | bytearray:
    """Like `create_body`, also for a file range. Raise SourceChanged."""
    if not isinstance(data, FileRange):
        return create_body(data, limits)
    if data.size_bytes <= SMALL_BYTES:
        return bytearray().join(verified_pieces(key, data, crc32c))
    return S3FileBody(key, data, crc32c, limits)


def create_body(data: Buffer, limits: RateLimits | None = None) -> S3Body | bytearray:
    """Return the body of a request. A small body is sent at once, so the sender must apply its rate limit."""
    view = memoryview(data)
    return bytearray(view) if view.nbytes <= SMALL_BYTES else S3Body(view, limits)


def verified_md5(key: str, data: UploadData, crc32c: int) -> str:
    """Return the Content-MD5 header for *data*. Raise SourceChanged unless the same bytes match *crc32c*."""
    digest = hashlib.md5(usedforsecurity=False)
    for piece in verified_pieces(key, data, crc32c):
        digest.update(piece)
    return base64.b64encode(digest.digest()).decode("ascii")


def body_size(body: S3Body | bytearray | None) -> int:
    """Return the size of a `create_body` result, or 0 for a request without a body."""
    if body is None:
        return 0
    return body.size_bytes if isinstance(body, S3Body) else len(body)

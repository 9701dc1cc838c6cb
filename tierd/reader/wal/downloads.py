"""Downloads WAL objects in parallel, and yields their chunks in order. Blocking; memory use is bounded.

Only a missing or corrupt object is damage. All other errors are raised: RemoteUnavailable (including KeyMissing),
RequestRefused (including ObjectArchived) and NewerFormat.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO
from itertools import groupby, repeat

from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import KIB, MIB
from tierd.reader.segments.log_stream import stoppable_group
from tierd.remote.errors import NotFound
from tierd.remote.format.documents import NewerFormat, retry_if_corrupt
from tierd.remote.format.segment.manifest import ManifestEncryption
from tierd.remote.format.segment.transform import Bytes, SegmentCipher
from tierd.remote.format.wal.objects import (
    CHUNK_BYTES,
    CHUNK_HEADER_BYTES,
    MAX_ENCODED_BYTES,
    ChunkCodec,
    Preamble,
    find_intact_chunk,
    parse_preamble,
    parse_stored_bytes,
)
from tierd.remote.format.wal.tables import RANGES, RangeRow, iterate_range_rows
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import Reservation
from tierd.remote.transfer.task_group import TaskGroup

_FRONT_BYTES = 128 * KIB
PIECE_BYTES = 4 * MIB
_SMALL_OBJECT_BYTES = 512 * KIB
_WINDOW_BYTES = 48 * MIB
_MAX_PENDING = 128


@dataclass(frozen=True, slots=True, eq=False)
class WalObject:
    position: WalPosition
    info: ObjectInfo
    preamble: Preamble | NotFound | CorruptFile
    """It has only the section of the ranges."""
    front: Bytes = b""
    """The first bytes after the preamble."""

    def iterate_rows(self) -> Iterator[RangeRow]:
        if not isinstance(self.preamble, Preamble):
            return iter(())
        return iterate_range_rows(self.preamble.sections[RANGES], self.info.key)


def count_front_bytes(info: ObjectInfo, *, expects_data: bool) -> int:
    """Return the size of the first request for an object. It usually includes the whole preamble."""
    return info.size if expects_data and info.size <= _SMALL_OBJECT_BYTES else min(info.size, _FRONT_BYTES)


def read_objects(
    bucket: Bucket,
    objects: Mapping[WalPosition, ObjectInfo],
    is_needed: Callable[[WalObject], bool],
    count_first_bytes: Callable[[ObjectInfo], int],
) -> Generator[tuple[WalObject, Iterator[Chunk] | None]]:
    """Yield each object with its chunks, unless it is unreadable or not needed. They are valid until the next one.

    *count_first_bytes* gives the size of the request for an object's preamble, which precedes *is_needed*.
    """
    ciphers: dict[ManifestEncryption, SegmentCipher] = {}
    with (
        stoppable_group(bucket) as (bucket, group),
        closing(_read_fronts(bucket, group, objects, count_first_bytes)) as fronts,
        closing(_prefetch(bucket, group, _plan_pieces(bucket, fronts, is_needed))) as pieces,
    ):
        for (found, has_data), own in groupby(pieces, key=lambda piece: piece[0]):
            if not has_data:
                yield found, None
                continue
            assert isinstance(found.preamble, Preamble)
            encryption = found.preamble.header.encryption
            if encryption is not None and encryption not in ciphers:
                ciphers = {encryption: bucket.ring.open(encryption, found.info.key)}
            codec = ChunkCodec(found.position, None if encryption is None else ciphers[encryption])
            raw = (found.front if piece is None else piece for _, piece in own)
            yield found, ChunkReader(bucket.store, found.info, found.preamble, codec).read(raw)


def read_preambles(bucket: Bucket, objects: Mapping[WalPosition, ObjectInfo]) -> Generator[WalObject]:
    """Like `read_objects`, without the chunks."""
    count_bytes = partial(count_front_bytes, expects_data=False)
    with closing(read_objects(bucket, objects, lambda _: False, count_bytes)) as results:
        yield from (found for found, _ in results)


def _read_fronts(
    bucket: Bucket,
    group: TaskGroup,
    objects: Mapping[WalPosition, ObjectInfo],
    count_bytes: Callable[[ObjectInfo], int],
) -> Generator[WalObject]:
    def plan() -> Iterator[tuple[None, int, Callable[[], WalObject]]]:
        for position, info in objects.items():
            size_bytes = count_bytes(info)
            yield None, size_bytes, partial(_read_front, bucket, position, info, size_bytes)

    with closing(_prefetch(bucket, group, plan())) as results:
        yield from (found for _, found in results if found is not None)


def _read_front(bucket: Bucket, position: WalPosition, info: ObjectInfo, first_bytes: int) -> WalObject:
    def attempt() -> WalObject:
        buffer = BytesIO(bucket.store.get(info.key, 0, first_bytes) if first_bytes else b"")
        downloaded = first_bytes

        def read(size_bytes: int) -> bytes:
            nonlocal buffer, downloaded
            raw = buffer.read(size_bytes)
            if len(raw) < size_bytes and downloaded < info.size:
                start, downloaded = downloaded, min(downloaded + size_bytes - len(raw) + _FRONT_BYTES, info.size)
                buffer = BytesIO(bucket.store.get(info.key, start, downloaded))
                raw += buffer.read(size_bytes - len(raw))
            return raw

        preamble = parse_preamble(read, info.key, position)
        preamble = replace(preamble, sections={RANGES: preamble.sections.get(RANGES, b"")})
        return WalObject(position, info, preamble, memoryview(buffer.getvalue())[buffer.tell() :])

    try:
        return retry_if_corrupt(attempt)
    except NewerFormat:
        raise
    except (NotFound, CorruptFile) as error:
        return WalObject(position, info, error)


def _plan_pieces(
    bucket: Bucket, fronts: Iterable[WalObject], is_needed: Callable[[WalObject], bool]
) -> Iterator[tuple[tuple[WalObject, bool], int, Callable[[], bytes] | None]]:
    for found in fronts:
        if not isinstance(found.preamble, Preamble):
            yield (found, False), 0, None
            continue
        has_data, downloaded = is_needed(found), found.preamble.size_bytes + len(found.front)
        yield (found, has_data), downloaded, None
        for start in range(downloaded, found.info.size, PIECE_BYTES) if has_data else ():
            stop = min(start + PIECE_BYTES, found.info.size)
            yield (found, True), stop - start, partial(_read_piece, bucket, found.info.key, start, stop)


def _read_piece(bucket: Bucket, key: str, start: int, stop: int) -> bytes:
    try:
        return bucket.store.get(key, start, stop)
    except NotFound:
        return b""  # the chunk reader finds the cause when it reads again


def _prefetch[Item, Result](
    bucket: Bucket, group: TaskGroup, steps: Iterable[tuple[Item, int, Callable[[], Result] | None]]
) -> Generator[tuple[Item, Result | None]]:
    """Run the downloads of *steps*, each an item, its size and an optional download. Yield the results in order.

    The memory has the lowest priority and is never waited for, because the consumer may wait for uploads that need it.
    """
    pending: deque[tuple[Item, int, Future[Result] | None, Reservation | None]] = deque()
    reserve = partial(bucket.transfers.memory.try_reserve, priority=Priority.BACKGROUND)
    used_bytes = 0

    def take() -> tuple[Item, Result | None]:
        nonlocal used_bytes
        item, size_bytes, future, reservation = pending.popleft()
        used_bytes -= size_bytes
        if reservation is not None:
            reservation.release()
        return item, None if future is None else future.result()

    try:
        for item, size_bytes, download in steps:
            while pending and (used_bytes + size_bytes > _WINDOW_BYTES or len(pending) >= _MAX_PENDING):
                yield take()
            while (reservation := reserve(size_bytes)) is None and pending:
                yield take()
            pending.append((item, size_bytes, None if download is None else group.submit(download), reservation))
            used_bytes += size_bytes
            while pending and pending[0][2] is None:
                yield take()
        while pending:
            yield take()
    finally:
        for *_, reservation in pending:
            if reservation is not None:
                reservation.release()


# --- Decodes the chunks of one WAL object, and finds the next intact one after damage. Blocking.
Chunk = memoryview | NotFound | CorruptFile
"""The original bytes, or why they are lost."""


@dataclass(frozen=True, slots=True)
class ChunkReader:
    store: ObjectStore
    info: ObjectInfo
    preamble: Preamble
    codec: ChunkCodec

    @property
    def _count(self) -> int:
        return -(-self.preamble.header.data_bytes // CHUNK_BYTES)

    def read(self, pieces: Iterator[Bytes]) -> Iterator[Chunk]:
        """Yield every chunk, given the bytes after the preamble. From an invalid chunk on, download them again."""
        stream, at = _PieceStream(pieces), self.preamble.size_bytes
        for number in range(self._count):
            try:
                chunk, at = self._decode(stream, number, at)
            except CorruptFile:
                yield from self._read_again(number, at)
                return
            yield chunk

    def _decode(self, stream: _PieceStream, number: int, at: int) -> tuple[memoryview, int]:
        """Return the chunk at byte *at*, and the position of the next one."""
        key, header = self.info.key, stream.read(CHUNK_HEADER_BYTES)
        stored = stream.read(parse_stored_bytes(header, key, at))
        plain = self.codec.decode(number, header, stored, key, at)
        if len(plain) != min(CHUNK_BYTES, self.preamble.header.data_bytes - number * CHUNK_BYTES):
            raise CorruptFile(key, at, f"chunk {number} has the wrong size")
        return memoryview(plain), at + CHUNK_HEADER_BYTES + len(stored)

    def _read_again(self, number: int, at: int) -> Iterator[Chunk]:
        try:
            while number < self._count:
                try:
                    chunk, at = retry_if_corrupt(partial(self._download_chunk, number, at))
                except CorruptFile as error:
                    following, at = self._find_following(number, at)
                    yield from repeat(error, following - number)
                    number = following
                else:
                    yield chunk
                    number += 1
        except NotFound as error:
            yield from repeat(error, self._count - number)

    def _download_chunk(self, number: int, at: int) -> tuple[memoryview, int]:
        return self._decode(_PieceStream(iter([self._get(at, MAX_ENCODED_BYTES)])), number, at)

    def _find_following(self, number: int, at: int) -> tuple[int, int]:
        """Return the number and position of the next intact chunk. Its distance from the end proves its number."""
        while at < self.info.size:
            found = find_intact_chunk(self._get(at + 1, 2 * MAX_ENCODED_BYTES), self.preamble.header.data_bytes)
            if found is None:
                at += MAX_ENCODED_BYTES
                continue
            start = at + 1 + found
            remaining, at = self._follow_headers(start)
            if at == self.info.size and self._count - remaining > number:
                return self._count - remaining, start
        return self._count, at

    def _follow_headers(self, at: int) -> tuple[int, int]:
        """Return how many chunks follow each other from *at* within the object, and where they end."""
        count = 0
        while True:
            try:
                stored_bytes = parse_stored_bytes(self._get(at, CHUNK_HEADER_BYTES), self.info.key, at)
            except CorruptFile:
                return count, at
            stop = at + CHUNK_HEADER_BYTES + stored_bytes
            if not stored_bytes or stop > self.info.size:
                return count, at
            count, at = count + 1, stop

    def _get(self, start: int, size_bytes: int) -> bytes:
        stop = min(start + size_bytes, self.info.size)
        return self.store.get(self.info.key, start, stop) if start < stop else b""


class _PieceStream:
    def __init__(self, pieces: Iterator[Bytes]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")

    def read(self, size_bytes: int) -> Bytes:
        """Return fewer bytes only at the end. Copy them only if they are in several pieces."""
        fragments = []
        while size_bytes > len(self._rest) and (piece := next(self._pieces, None)) is not None:
            fragments.append(self._rest)
            size_bytes -= len(self._rest)
            self._rest = memoryview(piece)
        last, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
        return b"".join([*fragments, last]) if any(fragments) else last

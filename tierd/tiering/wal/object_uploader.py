"""Streams one WAL object from the local files to the bucket. Blocking; one upload at a time."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from tierd.base.clock_verdict import ClockVerdict
from tierd.base.errors import TierdError
from tierd.remote.object_keys import WalPosition
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.segment.transform import Bytes, SegmentCipher
from tierd.remote.wal.chunks import CHUNK_BYTES, ChunkCodec
from tierd.remote.wal.cut import PartitionUpdate
from tierd.remote.wal.preamble import WalHeader, encode_preamble
from tierd.remote.wal.tables import RANGES, STATE, WalRange, encode_ranges, encode_state
from tierd.remote.wal.time_bounds import TIMES, TimeBounds, encode_time_bounds, extend_bound
from tierd.storage.format.batch_header import NO_TIMESTAMP
from tierd.tiering.core.context import TiererContext
from tierd.tiering.upload.encoded_parts import PartBuffer, max_stored_bytes
from tierd.tiering.upload.log_object import MIN_SAVING
from tierd.tiering.upload.multipart import ObjectUpload, is_single_put
from tierd.tiering.upload.upload_window import UploadWindow
from tierd.tiering.wal.range_reader import read_chunks, scan_range
from tierd.tiering.wal.state_table import State

_MAX_PARTS_IN_FLIGHT = 6
"""The parts have the priority of metadata, so that they pass segments. This leaves threads for other metadata."""
_OBJECTS_PER_DATA_KEY = 10_000
"""A recovery needs an RSA operation for each data key."""
_SKIPPED_CHUNKS = 7
"""After a chunk that compression has not shrunk, this many are stored without it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectContent:
    position: WalPosition
    previous: WalPosition | None
    cut_ms: int
    state: State
    partitions: Sequence[PartitionUpdate]
    sections: Mapping[str, bytes]


def require_writable(context: TiererContext) -> None:
    """Raise TierdError if nothing may be uploaded now."""
    if context.paused is not None:
        raise TierdError(str(context.paused))
    if context.stopping or not context.held:
        raise TierdError(context.claim.detail or "the tierer is stopping")


class WalObjectUploader:
    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._window = UploadWindow(context.bucket.transfers, lambda: context.options.remote)
        self._secret: tuple[SegmentCipher, ManifestEncryption] | None = None
        self._objects = 0
        self.time_bounds: TimeBounds = {}
        """Those of the last object that was uploaded."""

    def upload(self, content: ObjectContent) -> int:
        """Return the object's size. Raise TierdError; after UnreadableRange, there is no object."""
        context = self._context
        cipher, encryption = self._choose_secret() or (None, None)
        ranges = [item for partition in content.partitions for item in partition.ranges]
        data_bytes = sum(item.size_bytes for item in ranges)
        time_bounds = self._extend_time_bounds(content) if context.options.remote.scan_timestamps else {}
        verdict = context.clock_guard.anticipate_correction()
        preamble = _build_preamble(content, data_bytes, encryption, time_bounds, verdict)
        plain = read_chunks(ranges, min(data_bytes, CHUNK_BYTES))
        compresses = context.options.remote.compression == "zstd"
        chunks = _encode_chunks(plain, ChunkCodec(content.position, cipher), compresses=compresses)
        with context.bucket.transfers.group(max_running=_MAX_PARTS_IN_FLIGHT) as tasks:
            upload = ObjectUpload(
                store=context.bucket.store,
                tasks=tasks,
                window=self._window,
                clock=context.clock,
                part_bytes=context.options.remote.part_bytes,
                key=context.bucket.keys.wal_object(content.position),
                metadata={},
                check_cancelled=lambda: require_writable(context),
                on_bytes=lambda _: None,
            )
            try:
                self._send(upload, chain([preamble], chunks), len(preamble) + max_stored_bytes(data_bytes, CHUNK_BYTES))
                size_bytes = upload.finish().size
            except BaseException:
                upload.abort()
                raise
        self.time_bounds = time_bounds
        return size_bytes

    def _extend_time_bounds(self, content: ObjectContent) -> TimeBounds:
        """The bounds precede the batches in the object, so this reads the ranges an additional time."""
        bounds = {part: bound for part, bound in self.time_bounds.items() if part in content.state}
        for partition in content.partitions:
            for item in partition.ranges:
                smallest_ms = scan_range(item, scan_timestamps=True) or NO_TIMESTAMP
                bounds[partition.part] = extend_bound(bounds.get(partition.part), item, smallest_ms)
        return bounds

    def _choose_secret(self) -> tuple[SegmentCipher, ManifestEncryption] | None:
        if self._objects % _OBJECTS_PER_DATA_KEY == 0:
            self._secret = self._context.bucket.ring.new_secret()
        self._objects += 1
        return self._secret

    def _send(self, upload: ObjectUpload, pieces: Iterator[Bytes], max_bytes: int) -> None:
        """Pack *pieces*, of which none is empty, into the parts of *upload*."""
        part_bytes = max_bytes if is_single_put(max_bytes, upload.part_bytes) else upload.part_bytes
        rest = memoryview(next(pieces))
        while rest:
            upload.wait_for_window()
            buffer = PartBuffer(self._context.bucket.transfers.memory, part_bytes, 0)
            buffer.use_huge_pages()
            try:
                while rest and buffer.free_bytes:
                    rest = buffer.fill(rest) or memoryview(next(pieces, b""))
            except BaseException:
                buffer.release()
                raise
            upload.add_part(buffer.to_part(), last=not rest)


def _build_preamble(
    content: ObjectContent,
    data_bytes: int,
    encryption: ManifestEncryption | None,
    time_bounds: TimeBounds,
    verdict: ClockVerdict,
) -> bytes:
    header = WalHeader(
        position=content.position,
        previous=content.previous,
        cut_ms=content.cut_ms,
        data_bytes=data_bytes,
        encryption=encryption,
    )
    ranges = (
        WalRange(partition.part, item.start, item.stop, item.size_bytes, verdict.correct_ms(item.append_ms))
        for partition in content.partitions
        for item in partition.ranges
    )
    tables = {
        STATE: encode_state(content.state.values()),
        RANGES: encode_ranges(ranges),
        TIMES: encode_time_bounds(time_bounds),
    }
    return encode_preamble(header, {**tables, **content.sections})


def _encode_chunks(chunks: Iterable[memoryview], codec: ChunkCodec, *, compresses: bool) -> Iterator[Bytes]:
    next_compressed = 0
    for number, plain in enumerate(chunks):
        is_compressed = compresses and number >= next_compressed
        header, stored = codec.encode(number, plain, compresses=is_compressed)
        if is_compressed and len(stored) > (1 - MIN_SAVING) * len(plain):
            next_compressed = number + 1 + _SKIPPED_CHUNKS
        yield header
        yield stored

"""Streams one WAL object from the local files to the bucket. Blocking; one upload at a time."""

import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from tierd.base.clock_guard import ClockVerdict
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.segment.manifest import ManifestEncryption
from tierd.remote.format.segment.transform import Bytes, SegmentCipher
from tierd.remote.format.wal.objects import (
    CHUNK_BYTES,
    TIMES,
    ChunkCodec,
    TimeBounds,
    WalHeader,
    encode_preamble,
    encode_time_bounds,
    extend_bound,
)
from tierd.remote.format.wal.tables import (
    RANGES,
    STATE,
    Cut,
    LocalRange,
    PartitionState,
    PartitionUpdate,
    WalRange,
    encode_ranges,
    encode_state,
)
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.storage.format.batch_header import NO_TIMESTAMP
from tierd.storage.format.file_names import Mark
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.log_object import (
    MIN_SAVING,
    ObjectUpload,
    PartBuffer,
    UploadWindow,
    is_single_put,
    max_stored_bytes,
)

# --- Derives the state of the next object of the write-ahead log from the previous state and a cut. No I/O.
# A cut names only the partitions that have changed, but every state has all rows, so that the newest object alone tells
# a recovery what to expect. A row's `logged_end` changes only if the cut's ranges for it go into the object. The row of
# a partition that is no longer logged stays while the WAL may have records of it that are stored nowhere else.
State = Mapping[PartitionId, PartitionState]


@dataclass(frozen=True, slots=True)
class StateTable:
    rows: State = field(default_factory=dict)
    unlogged: frozenset[PartitionId] = frozenset()
    """The rows of the partitions that the broker does not log now."""

    def apply(self, cut: Cut, epoch: int, names: Mapping[Uuid, str], left_out: Container[PartitionId]) -> StateTable:
        """Return the table after *cut*. A partition whose topic is not in *names* is ignored."""
        if not cut.partitions and not cut.removed:
            return self
        rows = dict(self.rows)
        position = WalPosition(epoch, cut.sequence)
        for update in cut.partitions:
            topic = names.get(update.part.topic_id)
            if topic is None:
                continue
            old = rows.get(update.part) or _create_row(update.part, topic, position)
            if update.part in left_out:
                rows[update.part] = _keep_end(old, update)
            else:
                rows[update.part] = _advance(old, update, epoch)
        unlogged = self.unlogged.union(part for part in cut.removed if part in rows)
        if unlogged:
            unlogged = unlogged.difference(update.part for update in cut.partitions)
        return StateTable(rows, unlogged)

    def prune(self, keeps_row: Callable[[PartitionState], bool]) -> StateTable:
        """Return the table without the unlogged rows that are no longer needed."""
        dropped = {part for part in sorted(self.unlogged) if not keeps_row(self.rows[part])}
        if not dropped:
            return self
        rows = {part: row for part, row in self.rows.items() if part not in dropped}
        return StateTable(rows, self.unlogged - dropped)

    def build_state(self, cut: Cut) -> State:
        """Return the rows to store. An offline partition, or one that lacks a COMMIT marker, may be incomplete."""
        incomplete = filter(None, map(self.rows.get, cut.incomplete))
        # The row of an offline partition comes from the previous run, which may have raised it already.
        unraised = (row for row in incomplete if row.log_end != row.logged_end + 1)
        raised = {row.part: replace(row, log_end=row.log_end + 1) for row in unraised}
        for part, topic, log_end in cut.offline:
            row = raised.get(part) or self.rows.get(part) or _create_row(part, topic, WAL_START)
            if log_end > row.log_end:
                raised[part] = replace(row, log_end=log_end)
        return {**self.rows, **raised} if raised else self.rows


def _create_row(part: PartitionId, topic: str, since: WalPosition) -> PartitionState:
    return PartitionState(part=part, topic=topic, log_start=0, logged_end=0, log_end=0, leader_epoch=-1, since=since)


def _keep_end(old: PartitionState, update: PartitionUpdate) -> PartitionState:
    return replace(old, log_start=update.log_start, log_end=max(update.log_end, old.logged_end))


def _advance(old: PartitionState, update: PartitionUpdate, epoch: int) -> PartitionState:
    """The retry of a stored, unconfirmed cut may take fewer batches. The bucket still has the others."""
    since = old.since if update.since_sequence is None else WalPosition(epoch, update.since_sequence)
    if since == old.since and update.logged_end < old.logged_end:
        return _keep_end(old, update)
    return PartitionState(
        part=old.part,
        topic=old.topic,
        log_start=update.log_start,
        logged_end=update.logged_end,
        log_end=max(update.log_end, update.logged_end),
        leader_epoch=update.leader_epoch,
        since=since,
    )


# --- The upload of one object.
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
    """With it, a reader can tell a lost object from a failed upload."""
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


# --- Reads and checks the local batches of a cut. Blocking.
# The broker may delete, compact or move a file after the cut. The range is then unreadable, or has other offsets.
class UnreadableRange(TierdError):
    """A local file does not have the intact batches that a cut names."""


def read_chunks(ranges: Iterable[LocalRange], chunk_bytes: int = CHUNK_BYTES) -> Iterator[memoryview]:
    """Yield the bytes of *ranges* in chunks, each of which overwrites the previous one. Raise UnreadableRange."""
    buffer, filled = memoryview(bytearray(chunk_bytes)), 0
    for item in ranges:
        validator = BatchValidator(item.start, item.stop, item.path)
        position, end = item.position, item.position + item.size_bytes
        while position < end:
            piece = buffer[filled : filled + end - position]
            _read_piece(item, position, piece, validator)
            position += len(piece)
            filled += len(piece)
            if filled == chunk_bytes:
                yield buffer
                filled = 0
    if filled:
        yield buffer[:filled]


def scan_range(item: LocalRange, *, scan_timestamps: bool) -> int | None:
    """Check the batches of *item*, and return `BatchValidator.smallest_ms`. Raise UnreadableRange."""
    validator = BatchValidator(item.start, item.stop, item.path, scan_timestamps=scan_timestamps)
    buffer, end = memoryview(bytearray(min(item.size_bytes, CHUNK_BYTES))), item.position + item.size_bytes
    for position in range(item.position, end, CHUNK_BYTES):
        _read_piece(item, position, buffer[: end - position], validator)
    return validator.smallest_ms


def find_read_error(ranges: Iterable[LocalRange]) -> str | None:
    try:
        for item in ranges:
            scan_range(item, scan_timestamps=False)
    except UnreadableRange as error:
        return str(error)
    return None


def _open_segment(path: str) -> int:
    try:
        return os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return os.open(path + Mark.DELETED, os.O_RDONLY)  # an evicted file is kept for file.delete.delay.ms


def _read_piece(item: LocalRange, position: int, piece: memoryview, validator: BatchValidator) -> None:
    try:
        fd = _open_segment(item.path)
        try:
            size_bytes = os.preadv(fd, [piece], position)
        finally:
            os.close(fd)
        if size_bytes < len(piece):
            raise CorruptFile(item.path, position + size_bytes, "unexpected end of file")
        validator.feed(piece)
        if position + size_bytes == item.position + item.size_bytes:
            validator.finish()
    except (CorruptFile, OSError) as error:
        reason = error.reason if isinstance(error, CorruptFile) else error.strerror
        offsets = f"offsets {item.start} to {item.stop - 1}"
        raise UnreadableRange(f"cannot read {offsets} from {item.path}: {reason}") from error

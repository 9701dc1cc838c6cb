"""The tables of a WAL object, and the cuts from which the broker and the tierer build them."""

import json
import struct
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import zstandard

from tierd.base.bounded_input import parse_json
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.segment.transform import ZSTD_LEVEL, Transform
from tierd.remote.object_keys import MAX_DOCUMENT_BYTES, WAL_START, Keys, WalPosition

# --- The two tables of every WAL object: the state of all partitions, and the ranges that the object has. No I/O.
STATE, RANGES = "state", "ranges"
"""The names of their sections."""

_NAMES_SIZE = struct.Struct("<I")
_STATE_ROW = struct.Struct("<16sIqqqiIQ")
_RANGE_ROW = struct.Struct("<16sIqqqq")
_KEYED_RANGE_ROW = struct.Struct("<20sqqqq")

RangeRow = tuple[bytes, int, int, int, int]
"""The fields of a `WalRange`, with the partition's `to_row_key`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionState:
    """A partition at the time of a cut."""

    part: PartitionId
    topic: str
    log_start: int
    logged_end: int
    """The bucket has all offsets below this one, in segments or in WAL objects."""
    log_end: int
    """The end of the local log. It exceeds `logged_end` while the partition has a backlog."""
    leader_epoch: int
    """That of the last batch below `logged_end`, or -1 if it is unknown."""
    since: WalPosition = WAL_START
    """Earlier objects are not needed for this partition."""


@dataclass(frozen=True, slots=True)
class WalRange:
    """The whole batches with offsets [start, stop). In a mirror's log, some of these offsets may have no batch."""

    part: PartitionId
    start: int
    stop: int
    size_bytes: int
    append_ms: int
    """The time of the last append."""


def encode_state(partitions: Collection[PartitionState]) -> bytes:
    topics = {state.part.topic_id: state.topic for state in partitions}
    names = json.dumps([[topic, str(topic_id)] for topic_id, topic in topics.items()]).encode()
    return compress_section(b"".join([_NAMES_SIZE.pack(len(names)), names, *map(_pack_state, partitions)]))


def parse_state(raw: bytes, where: str) -> dict[PartitionId, PartitionState]:
    """Raise CorruptFile."""
    plain = decompress_section(raw, where)
    rows_at = _NAMES_SIZE.size + int.from_bytes(plain[: _NAMES_SIZE.size], "little")
    topics = _parse_topics(plain[_NAMES_SIZE.size : rows_at], where)
    found = {}
    for topic_id, number, log_start, logged_end, log_end, epoch, *since in unpack_rows(
        _STATE_ROW, plain[rows_at:], where
    ):
        part = _to_partition(topic_id, number)
        if part.topic_id not in topics or min(log_start, logged_end, log_end) < 0:
            raise CorruptFile(where, 0, f"the state of {part} is invalid")
        found[part] = PartitionState(
            part=part,
            topic=topics[part.topic_id],
            log_start=log_start,
            logged_end=logged_end,
            log_end=log_end,
            leader_epoch=epoch,
            since=WalPosition(*since),
        )
    return found


def encode_ranges(ranges: Iterable[WalRange]) -> bytes:
    return compress_section(b"".join(map(_pack_range, ranges)))


def parse_ranges(raw: bytes, where: str) -> list[WalRange]:
    """Raise CorruptFile."""
    ranges = []
    for topic_id, number, start, stop, size_bytes, append_ms in unpack_rows(
        _RANGE_ROW, decompress_section(raw, where), where
    ):
        if not 0 <= start < stop or size_bytes < 0:
            raise CorruptFile(where, 0, f"the range [{start}, {stop}) of {size_bytes} bytes is invalid")
        ranges.append(WalRange(_to_partition(topic_id, number), start, stop, size_bytes, append_ms))
    return ranges


def iterate_range_rows(raw: bytes, where: str) -> Iterator[RangeRow]:
    """A fast `parse_ranges` that does not check the numbers. An hour can have millions of rows. Raise CorruptFile."""
    return unpack_rows(_KEYED_RANGE_ROW, decompress_section(raw, where), where)


def to_row_key(part: PartitionId) -> bytes:
    return part.topic_id.raw + part.partition.to_bytes(4, "little")


def _pack_state(state: PartitionState) -> bytes:
    part, since = state.part, state.since
    offsets = state.log_start, state.logged_end, state.log_end
    return _STATE_ROW.pack(part.topic_id.raw, part.partition, *offsets, state.leader_epoch, since.epoch, since.sequence)


def _pack_range(item: WalRange) -> bytes:
    part = item.part
    return _RANGE_ROW.pack(part.topic_id.raw, part.partition, item.start, item.stop, item.size_bytes, item.append_ms)


@lru_cache(maxsize=32_768)
def _to_partition(topic_id: bytes, number: int) -> PartitionId:
    """Cached, because most objects name the same partitions."""
    return PartitionId(Uuid(topic_id), number)


def _parse_topics(raw: bytes, where: str) -> dict[Uuid, str]:
    """The names become keys and paths, so each must be valid as a topic folder."""
    try:
        folders = [f"{topic}-{topic_id}/" for topic, topic_id in parse_json(raw, where)]
    except (TypeError, ValueError) as error:
        raise CorruptFile(where, 0, "the list of topics is invalid") from error
    return {topic_id: topic for topic, topic_id in filter(None, map(Keys("").parse_topic_folder, folders))}


def unpack_rows(row: struct.Struct, raw: bytes, where: str) -> Iterator[tuple[Any, ...]]:
    if len(raw) % row.size:
        raise CorruptFile(where, 0, "a table ends within a row")
    return row.iter_unpack(raw)


def compress_section(plain: bytes) -> bytes:
    """The frame has a checksum, because the WAL record has no other."""
    return zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_checksum=True).compress(plain)


def decompress_section(raw: bytes, where: str) -> bytes:
    try:
        size_bytes = zstandard.frame_content_size(raw)
    except zstandard.ZstdError as error:
        raise CorruptFile(where, 0, f"a table is not a zstd frame: {error}") from error
    if not 0 <= size_bytes <= MAX_DOCUMENT_BYTES:
        raise CorruptFile(where, 0, f"a table declares {size_bytes} bytes")
    return Transform(compressed=True).restore(raw, size_bytes, where, 0)


# --- What the broker and the tierer exchange to write the WAL. `tierd/tiering/wal/writer.py` defines the terms.
# A cut is the state of the local logs at one instant.
@dataclass(frozen=True, slots=True)
class WalSection:
    """A named section of a WAL object."""

    name: str
    data: bytes
    is_change: bool
    """If False, it is stored only if an object is written for another reason."""


class LocalRange(NamedTuple):
    """The flushed batches with offsets [start, stop), which begin at byte *position* of a segment's file."""

    path: str
    position: int
    size_bytes: int
    start: int
    stop: int
    append_ms: int


class PartitionUpdate(NamedTuple):
    """The ranges of a partition to upload, and its `PartitionState` once they are in the bucket."""

    part: PartitionId
    log_start: int
    log_end: int
    logged_end: int = 0
    leader_epoch: int = -1
    ranges: tuple[LocalRange, ...] = ()
    since_sequence: int | None = None
    """Set if the partition needs no object before this one any longer."""
    passes_gap: bool = False
    """Whether `logged_end` moves past offsets that the local log has lost."""
    skips_uploaded: bool = False
    """Whether the state begins to rely on segments for offsets that the needed objects do not have."""
    error: str | None = None
    """Why the broker cannot supply the ranges. Only `log_start` and `log_end` count then."""
    is_deleted: bool = False
    """Whether the *error* is only that the topic was deleted after the instant of the cut."""


class OfflineEnd(NamedTuple):
    """The offset up to which an offline partition is known to have acknowledged records."""

    part: PartitionId
    topic: str
    log_end: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """The changes since the last confirmed cut."""

    sequence: int
    cut_ms: int
    partitions: tuple[PartitionUpdate, ...] = ()
    removed: tuple[PartitionId, ...] = ()
    """The partitions that are no longer logged, because they are offline, deleted, retired or not archived."""
    incomplete: tuple[PartitionId, ...] = ()
    """The partitions that lack a COMMIT marker of this cut. Their `log_end` is stored as one higher."""
    offline: tuple[OfflineEnd, ...] = ()
    """They are stored as `log_end`, so that a recovery without these disks reports what it lacks."""
    sections: tuple[WalSection, ...] = ()
    is_full: bool = False
    """Whether the sections must not rely on those of earlier objects."""
    is_forced: bool = False
    """Whether an object is needed even if nothing has changed."""
    needs_claim_check: bool = False
    """Whether a listing of the claims must follow, which proves that any later owner will find the object."""
    needs_record: bool = False
    """Whether the WAL record (`objects.py`) must name the newest object before the cut is confirmed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutResult:
    """The result of writing a cut to the WAL. Without an *error*, the cut is confirmed."""

    position: WalPosition | None = None
    """That of the object, or None if there was nothing to write."""
    left_out: tuple[PartitionId, ...] = ()
    """The partitions whose ranges are not in the object."""
    error: str | None = None
    awaits_bucket: bool = False
    is_paused: bool = False
    needs_open: bool = False
    """Whether the error is that the tierer has restarted, and does not know the earlier cuts."""


@dataclass(frozen=True, slots=True)
class LoggedEnd:
    """The offset below which the bucket has a partition, and the leader epoch of the batch before it."""

    offset: int
    leader_epoch: int

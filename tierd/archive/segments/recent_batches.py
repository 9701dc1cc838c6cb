"""Reads each producer's recent batches from the tail of the archive; a snapshot holds only the last one. Blocking.

With `tierd.acks.durability=bucket`, a lost host has usually stored several batches whose responses were not sent yet.
Their producers resend them to its successor, which must recognize each as a duplicate.
"""

import logging
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import MIB
from tierd.remote.byte_range import ByteRange
from tierd.remote.errors import NotFound, RequestRefused
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import BatchHeader, encode_header
from tierd.storage.format.offset_index import OffsetIndex
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.state.producer_state import RETAINED_BATCHES

log = logging.getLogger(__name__)

TAIL_BYTES = 16 * MIB
"""It must hold what a partition receives between two uploads for waiting producers."""
_MAX_SEGMENTS = RETAINED_BATCHES


def read_recent_batches(bucket: Bucket, segments: Sequence[RemoteSegment], snapshot: bytes) -> tuple[bytes, ...]:
    """Return the last batch headers of each producer, unless *snapshot* has none. Raise RemoteUnavailable."""
    if not parse_snapshot(snapshot):
        return ()
    recent: dict[int, deque[BatchHeader]] = defaultdict(partial(deque, maxlen=RETAINED_BATCHES))
    for segment, tail_bytes in reversed(list(_select_tails(segments))):
        try:
            for header in _iter_headers(bucket, segment, tail_bytes):
                recent[header.producer_id].append(header)
        except (CorruptFile, NotFound, RequestRefused) as error:
            log.warning("cannot read the recent batches of producers, so their retries may be refused: %s", error)
    return tuple(map(encode_header, chain.from_iterable(recent.values())))


def _select_tails(segments: Sequence[RemoteSegment]) -> Iterator[tuple[RemoteSegment, int]]:
    """Yield the newest segments first, each with the number of bytes to read."""
    left_bytes = TAIL_BYTES
    for segment in reversed(segments[-_MAX_SEGMENTS:]):
        if tail_bytes := min(left_bytes, segment.size_bytes):
            yield segment, tail_bytes
        left_bytes -= tail_bytes


def _iter_headers(bucket: Bucket, segment: RemoteSegment, tail_bytes: int) -> Iterator[BatchHeader]:
    objects = SegmentObjects(bucket, segment)
    start = _find_batch_start(objects, segment.size_bytes - tail_bytes)
    with bucket.transfers.memory.reserve(2 * (segment.size_bytes - start)):  # the stored and the decoded bytes
        tail = memoryview(objects.log_range(ByteRange(start, segment.size_bytes)))
        scan = SegmentScan(lambda at, length: tail[at : at + length], len(tail), segment.base, segment.stem)
        yield from (header for _, header in scan if header.has_producer and not header.control)
    scan.require_whole()


def _find_batch_start(objects: SegmentObjects, position: int) -> int:
    if not position:
        return 0
    index = objects.index(IndexKind.OFFSET, lambda raw: OffsetIndex(raw, objects.segment.base))
    entry = index.floor_position(position)
    return 0 if entry is None else entry.position

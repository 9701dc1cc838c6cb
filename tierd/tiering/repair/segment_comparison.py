"""Finds the batches of a local log that the bucket lacks, before a start resets that log to the remote end offset.

The reset quarantines those batches and deletes the others (`storage/log/remote_seed.py`). A batch counts as archived
only on positive evidence from a *confirmed* remote segment (`retention/evictor.py`):

- The remote segment has the offsets, size and largest timestamp of the local one, and ends before any divergence. This
  is true of what the host has uploaded itself, so that most of a log needs no download.
- Either copy has been compacted, and the remote segments have all its offsets without a loss, before any divergence.
  The records that only one copy has are then superseded.
- Otherwise it is downloaded, and must contain the same bytes. This applies to the last segments, which another host
  has recovered from the write-ahead log with other boundaries.

Whatever cannot be read on either side counts as lacking. Batches below the local log start offset were deleted on
request, and never count as lacking.
"""

import logging
import os
from collections.abc import Iterator, Sequence
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import covers, intersect, subtract
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import log_file
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.view import ComparedSegment, PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.startup.log_divergence import find_diverged

log = logging.getLogger(__name__)

_RANGE_BYTES = 8 * MIB


async def compare_segments(
    context: TiererContext, view: PartitionView, confirmed: Sequence[RemoteSegment]
) -> tuple[ComparedSegment, ...]:
    """Compare each local segment with the *confirmed* ones, which are in offset order. Raises RemoteUnavailable."""
    shared_end = find_diverged(context.catalog, [view]).get(view.id, view.log_end)
    copies = {_describe(remote) for remote in confirmed if remote.next_base <= shared_end}
    catalog = context.catalog
    shared = [(remote.base, remote.next_base) for remote in confirmed if remote.next_base <= shared_end]
    whole = subtract(shared, [*catalog.never_uploaded.spans(view.id), *catalog.gaps.spans(view.id)])
    thinned = [(remote.base, remote.next_base) for remote in confirmed if is_thinned(remote.segment_id)]

    def is_compacted_copy(segment: SegmentView) -> bool:
        span = segment.base, segment.next_base
        return (segment.base < (view.cleaned_to or 0) or bool(intersect(thinned, *span))) and covers(whole, *span)

    remote_batches = _RemoteBatches(context.bucket, confirmed)
    compared = []
    unmatched = []
    for segment in view.closed:
        if _describe(segment) in copies or is_compacted_copy(segment):
            compared.append(ComparedSegment(segment.base, segment.size_bytes))
        else:
            unmatched.append((segment.base, segment.size_bytes))
    for base, size_bytes in (*unmatched, (view.active_base, view.active_bytes)):
        compared.append(await context.blocking(partial(_compare_batches, view, base, size_bytes, remote_batches)))
    return tuple(compared)


def _describe(segment: SegmentView | RemoteSegment) -> tuple[int, int, int, int | None]:
    return segment.base, segment.next_base, segment.size_bytes, segment.largest_timestamp_ms


class _RemoteBatches:
    """Looks up batches by ascending offset, and downloads only the segments that it needs. Blocking."""

    def __init__(self, bucket: Bucket, segments: Sequence[RemoteSegment]) -> None:
        self._bucket = bucket
        self._segments = iter(segments)
        self._segment_end = 0
        self._batches: Iterator[tuple[int, bytes]] = iter(())
        self._last_offset = -1
        self._batch = b""

    def find(self, offset: int) -> bytes:
        """Return the next readable batch of the segment with *offset* that ends at or after it, or nothing."""
        while offset >= self._segment_end:
            if (segment := next(self._segments, None)) is None:
                return b""
            self._segment_end = segment.next_base
            self._batches = self._read(segment)
        while self._last_offset < offset:
            if (found := next(self._batches, None)) is None:
                return b""
            self._last_offset, self._batch = found
        return self._batch

    def _read(self, segment: RemoteSegment) -> Iterator[tuple[int, bytes]]:
        """Yield each batch with its last offset."""
        objects = SegmentObjects(self._bucket, segment)
        data = b""
        try:
            for start in range(0, segment.size_bytes, _RANGE_BYTES):
                data += objects.log_range(ByteRange(start, min(start + _RANGE_BYTES, segment.size_bytes)))
                at = 0
                while at + HEADER_BYTES <= len(data):
                    header = parse_header(data, at)
                    if at + header.size_bytes > len(data):
                        break
                    yield header.next_offset - 1, data[at : at + header.size_bytes]
                    at += header.size_bytes
                data = data[at:]
        except (CorruptFile, KeyMissing, NotFound, ObjectArchived) as error:
            log.warning("cannot compare a remote segment with the local log: %s", error)


def _compare_batches(view: PartitionView, base: int, size_bytes: int, remote: _RemoteBatches) -> ComparedSegment:
    """Find the part of a local segment that the bucket lacks. Blocking."""
    first_offset = base
    lacking: tuple[int, int] | None = None
    for offset, start, stop in _find_lacking(view, base, size_bytes, remote):
        if lacking is None:
            first_offset = offset
        lacking = (start if lacking is None else lacking[0], stop)
    return ComparedSegment(base, size_bytes, lacking, first_offset)


def _find_lacking(
    view: PartitionView, base: int, size_bytes: int, remote: _RemoteBatches
) -> Iterator[tuple[int, int, int]]:
    """Yield the first offset and the byte range of each batch that the bucket lacks, and of an unreadable rest."""
    path = view.directory / log_file(base)
    next_offset = base
    next_position = 0
    try:
        with path.open("rb", buffering=0) as file:
            for position, first, last, batch_bytes in iter_batch_positions(file.fileno(), 0, size_bytes, str(path)):
                is_deleted = next_offset <= last < view.log_start
                if not is_deleted and os.pread(file.fileno(), batch_bytes, position) != remote.find(last):
                    yield max(first, next_offset), position, position + batch_bytes
                next_offset = max(next_offset, last + 1)
                next_position = position + batch_bytes
    except (CorruptFile, OSError) as error:
        log.warning("cannot compare a local segment with the bucket: %s", error)
        yield next_offset, next_position, size_bytes

"""Restores each producer's recent batches from the tail of the log; a snapshot holds only the last one.

A client has up to five batches in flight, and resends all of them if a shutdown loses the responses. Each must be
recognized as a duplicate, even after a roll or restart.
"""

from collections.abc import Iterator

from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import MIB
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.offset_index import OffsetIndex
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.producer_state import RETAINED_BATCHES, ProducerStateManager

TAIL_BYTES = 4 * MIB
"""How much of the log to search. It must hold five batches of a producer and those of others in between."""
_WINDOW_BYTES = 64 * 1024


def load_recent_batches(producers: ProducerStateManager, segments: SegmentList, stop: int) -> None:
    """Add the batches before offset *stop* to *producers*, the state at that offset. Safe in any thread. Only headers
    are read, and only if a producer wrote in the tail. Corruption ends the search early."""
    oldest = [
        state.batches[0].first_offset for state in producers.producers if 0 < len(state.batches) < RETAINED_BATCHES
    ]
    if not oldest:
        return
    bytes_left, headers = TAIL_BYTES, list[BatchHeader]()
    for segment in reversed(segments.since(0)[: segments.find(stop - 1) + 1]):
        offset, position = _tail_of(segment, bytes_left)
        if offset < max(oldest):  # otherwise all wanted batches are further back
            headers = [*_headers(segment, position, stop), *headers]
        bytes_left -= segment.size_bytes - position
        if bytes_left <= 0:
            break
    producers.recall(headers)


def _tail_of(segment: Segment, tail_bytes: int) -> tuple[int, int]:
    """Return a lower bound for the offset, and the position, of a batch about *tail_bytes* before the end."""
    if segment.size_bytes <= tail_bytes:
        return segment.base, 0
    try:
        entry = OffsetIndex(segment.path(Suffix.INDEX).read_bytes(), segment.base).floor_position(
            segment.size_bytes - tail_bytes
        )
    except FileNotFoundError:
        entry = None
    return (segment.base, 0) if entry is None else (entry.offset, entry.position)


def _headers(segment: Segment, position: int, stop: int) -> Iterator[BatchHeader]:
    """Yield the headers of data batches with a producer id, from *position* to offset *stop* or any corruption."""
    with segment.handle.path.open("rb", buffering=_WINDOW_BYTES) as file:
        while position < segment.size_bytes:
            file.seek(position)
            try:
                header = parse_header(file.read(HEADER_BYTES), 0, segment.where)
            except CorruptFile:
                return
            if header.base_offset >= stop:
                return
            if header.has_producer and not header.control:
                yield header
            position += header.size_bytes

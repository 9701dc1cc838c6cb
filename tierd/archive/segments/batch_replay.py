"""Derives the producer state and the aborted transactions of a range of batches, to make a segment of it. No I/O."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import NO_TIMESTAMP, BatchHeader
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch


class RangeSummary(NamedTuple):
    position: int
    """Where the first batch starts."""
    size_bytes: int
    last: BatchHeader | None
    latest: BatchHeader | None
    """The first batch with the largest timestamp, if any has one."""
    aborted: list[AbortedEntry]
    clean_to: int
    """The last offset at which no transaction is open."""
    needed_to: int
    """The end of the last batch below *due_to* that makes records visible: a marker or a non-transactional batch."""


def summarize_range(
    scan: SegmentScan, where: str, producers: ProducerStateManager, start: int, stop: int, due_to: int = 0
) -> RangeSummary:
    """Describe offsets [start, stop) of *scan*, and advance *producers* from the start of the scan to *stop*.

    Raises CorruptFile if a batch spans *start* or *stop*. The caller must check that the scan found no invalid batch.
    """
    first_position = size_bytes = clean_to = needed_to = 0
    last, latest, largest_ms, aborted = None, None, NO_TIMESTAMP, []
    for position, header in scan:
        base, next_offset, is_control = header.base_offset, header.next_offset, header.control
        if base < start < next_offset or base < stop < next_offset:
            offset = start if base < start else stop
            raise CorruptFile(where, position, f"a batch spans offset {offset}, where a remote segment ends")
        if base >= stop:
            break
        ended = apply_batch(producers, header, scan.batch(header) if is_control else b"", 0)
        if base < start:
            continue
        if last is None:
            first_position = position
        last, size_bytes = header, scan.good_bytes - first_position
        if header.max_timestamp_ms > largest_ms:
            latest, largest_ms = header, header.max_timestamp_ms
        if is_control and (entry := aborted_entry(ended)) is not None:
            aborted.append(entry)
        if producers.first_open is None:
            clean_to = next_offset
        if base < due_to and (is_control or not header.transactional):
            needed_to = next_offset
    return RangeSummary(first_position, size_bytes, last, latest, aborted, clean_to, needed_to)


def select_aborts(entries: Iterable[AbortedEntry], start: int, stop: int) -> list[AbortedEntry]:
    """Return the transaction index of offsets [start, stop). Of several *entries* for one marker, the last is used.

    Pass the entries of an existing index as well as those of a replay. Compaction can remove an aborted transaction's
    records and keep its marker, and only the index then has its entry.
    """
    by_marker = {entry.marker_offset: entry for entry in entries if start <= entry.marker_offset < stop}
    return [by_marker[marker] for marker in sorted(by_marker)]


def find_snapshot[Segment, Snapshot](
    newest_first: Iterable[Segment], read: Callable[[Segment], Snapshot | None]
) -> tuple[Snapshot | None, list[Segment]]:
    """Return the newest producer snapshot, and the segments to replay after it, oldest first.

    *read* returns the snapshot at the end of a segment, or None. *newest_first* limits how far back the search goes.
    """
    snapshot, later = None, []
    for segment in newest_first:
        if (snapshot := read(segment)) is not None:
            break
        later.append(segment)
    return snapshot, later[::-1]

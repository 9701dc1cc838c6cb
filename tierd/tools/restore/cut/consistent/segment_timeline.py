"""Scans one segment for its transactions, and for where the log ended at the time of a cut. No I/O of its own.

`scanned_log.py` combines the results of a partition's segments. A wrong timestamp must not keep a late record or drop
an early one where better evidence exists, so each kind of time counts differently:

- Markers and LogAppendTime batches have the broker's clock, and *prove* when they were appended.
- Other timestamps come from clients and may be anything, so they count only within a `Window` of offsets. If nothing is
  known of its start, they end the log only if no earlier timestamp follows.
- A segment's append time is only an upper bound. If watch mode uploaded only a part of Kafka's file, it is the time of
  the whole file, which kept growing while a transaction held back the rest.
"""

from dataclasses import dataclass, field

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.remote_batches import Batches
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.storage.format.batch_header import BatchHeader
from tierd.tools.restore.cut.transaction_scan import MAX_DELAY_MS, TransactionScan


@dataclass(frozen=True, slots=True)
class Window:
    """The offsets [start, stop) of a partition, among which the first one that was appended after a time must be."""

    start: int = 0
    stop: int = 2**63
    start_ms: int | None = None
    """A time at which none of them was committed yet, if one is known."""
    stop_ms: int | None = None
    """A time at which all of them were."""


EndPoint = tuple[int, int]
"""An end offset, and its byte position in the segment. A scan creates one for each batch, so it is a plain tuple."""


@dataclass(slots=True)
class SegmentTimeline:
    segment: RemoteSegment
    transactions: TransactionScan
    until_ms: int
    previous_append_ms: int
    """The append time of the previous segment, or -1."""
    window: Window = field(default_factory=Window)
    broker_cut: int | None = None
    """The offset of the first batch that a broker dated `until_ms` or later. The scan ignores all from there on."""
    client_cut: int | None = None
    """The offset from which clients dated all batches `until_ms` or later."""
    last_early: int = -1
    """The offset of the last batch that is dated before `until_ms`, and may have been appended before it."""
    last_proven: int = -1
    """The offset of the last batch that a broker dated before `until_ms`."""
    last_unproven: int = -1
    """The offset of the last batch in the window that is neither dated by a broker nor decided by a marker."""
    is_misdated: bool = False
    """Whether such a batch has a timestamp at which it cannot have been appended."""
    end_points: dict[int, EndPoint] = field(default_factory=dict)
    """For each offset at which the log may be cut, the point before the transactional batches that directly precede
    it. Without their markers, there is no reason to restore those."""

    def run(self, batches: Batches) -> SegmentTimeline:
        """Raises whatever *batches* raises."""
        end = (self.segment.base, 0)
        bounds_ahead = [offset for offset in (self.window.stop, self.window.start) if offset >= self.segment.base]
        for position, header, batch in batches:
            while bounds_ahead and bounds_ahead[-1] < header.next_offset:
                self.end_points[bounds_ahead.pop()] = end
            is_dated_by_broker = header.control or header.log_append_time
            if is_dated_by_broker:
                self.end_points[header.base_offset] = end
                if header.max_timestamp_ms >= self.until_ms:
                    self.broker_cut = header.base_offset
                    return self
                self.last_proven = header.base_offset
            elif not header.transactional and self.window.start <= header.base_offset < self.window.stop:
                self._check_unproven(header)
            self._update_client_cut(header, end)
            self.transactions.add(header, batch)
            if header.control or not header.transactional:
                end = (header.next_offset, position + header.size_bytes)
        self.end_points[self.segment.next_base] = end
        for offset in bounds_ahead:
            if offset < self.segment.next_base:  # compaction has removed the last batches
                self.end_points[offset] = end
        return self

    def _check_unproven(self, header: BatchHeader) -> None:
        """Compare a client's timestamp with the times between which its batch must have been appended."""
        earliest_ms = self.window.start_ms or 0
        latest_ms = min(self.window.stop_ms or self.segment.append_ms, self.segment.append_ms)
        self.last_unproven = header.base_offset
        if not earliest_ms - MAX_CLOCK_SKEW_MS <= header.max_timestamp_ms <= latest_ms + MAX_CLOCK_SKEW_MS:
            self.is_misdated = True

    def _update_client_cut(self, header: BatchHeader, end: EndPoint) -> None:
        is_segment_early = self.segment.append_ms < self.until_ms
        is_segment_much_later = self.previous_append_ms - MAX_DELAY_MS >= self.until_ms
        is_proven_early = header.base_offset == self.last_proven or header.base_offset < self.window.start
        is_dated_early = header.max_timestamp_ms < self.until_ms
        overrules_late_timestamps = is_dated_early and self.window.start_ms is None
        if is_proven_early or is_segment_early or overrules_late_timestamps:
            self.client_cut = None
            if is_proven_early or not is_segment_much_later:
                self.last_early = header.base_offset
            return
        if self.client_cut is not None or is_dated_early:
            return
        # A timestamp after the segment's last append says nothing about the time at which the batch was appended.
        is_plausible = header.max_timestamp_ms <= self.segment.append_ms
        if is_plausible or is_segment_much_later:
            self.client_cut = header.base_offset
            self.end_points[header.base_offset] = end

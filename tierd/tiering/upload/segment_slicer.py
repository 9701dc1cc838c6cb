"""Prepares a range of a local segment for upload as a segment of its own. Blocking; writes no file.

This is needed for a segment that is not closed yet, for the rest of such a segment, and after a leader change, because
replicas roll their segments at different offsets. So do copies of a data directory, between takeovers. The batches are
replayed to find the producer state at the end of the range and the aborted transactions in it.
"""

from dataclasses import dataclass
from pathlib import Path

from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import TopicSettings
from tierd.reader.segments.local_files import read_snapshot
from tierd.reader.segments.producer_state import RangeSummary, select_aborts, summarize_range
from tierd.reader.wal.converted import ConvertedSegment
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.upload.batch_validator import LogFile, open_log
from tierd.tiering.upload.index_files import IndexedSegment, SegmentIndexes, read_source_aborts
from tierd.tiering.upload.segment_slice import ConfirmedPrefix, LogBoundary, SegmentSlice


@dataclass(frozen=True, slots=True)
class SegmentSlicer:
    """Slices a segment in *directory* that is below the last stable offset. Methods raise CorruptFile, OSError."""

    directory: Path
    segment: SegmentView
    previous: SegmentSlice | None = None
    """An earlier slice. If it is from the same file, the replay continues after it."""

    def slice(self, start: int, stop: int) -> SegmentSlice:
        """Return offsets [start, stop), which no batch may straddle."""
        with open_log(self.directory, self.segment.base) as file:
            return self._build(start, stop, *self._replay(file, start, stop))

    def slice_between_transactions(self, start: int, due_to: int) -> SegmentSlice | None:
        """Return the offsets from *start* to the last one at which no transaction is open, or None if there are none.

        If that would hold back a visible record or a marker below *due_to*, return all of the segment instead.
        """
        with open_log(self.directory, self.segment.base) as file:
            stop = self.segment.next_base
            summary, producers = self._replay(file, start, stop, due_to)
            if summary.needed_to <= summary.clean_to < stop:
                stop = summary.clean_to
                if stop <= start:
                    return None
                summary, producers = self._replay(file, start, stop)
            return self._build(start, stop, summary, producers)

    def _replay(
        self, file: LogFile, start: int, stop: int, due_to: int = 0
    ) -> tuple[RangeSummary, ProducerStateManager]:
        segment = self.segment
        position, producers = self._find_starting_point(file, start)
        scan = scan_segment(file.fd, segment.size_bytes, segment.base, file.where, start=position)
        summary = summarize_range(scan, file.where, producers, start, stop, due_to)
        if isinstance(segment, ConfirmedPrefix):  # afterwards, so that it also covers a truncation during the scan
            segment.end.require_in(file.fd, file.where)
        scan.require_whole()
        return summary, producers

    def _find_starting_point(self, file: LogFile, start: int) -> tuple[int, ProducerStateManager]:
        """Return a position at or before offset *start*, and the producer state there."""
        previous, position = self.previous, 0
        end = previous.end if previous is not None and previous.file_base == self.segment.base else None
        if previous is not None and end is not None and previous.next_base <= start and end.is_in(file.fd):
            position, snapshot = end.position, previous.snapshot
        else:
            snapshot = read_snapshot(self.directory, self.segment.base) or encode_snapshot([])
        return position, ProducerStateManager.from_entries(parse_snapshot(snapshot), seen_ms=0)

    def _build(self, start: int, stop: int, summary: RangeSummary, producers: ProducerStateManager) -> SegmentSlice:
        indexed, last = read_source_aborts(self.directory, self.segment), summary.last
        is_early = isinstance(self.segment, ConfirmedPrefix)
        stored = None if is_early else read_snapshot(self.directory, stop)
        return SegmentSlice(
            base=start,
            next_base=stop,
            size_bytes=summary.size_bytes,
            largest_timestamp_ms=None if summary.latest is None else summary.latest.max_timestamp_ms,
            append_ms=self.segment.append_ms,
            file_base=self.segment.base,
            position=summary.position,
            end=None
            if last is None
            else LogBoundary.after(summary.position + summary.size_bytes - last.size_bytes, last),
            snapshot=stored or encode_snapshot(producers.entries()),
            aborted=tuple(select_aborts([*summary.aborted, *indexed], start, stop)),
            is_early=is_early,
        )


# --- Presents a segment that was converted from the write-ahead log to the uploader, as a log with one closed segment.
def view_converted(converted: ConvertedSegment, *, leader_epoch: int, now_ms: int) -> PartitionView:
    entry = converted.entry
    segment = IndexedSegment(
        base=entry.base,
        next_base=entry.next_base,
        size_bytes=entry.size_bytes,
        largest_timestamp_ms=entry.largest_timestamp_ms,
        append_ms=entry.append_ms or now_ms,
        load_indexes=lambda: SegmentIndexes(converted.read_index_files(), entry.epochs),
    )
    return PartitionView(
        name=TopicPartition(converted.topic, converted.part.partition),
        id=converted.part,
        directory=converted.log_path.parent,
        settings=TopicSettings(),
        log_start=entry.base,
        local_start=entry.base,
        log_end=entry.next_base,
        last_stable=entry.next_base,
        recovery_point=entry.next_base,
        leader_epoch=leader_epoch,
        closed=(segment,),
        active_base=entry.next_base,
        active_bytes=0,
        active_append_ms=None,
    )

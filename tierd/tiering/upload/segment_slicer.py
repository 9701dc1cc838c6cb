"""Prepares a range of a local segment for upload as a segment of its own. Blocking; writes no file.

This is needed for a segment that is not closed yet, for the rest of such a segment, and after a leader change, because
replicas roll their segments at different offsets. So do copies of a data directory, between takeovers. The batches are
replayed to find the producer state at the end of the range and the aborted transactions in it.
"""

from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.view import SegmentView
from tierd.tiering.upload.index_files import read_snapshot, read_source_aborts
from tierd.tiering.upload.log_boundaries import LogFile, open_log
from tierd.tiering.upload.segment_slice import ConfirmedPrefix, LogBoundary, SegmentSlice


@dataclass(slots=True)
class _Replay:
    """What a replay has found in the batches of a range."""

    producers: ProducerStateManager
    position: int = 0
    end: LogBoundary | None = None
    largest_timestamp_ms: int = -1
    aborted: list[AbortedEntry] = field(default_factory=list)
    clean_to: int = 0
    """The last offset at which no transaction is open."""
    needed_to: int = 0
    """The end of the last due batch that makes records visible: a marker or a batch outside any transaction."""


@dataclass(frozen=True, slots=True)
class SegmentSlicer:
    """Slices a stable segment or a confirmed prefix in *directory*. Methods raise CorruptFile and OSError."""

    directory: Path
    segment: SegmentView
    previous: SegmentSlice | None = None
    """An earlier slice. If it is from the same file, the replay continues after it."""

    def slice(self, start: int, stop: int) -> SegmentSlice:
        """Return offsets [start, stop), which no batch may straddle."""
        with open_log(self.directory, self.segment.base) as file:
            return self._build(start, stop, self._replay(file, start, stop))

    def slice_between_transactions(self, start: int, due_to: int) -> SegmentSlice | None:
        """Return the offsets from *start* to the last one at which no transaction is open, or None if there are none.

        If that would hold back a visible record or a marker below *due_to*, return all of the segment instead.
        """
        with open_log(self.directory, self.segment.base) as file:
            stop = self.segment.next_base
            replay = self._replay(file, start, stop, due_to)
            if replay.needed_to <= replay.clean_to < stop:
                stop = replay.clean_to
                if stop <= start:
                    return None
                replay = self._replay(file, start, stop)
            return self._build(start, stop, replay)

    def _replay(self, file: LogFile, start: int, stop: int, due_to: int = 0) -> _Replay:
        segment = self.segment
        position, producers = self._find_starting_point(file, start)
        replay = _Replay(producers)
        scan = scan_segment(file.fd, segment.size_bytes, segment.base, file.where, start=position)
        last = None
        for position, header in scan:
            if header.base_offset < start < header.next_offset or header.base_offset < stop < header.next_offset:
                offset = start if header.base_offset < start else stop
                raise CorruptFile(file.where, position, f"a batch spans offset {offset}, where a remote segment ends")
            if header.base_offset >= stop:
                break
            ended = apply_batch(producers, header, scan.batch(header) if header.control else b"", 0)
            if header.base_offset < start:
                continue
            if last is None:
                replay.position = position
            last = position, header
            replay.largest_timestamp_ms = max(replay.largest_timestamp_ms, header.max_timestamp_ms)
            if (entry := aborted_entry(ended)) is not None:
                replay.aborted.append(entry)
            if producers.first_open is None:
                replay.clean_to = header.next_offset
            if header.base_offset < due_to and (header.control or not header.transactional):
                replay.needed_to = header.next_offset
        if isinstance(segment, ConfirmedPrefix):  # afterwards, so that it also covers a truncation during the scan
            segment.end.require_in(file.fd, file.where)
        scan.require_whole()
        replay.end = None if last is None else LogBoundary.after(*last)
        return replay

    def _find_starting_point(self, file: LogFile, start: int) -> tuple[int, ProducerStateManager]:
        """Return a position at or before offset *start*, and the producer state there."""
        previous, position = self.previous, 0
        end = previous.end if previous is not None and previous.file_base == self.segment.base else None
        if previous is not None and end is not None and previous.next_base <= start and end.is_in(file.fd):
            position, snapshot = end.position, previous.snapshot
        else:
            snapshot = read_snapshot(self.directory, self.segment.base) or encode_snapshot([])
        return position, ProducerStateManager.from_entries(parse_snapshot(snapshot), seen_ms=0)

    def _build(self, start: int, stop: int, replay: _Replay) -> SegmentSlice:
        # Compaction can remove an aborted transaction's records and keep its marker. Only the file has such entries.
        indexed = read_source_aborts(self.directory, self.segment)
        aborted = {entry.marker_offset: entry for entry in (*replay.aborted, *indexed)}
        is_early = isinstance(self.segment, ConfirmedPrefix)
        stored = None if is_early else read_snapshot(self.directory, stop)
        return SegmentSlice(
            base=start,
            next_base=stop,
            size_bytes=0 if replay.end is None else replay.end.position - replay.position,
            largest_timestamp_ms=None if replay.largest_timestamp_ms < 0 else replay.largest_timestamp_ms,
            append_ms=self.segment.append_ms,
            file_base=self.segment.base,
            position=replay.position,
            end=replay.end,
            snapshot=stored or encode_snapshot(replay.producers.entries()),
            aborted=tuple(aborted[marker] for marker in sorted(aborted) if start <= marker < stop),
            is_early=is_early,
        )

"""One replica's log, in memory and as a partition directory that changes as Kafka's does."""

import os
from collections.abc import Callable, Iterator
from itertools import takewhile
from pathlib import Path

from simulation.kafka.cleaner import CleaningRound, Segment
from simulation.kafka.formats import Aborted, Batch, ProducerState, encode_aborted, encode_indexes, encode_snapshot
from simulation.kafka.log_dir import LogDir

_SUFFIXES = (".log", ".index", ".timeindex", ".txnindex")
"""In the order in which Kafka renames a segment's files."""
_PREALLOCATED_BYTES = 1200


def apply_batch(producers: dict[int, ProducerState], batch: Batch) -> int | None:
    """Update the producer state. If *batch* ends a transaction, return that transaction's first offset."""
    if batch.producer_id < 0 or (batch.is_control and not batch.records):
        return None
    state = producers.get(batch.producer_id, ProducerState())
    if batch.producer_epoch != state.epoch:
        state = state._replace(epoch=batch.producer_epoch, last_sequence=-1, last_offset=-1, offset_delta=0)
    state = state._replace(timestamp_ms=batch.max_timestamp_ms)
    if batch.is_control:
        producers[batch.producer_id] = state._replace(coordinator_epoch=0, open_since=-1)
        return None if state.open_since < 0 else state.open_since
    delta = batch.stop - 1 - batch.base
    producers[batch.producer_id] = state._replace(
        last_sequence=batch.sequence + delta,
        last_offset=batch.stop - 1,
        offset_delta=delta,
        open_since=batch.base if batch.is_transactional and state.open_since < 0 else state.open_since,
    )
    return None


class Replica:
    def __init__(self, log_dir: LogDir, name: str, topic_id: str) -> None:
        self.files, self.directory = log_dir, log_dir.path / name
        self.segments: list[Segment] = []
        self.offloaded: list[Segment] = []
        """The segments before those, which are only in Kafka's remote tier."""
        self.log_start = self.end = self.high_watermark = self.cleaned_to = 0
        self.epochs: list[tuple[int, int]] = []
        """The leader epoch cache: each epoch with its first offset."""
        self.producers: dict[int, ProducerState] = {}
        self._snapshots: dict[int, dict[int, ProducerState]] = {}
        self._ended: list[tuple[int, int]] = []
        """The first offset and the marker's offset of each finished transaction."""
        self._active_indexes = (b"", b"")
        log_dir.make_directory(self.directory)
        self._add_segment(0)
        self._write_epochs([])
        log_dir.write_atomically(self.directory / "partition.metadata", f"version: 0\ntopic_id: {topic_id}")

    @property
    def last_stable(self) -> int:
        unreplicated = takewhile(lambda ended: ended[1] >= self.high_watermark, reversed(self._ended))
        unstable = [first for first, _ in unreplicated] + self._list_open()
        return max(self.log_start, min([self.high_watermark, *unstable]))

    @property
    def self_contained_end(self) -> int:
        """The offset before which every transaction also has its marker below the last stable offset."""
        return min([self.last_stable, *(first for first, marker in self._ended if marker >= self.last_stable)])

    @property
    def local_start(self) -> int:
        return max(self.log_start, self.segments[0].base)

    @property
    def all_segments(self) -> list[Segment]:
        return [*self.offloaded, *self.segments]

    def is_in_transaction(self, producer_id: int) -> bool:
        return self.producers.get(producer_id, ProducerState()).open_since >= 0

    def read(self, start: int = 0) -> Iterator[Batch]:
        return (batch for segment in self.all_segments for batch in segment.batches if batch.stop > start)

    # --- appends -----------------------------------------------------------------------------------------------------
    def append(self, batch: Batch) -> None:
        assert batch.base >= self.end
        if not self.epochs or batch.leader_epoch > self.epochs[-1][0]:
            self.start_epoch(batch.leader_epoch, batch.base)
        segment = self.segments[-1]
        segment.modified_ns = self.files.write(self._path(segment.base, ".log"), batch.raw, segment.size_bytes)
        segment.batches.append(batch)
        self.end = batch.stop
        if (first := apply_batch(self.producers, batch)) is not None:
            self._ended.append((first, batch.base))
            if batch.is_abort:
                last_stable = min(self._list_open(), default=batch.stop)
                segment.aborted.append(Aborted(batch.producer_id, first, batch.base, last_stable))
        if batch.is_abort or self._active_indexes != encode_indexes(segment.base, segment.batches, is_closed=False):
            self._write_indexes(segment, is_closed=False)

    def roll(self, base: int) -> None:
        """Start a segment at *base*, which is above the log's end if the leader has compacted the offsets between."""
        if self.segments[-1].batches:
            self._write_indexes(self.segments[-1], is_closed=True)
            self._add_segment(base)
            self.end = base
            self._take_snapshot()

    def start_epoch(self, epoch: int, start: int) -> None:
        self._write_epochs([*(entry for entry in self.epochs if entry[1] < start), (epoch, start)])

    def expire_producers(self) -> None:
        self.producers = {key: state for key, state in self.producers.items() if state.open_since >= 0}

    def close(self) -> None:
        """Leave the files as a clean shutdown does."""
        self._write_indexes(self.segments[-1], is_closed=True)
        self._take_snapshot()

    def reopen(self) -> None:
        self._write_indexes(self.segments[-1], is_closed=False)

    # --- truncation --------------------------------------------------------------------------------------------------
    def find_epoch_end(self, epoch: int) -> tuple[int, int]:
        """Return the largest known epoch up to *epoch* and its end offset, as OffsetForLeaderEpoch does."""
        earlier = [known for known, _ in self.epochs if known <= epoch]
        return max(earlier, default=epoch), next((start for known, start in self.epochs if known > epoch), self.end)

    def truncate(self, stop: int) -> None:
        if stop < self.segments[0].base:
            self.restart_at(min(stop, self.log_start))
            return
        if stop < self.end:
            while self.segments[-1].base > stop:
                self._delete_segment(self.segments.pop())
            segment = self.segments[-1]
            segment.batches = [batch for batch in segment.batches if batch.stop <= stop]
            segment.aborted = [entry for entry in segment.aborted if entry.marker_offset < stop]
            self._write_indexes(segment, is_closed=False)
            segment.modified_ns = self.files.write(self._path(segment.base, ".log"), b"", segment.size_bytes)
            self.end, self.log_start = stop, min(self.log_start, stop)
            self.high_watermark, self.cleaned_to = min(self.high_watermark, stop), min(self.cleaned_to, segment.base)
            self._rebuild_producers()
        self._write_epochs([entry for entry in self.epochs if entry[1] < stop])

    def restart_at(self, start: int) -> None:
        """Discard the whole log, as a follower does whose log ends before the leader's starts."""
        for segment in self.segments:
            self._delete_segment(segment)
        self._delete_snapshots(lambda _: True)
        self.segments, self.offloaded, self.producers, self._ended = [], [], {}, []
        self._add_segment(start)
        self.log_start = self.end = self.high_watermark = self.cleaned_to = start
        self._write_epochs([])
        self._take_snapshot()

    def _rebuild_producers(self) -> None:
        self._delete_snapshots(lambda offset: offset > self.end)
        start = max(self._snapshots, default=0)
        self.producers = dict(self._snapshots.get(start, {}))
        self._ended = [(first, marker) for first, marker in self._ended if marker < self.end]
        for batch in self.read(start):
            apply_batch(self.producers, batch)
        self._take_snapshot()

    # --- retention and compaction ------------------------------------------------------------------------------------
    def raise_log_start(self, start: int) -> None:
        if self.log_start < start <= self.high_watermark:
            self.log_start = start
            if earlier := [epoch for epoch, first in self.epochs if first <= start]:
                self._write_epochs([(earlier[-1], start), *self.epochs[len(earlier) :]])

    def delete_segments(self, stop: int) -> None:
        """Delete the segments that end at or below *stop* and the high watermark."""
        stop = min(stop, self.high_watermark)
        if stop == self.end:
            self.roll(self.end)
        self.offload(stop)
        while self.offloaded and self.all_segments[1].base <= stop:
            self.raise_log_start(self.all_segments[1].base)
            del self.offloaded[0]

    def offload(self, stop: int) -> None:
        """Delete the files of the segments that end at or below *stop*, without raising the log start offset."""
        while len(self.segments) > 1 and self.segments[1].base <= stop:
            self.offloaded.append(segment := self.segments.pop(0))
            self._delete_segment(segment)
            self._delete_snapshots(lambda offset: offset == segment.base)

    def find_cleanable_end(self) -> int:
        return max(segment.base for segment in self.segments if segment.base <= self.last_stable)

    def clean(self, cleaning: CleaningRound, pause: Callable[[], None]) -> None:
        """Swap in the results of *cleaning*, calling *pause* in the intermediate states that a scan can meet."""
        for group, cleaned in list(cleaning.run()):
            log = self._path(cleaned.base, ".log.cleaned")
            self.files.write(log, b"".join(batch.raw for batch in cleaned.batches))
            os.utime(log, ns=(cleaned.modified_ns, cleaned.modified_ns))
            self._write_indexes(cleaned, is_closed=True, mark=".cleaned")
            self._rename_segment(cleaned.base, ".cleaned", ".swap", pause)
            for segment in group:
                self._delete_segment(segment, pause)
            self._delete_snapshots({segment.base for segment in group[1:]}.__contains__)
            self._rename_segment(cleaned.base, ".swap", "", pause)
            at = self.segments.index(group[0])
            self.segments[at : at + len(group)] = [cleaned]
        self.cleaned_to = cleaning.stop

    # --- files -------------------------------------------------------------------------------------------------------
    def _list_open(self) -> list[int]:
        return [state.open_since for state in self.producers.values() if state.open_since >= 0]

    def _path(self, offset: int, suffix: str) -> Path:
        return self.directory / f"{offset:020}{suffix}"

    def _add_segment(self, base: int) -> None:
        self.segments.append(Segment(base, modified_ns=self.files.write(self._path(base, ".log"), b"")))
        self._write_indexes(self.segments[-1], is_closed=False)

    def _write_indexes(self, segment: Segment, *, is_closed: bool, mark: str = "") -> None:
        indexes = encode_indexes(segment.base, segment.batches, is_closed=is_closed)
        if not is_closed:
            self._active_indexes = indexes
        for suffix, raw in zip((".index", ".timeindex"), indexes, strict=True):
            padded = raw if is_closed else raw.ljust(_PREALLOCATED_BYTES, b"\0")
            self.files.write(self._path(segment.base, suffix + mark), padded)
        path = self._path(segment.base, f".txnindex{mark}")
        if segment.aborted or path.exists():
            self.files.write(path, encode_aborted(segment.aborted))

    def _rename_segment(self, base: int, old: str, new: str, pause: Callable[[], None]) -> None:
        for suffix in _SUFFIXES:
            if (source := self._path(base, suffix + old)).exists():
                pause()
                self.files.rename(source, self._path(base, suffix + new))

    def _delete_segment(self, segment: Segment, pause: Callable[[], None] = lambda: None) -> None:
        for suffix in _SUFFIXES:
            pause()
            self.files.delete_later(self._path(segment.base, suffix))

    def _take_snapshot(self) -> None:
        if self.end and self.end not in self._snapshots:
            self._snapshots[self.end] = dict(self.producers)
            self.files.write(self._path(self.end, ".snapshot"), encode_snapshot(self.producers))

    def _delete_snapshots(self, is_obsolete: Callable[[int], bool]) -> None:
        for offset in list(filter(is_obsolete, self._snapshots)):
            del self._snapshots[offset]
            self.files.delete_later(self._path(offset, ".snapshot"))

    def _write_epochs(self, epochs: list[tuple[int, int]]) -> None:
        if epochs != self.epochs or not epochs:
            self.epochs = epochs
            lines = "".join(f"{epoch} {start}\n" for epoch, start in epochs)
            self.files.write_atomically(self.directory / "leader-epoch-checkpoint", f"0\n{len(epochs)}\n{lines}")

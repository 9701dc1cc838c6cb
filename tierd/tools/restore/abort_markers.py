"""Aborts the transactions of a restored partition whose markers are not in the bucket. Blocking.

A transaction that is open at a gap gets its marker in the gap (`gap_markers.py`). One that is open after the last
segment is aborted at the end of the log. tierd does that at startup. Kafka has no coordinator state for it, so the
restore adds a segment of markers.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import Path

from tierd.archive.segments.batch_replay import find_snapshot
from tierd.archive.segments.remote_batches import iter_batches, replay_producers
from tierd.base.disk import Disk, write_atomically
from tierd.base.files import path_exists
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.storage.format.batch_rewrite import rebuild_batch
from tierd.storage.format.file_names import Suffix, log_file, segment_file
from tierd.storage.format.segment_scan import SegmentScan, pread
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, open_transactions, parse_snapshot
from tierd.storage.format.txn_index import encode_txn_index
from tierd.storage.recovery.gap_markers import (
    GapMarkerWriter,
    Transaction,
    encode_markers,
    find_unmarked_gap,
    place_markers,
)
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch
from tierd.tiering.download.segment_prefix import SegmentPrefix, back_to_gap
from tierd.tiering.download.segment_rewrite import replace_batches
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.present_prefixes import PresentPrefixes

_INDEX_INTERVAL_BYTES = 4096


@dataclass(frozen=True)
class AbortMarkerWriter:
    """Writes markers into the unfinished directory *folder*, which has the segments *prefixes* of *plan*.

    The methods raise CorruptFile, DiskFull and OSError.
    """

    disk: Disk
    folder: Path
    plan: PartitionRestorePlan
    prefixes: PresentPrefixes

    def abort_at_gaps(self) -> None:
        """Append markers to each segment that a gap follows. A resumed restore downloads such a segment again."""
        for at in reversed(range(len(self.prefixes))):
            prefix = self.prefixes[at]
            if at + 1 < len(self.prefixes) and prefix.stop < self.prefixes[at + 1].base:
                self._abort_at_gap(at)
            elif (start := find_unmarked_gap(self.folder, prefix.base)) is not None:  # archived from a restored log
                self._gap_writer.repair(prefix.base, (start, prefix.stop))

    def abort_at_end(self) -> bool:
        """Write a segment of markers at the planned log end. Return False if no transaction is open there."""
        producers = self._producers_after(len(self.prefixes) - 1)
        transactions, base = open_transactions(producers.entries()), self.plan.log_end
        if not transactions:
            return False
        before = encode_snapshot(producers.entries())
        timestamp_ms = _marker_time_ms(self.prefixes[-1])
        aborted = place_markers(transactions, (base, base + len(transactions))).entries
        markers = encode_markers(aborted, producers.entries(), timestamp_ms, self._epoch_at)
        indexes = IndexBuilder(base)
        for number, marker in enumerate(markers):
            apply_batch(producers, parse_header(marker), marker, 0)
            indexes.note(number * len(marker), len(marker), base + number, timestamp_ms, _INDEX_INTERVAL_BYTES)
        indexes.note_time()
        for offset, suffix, content in (
            (base, Suffix.LOG, b"".join(markers)),
            (base, Suffix.INDEX, indexes.offsets.to_bytes()),
            (base, Suffix.TIME_INDEX, indexes.times.to_bytes()),
            (base, Suffix.TXN_INDEX, encode_txn_index(aborted)),
            (base + len(markers), Suffix.SNAPSHOT, encode_snapshot(producers.entries())),
        ):
            self.disk.write_new(self.folder / segment_file(offset, suffix), content)
            self.disk.fsync_file(self.folder / segment_file(offset, suffix))
        write_atomically(self.disk, self.folder / segment_file(base, Suffix.SNAPSHOT), before)
        return True

    def _abort_at_gap(self, at: int) -> None:
        prefix, following = self.prefixes[at], self.prefixes[at + 1]
        producers = self._producers_after(at).entries()
        if not (count := len(open_transactions(producers))):
            return
        is_narrow = count > following.base - prefix.stop
        continuing = {header.producer_id for _, header, _ in self._batches(following)} if is_narrow else set()
        plan = self._gap_writer.plan(
            prefix.base, (prefix.stop, following.base), open_transactions(producers), continuing
        )
        if plan.unplaced:
            self._empty_batches(plan.unplaced, at)
        if plan.entries:
            self._gap_writer.abort(prefix.base, plan.entries, producers)

    def _empty_batches(self, transactions: Sequence[Transaction], last: int) -> None:
        """Remove the records of *transactions* up to `prefixes[last]`. They would otherwise appear committed."""
        first_offsets = {producer_id: first for first, producer_id in transactions}
        for at, prefix in enumerate(islice(self.prefixes, last + 1)):
            if prefix.stop <= min(first_offsets.values()):
                continue
            emptied = {
                position: rebuild_batch(header, [])
                for position, header, _ in self._batches(prefix)
                if not header.control and header.base_offset >= first_offsets.get(header.producer_id, prefix.stop)
            }
            if emptied:
                self.prefixes[at] = replace_batches(self.disk, self.folder, prefix, emptied)

    @cached_property
    def _gap_writer(self) -> GapMarkerWriter:
        bases = [prefix.base for prefix in self.prefixes]
        open_at_end = open_transactions(self._producers_after(len(self.prefixes) - 1).entries())
        return GapMarkerWriter(self.disk, self.folder, bases, open_at_end, self._epoch_at)

    def _epoch_at(self, offset: int) -> int:
        return max((item.epoch for item in self.plan.epochs if item.start <= offset), default=0)

    def _producers_after(self, at: int) -> ProducerStateManager:
        """Return the state at the end of `prefixes[at]`, from the last snapshot and the segments that follow it."""

        def read(prefix: SegmentPrefix) -> list[ProducerEntry] | None:
            snapshot = self.folder / segment_file(prefix.stop, Suffix.SNAPSHOT)
            return parse_snapshot(snapshot.read_bytes(), str(snapshot)) if path_exists(snapshot) else None

        entries, later = find_snapshot(back_to_gap(self.prefixes, at), read)  # a gap aborts what was open before it
        producers = ProducerStateManager.from_entries(entries or (), 0)
        for prefix in later:
            replay_producers(producers, self._batches(prefix))
        return producers

    def _batches(self, prefix: SegmentPrefix) -> Iterator[tuple[int, BatchHeader, bytes | memoryview]]:
        path = self.folder / log_file(prefix.base)
        with path.open("rb", buffering=0) as file:
            yield from iter_batches(SegmentScan(pread(file.fileno()), prefix.size_bytes, prefix.base, str(path)))


def _marker_time_ms(prefix: SegmentPrefix) -> int:
    """Return a timestamp that is not above the segment's largest, so that its time index stays valid."""
    segment = prefix.segment
    times = (segment.largest_timestamp_ms, segment.append_ms)
    return min((time_ms for time_ms in times if time_ms is not None and time_ms > 0), default=0)

"""Lists the transactions that a restore drops because it has no marker for them. Blocking."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tierd.archive.segments.local_files import read_txn_index
from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.offset_ranges import Span, uncovered
from tierd.remote.errors import NotFound
from tierd.remote.store_factory import Bucket
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.format.snapshot_file import ProducerEntry, open_transactions, parse_snapshot
from tierd.tiering.download.segment_prefix import SegmentPrefix, back_to_gap, producers_after
from tierd.tools.restore.plan import PartitionRestorePlan


@dataclass(frozen=True, slots=True)
class DroppedTransaction:
    """A transaction that is open at a gap or at the end of the restored log, and is therefore aborted."""

    first_offset: int
    producer_id: int
    gap_start: int | None = None
    """The first missing offset at which it is open, if any. Its records from there on follow their own marker."""


def predict_dropped(bucket: Bucket, plan: PartitionRestorePlan) -> tuple[DroppedTransaction, ...]:
    """Return what a restore of *plan* would drop if all its segments are intact. Raises RemoteUnavailable."""
    prefixes, found = plan.prefixes, list[tuple[int, int]]()
    ends = [len(prefixes.before(stop)) - 1 for _, stop in prefixes.spans[:-1]]
    if prefixes and (plan.is_cut or plan.open_from is not None):
        ends.append(len(prefixes) - 1)
    for at in ends:
        try:
            found += open_transactions(producers_after(bucket, prefixes, at).entries())
        except NotFound, CorruptFile:
            continue  # the restore will report the segment as lost
    return _describe(found, prefixes.spans, plan.log_end)


def read_dropped(
    folder: Path, prefixes: Sequence[SegmentPrefix], at_end: Iterable[ProducerEntry], log_end: int
) -> tuple[DroppedTransaction, ...]:
    """Return what was dropped in the finished directory *folder*, which has the segments *prefixes*. *at_end* is the
    producer state after them. Raises CorruptFile, OSError."""
    found = open_transactions(at_end)
    for at, (before, after) in enumerate(pairwise(prefixes)):
        if before.stop < after.base:
            last = next((prefix for prefix in back_to_gap(prefixes, at) if prefix.size_bytes), before)
            found += open_transactions(read_last_snapshot(folder, [last.stop]))
            # Old versions of Aiven's plugin stored no snapshots.
            index = read_txn_index(folder / segment_file(before.base, Suffix.TXN_INDEX))
            found += [(entry.first_offset, entry.producer_id) for entry in index if entry.marker_offset >= before.stop]
    return _describe(found, ((prefix.base, prefix.stop) for prefix in prefixes), log_end)


def read_last_snapshot(folder: Path, offsets: Sequence[int]) -> list[ProducerEntry]:
    """Return the producer snapshot at the last of *offsets* that has one. Raises CorruptFile, OSError."""
    for offset in reversed(offsets):
        if path_exists(path := folder / segment_file(offset, Suffix.SNAPSHOT)):
            return parse_snapshot(path.read_bytes(), str(path))
    return []


def _describe(
    found: Iterable[tuple[int, int]], present: Iterable[Span], log_end: int
) -> tuple[DroppedTransaction, ...]:
    """Describe each dropped transaction once, with the first hole after its start.

    *found* has first offsets and producer ids, and may repeat them.
    """
    holes = uncovered(present, 0, log_end)
    return tuple(
        DroppedTransaction(first, producer_id, next((start for start, _ in holes if start > first), None))
        for first, producer_id in sorted(set(found))
    )

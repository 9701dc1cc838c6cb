"""Detects local logs that have different records than the bucket at the same offsets.

This happens when a copy or backup of a data directory accepts writes while the bucket is unreachable. The evidence is
the leader epochs on both sides, and the first appends of runs that never obtained their claim. A claim ends the
latter evidence before the broker has discarded the logs, so the catalog also keeps the discards that are due.
"""

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from functools import partial
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract, uncovered
from tierd.reader.catalog.catalog import HELD_EPOCH, IN_MEMORY, Catalog
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.partition_loader import END_SEGMENTS, PartitionLoader
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import list_partition, server_time_ms
from tierd.reader.catalog.segment_totals import HAS_RECORDS
from tierd.reader.segments.producer_state import load_seed
from tierd.reader.segments.transactions import list_open
from tierd.reader.verify.segment_check import check_object, find_unconfirmed_kinds
from tierd.remote.format.heads import read_head
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, log_file
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.view import PartitionView
from tierd.tiering.interface.repairs import Repair, RepairKind, select_repairs

log = logging.getLogger(__name__)

_UNCLAIMED = "unclaimed"
"""The catalog key of the lowest first appends of all runs in `_UNCLAIMED_RUNS`. Earlier releases have only this one."""
_UNCLAIMED_RUNS = "unclaimed_runs"
_CLAIMED_EPOCH = "claimed_epoch"
"""The catalog key of the last run that ended before it learned that its claim was written."""
_DISCARDS = "discards"
"""The catalog key of the diverged logs that a start has found, until a later one sees them discarded."""
_MAX_RUNS = 8
_Rows = list[tuple[str, int, int]]


def find_diverged(catalog: Catalog, views: Sequence[PartitionView]) -> dict[PartitionId, int]:
    """Return the first divergent offset of each partition that diverges below the end of its uploaded data."""
    unclaimed = unclaimed_first_appends(catalog)
    discards = find_due_discards(catalog, views)
    found = {}
    for view in views:
        row = catalog.partition(view.id)
        if row is None or row.copied_to is None:
            continue
        stop = min(row.copied_to, view.log_end)
        starts = [first_divergent_offset(local_epochs(view), catalog.in_range(view.id, view.local_start, stop), stop)]
        if (first := unclaimed.get(view.id)) is not None and first < stop:
            starts.append(first)
        starts.append(discards.get(view.id))
        known = [start for start in starts if start is not None]
        if known:
            found[view.id] = max(min(known), view.local_start)
    return found


def find_reused_below_log_start(catalog: Catalog, view: PartitionView) -> int | None:
    """Return the first offset below the local log start offset at which a later owner has archived records.

    That owner did not know of the deletion, because it had not reached the bucket.
    """
    if not view.log_start or not (local := local_epochs(view)):
        return None
    rows = (row for row in catalog.committed(view.id, 0, view.log_start) if row.released_ms is None)
    later = (entry.start for row in rows for entry in row.remote.epochs if entry.epoch > local[-1].epoch)
    return next((start for start in later if start < view.log_start), None)


def first_divergent_offset(local: Sequence[EpochStart], remote: Iterable[RemoteSegment], stop: int) -> int | None:
    """Return the first offset below *stop* whose local and remote epochs differ. An unknown epoch matches any."""
    for segment in remote:
        end = min(segment.next_base, stop)
        epoch_starts = {entry.start for entry in (*local, *segment.epochs) if segment.base < entry.start < end}
        for offset in sorted({segment.base, *epoch_starts} if segment.base < end else ()):
            local_epoch, remote_epoch = epoch_at(local, offset), epoch_at(segment.epochs, offset)
            if local_epoch is not None and remote_epoch is not None and local_epoch != remote_epoch:
                return offset
    return None


def since_last_shared_epoch(local: Sequence[EpochStart], remote: Iterable[RemoteSegment]) -> Sequence[EpochStart]:
    """Return the part of a Kafka replica's epochs that can differ from the bucket's because of an election.

    Two replicas that have records of one epoch agree on all earlier ones (KIP-279). Their start offsets can still
    differ, because a follower dates an epoch from the first batch that its leader had not compacted away.
    """
    known = {entry.epoch for entry in local}
    shared = (entry for segment in remote for entry in segment.epochs if entry.epoch in known)
    if (last := max(shared, key=lambda entry: (entry.epoch, -entry.start), default=None)) is None:
        return local
    return [
        last,
        *(EpochStart(entry.epoch, max(entry.start, last.start)) for entry in local if entry.epoch > last.epoch),
    ]


def local_epochs(view: PartitionView) -> tuple[EpochStart, ...]:
    """Read the local leader epoch checkpoint. Return no entries if it is missing or corrupt."""
    try:
        entries = parse_epochs((view.directory / LEADER_EPOCH_CHECKPOINT).read_bytes(), LEADER_EPOCH_CHECKPOINT)
    except FileNotFoundError, CorruptFile:
        return ()
    return tuple(EpochStart(entry.epoch, entry.start_offset) for entry in entries)


def unclaimed_first_appends(catalog: Catalog) -> dict[PartitionId, int]:
    """Return, for each partition, the first offset that a run may have written without ever holding the claim."""
    rows = json.loads(catalog.get(_UNCLAIMED) or "[]")
    return {PartitionId(Uuid.parse(topic_id), number): first for topic_id, number, first in rows}


def add_unclaimed(catalog: Catalog, firsts: Mapping[PartitionId, int], incarnation: Uuid | None = None) -> None:
    """Record the first appends of a run that does not hold its claim."""
    rows = [(str(part.topic_id), part.partition, first) for part, first in firsts.items()]
    runs = [run for run in _load_runs(catalog) if incarnation is None or run[0] != str(incarnation)]
    if len(runs) >= _MAX_RUNS:
        runs[:2] = [(runs[1][0], _find_lowest(runs[:2]))]
    _save_runs(catalog, [*runs, (str(incarnation), rows)])


def forget_claimed(catalog: Catalog, epochs: Mapping[str, int]) -> None:
    """Forget the last run that has a claim after all, and those before it. The catalog may be older than that claim.

    *epochs* has the epoch of each incarnation that has a claim.
    """
    runs = _load_runs(catalog)
    if claimed := [index for index, (incarnation, _) in enumerate(runs) if incarnation in epochs]:
        incarnation, _ = runs[claimed[-1]]
        catalog.put(_CLAIMED_EPOCH, str(epochs[incarnation]))
        _save_runs(catalog, runs[claimed[-1] + 1 :])


def last_claimed_epoch(catalog: Catalog) -> int:
    """Return the epoch of this catalog's last claim in the bucket, or -1."""
    return max(int(catalog.get(key) or -1) for key in (HELD_EPOCH, _CLAIMED_EPOCH))


def forget_unclaimed(catalog: Catalog) -> None:
    """Clear the record once a run holds the claim and all local logs agree with the bucket."""
    if catalog.get(_UNCLAIMED) not in (None, "[]"):
        _save_runs(catalog, [])


def _load_runs(catalog: Catalog) -> list[tuple[str, _Rows]]:
    """Return the incarnation and the first appends of each run, oldest first."""
    lowest = [tuple(row) for row in json.loads(catalog.get(_UNCLAIMED) or "[]")]
    runs: list[tuple[str, _Rows]] = json.loads(catalog.get(_UNCLAIMED_RUNS) or "[]")
    if _find_lowest(runs) == lowest:
        return runs
    return [("", lowest)] if lowest else []


def _save_runs(catalog: Catalog, runs: Sequence[tuple[str, _Rows]]) -> None:
    catalog.put(_UNCLAIMED_RUNS, json.dumps(runs))
    catalog.put(_UNCLAIMED, json.dumps(_find_lowest(runs)))


def _find_lowest(runs: Iterable[tuple[str, _Rows]]) -> _Rows:
    lowest: dict[tuple[str, int], int] = {}
    for _, rows in runs:
        for topic_id, number, first in rows:
            lowest[topic_id, number] = min(first, lowest.get((topic_id, number), first))
    return sorted((topic_id, number, first) for (topic_id, number), first in lowest.items())


class _Discard(NamedTuple):
    """A run of *epoch* has found that a log diverges at *start*, and must continue at *stop*."""

    start: int
    stop: int
    epoch: int

    def is_due(self, view: PartitionView) -> bool:
        return view.leader_epoch < self.epoch and view.local_start < self.stop and self.start < view.log_end


def record_discards(catalog: Catalog, views: Sequence[PartitionView], repairs: Iterable[Repair], epoch: int) -> None:
    """Add the discards among *repairs*, and forget those that are done. Call it before the claim is written."""
    saved = _load_discards(catalog)
    done = {view.id for view in views if view.id in saved and not saved[view.id].is_due(view)}
    discards = {part: discard for part, discard in saved.items() if part not in done}
    for repair in select_repairs(repairs, RepairKind.DISCARD_LOG):
        discards[repair.part] = _Discard(repair.start, repair.stop, epoch)
    if discards != saved:
        catalog.put(_DISCARDS, json.dumps({str(part): discard for part, discard in discards.items()}))


def find_due_discards(catalog: Catalog, views: Iterable[PartitionView]) -> dict[PartitionId, int]:
    """Return the first divergent offset of each log that an interrupted start has not discarded."""
    saved = _load_discards(catalog)
    return {view.id: saved[view.id].start for view in views if view.id in saved and saved[view.id].is_due(view)}


def _load_discards(catalog: Catalog) -> dict[PartitionId, _Discard]:
    saved = json.loads(catalog.get(_DISCARDS) or "{}")
    return {PartitionId.parse(part): _Discard(*fields) for part, fields in saved.items()}


# --- Detects local logs that have ended a transaction at an offset that another owner has recorded as lost. Blocking.
# Such a marker is never uploaded, and the log would not write another one, so readers of the bucket would take the
# transaction as committed. The log therefore counts as diverged, as it would if that owner had uploaded its own marker.
def find_lost_markers(bucket: Bucket, catalog: Catalog, views: Iterable[PartitionView]) -> dict[PartitionId, int]:
    """Return the offset of the first such marker of each partition. Raises RemoteUnavailable, OSError."""
    offsets = {view.id: _find_lost_marker(bucket, catalog, view) for view in views}
    return {part: offset for part, offset in offsets.items() if offset is not None}


def _find_lost_marker(bucket: Bucket, catalog: Catalog, view: PartitionView) -> int | None:
    lost = catalog.never_uploaded.spans(view.id)
    if not lost or (last := catalog.last(view.id)) is None:
        return None
    end = last.remote.next_base
    lost_at_end = [(start, end) for start, stop in lost if start < end <= stop]
    markers = [marker for span in subtract(lost_at_end, view.lost) for marker in _read_markers(view, *span)]
    if not markers:
        return None
    segments = catalog.find_last(view.id, condition=HAS_RECORDS, limit=END_SEGMENTS)
    producers = parse_snapshot(load_seed(bucket, segments).snapshot)
    still_open = {transaction.producer_id for transaction in list_open(producers)}
    return next((marker.base_offset for marker in markers if marker.producer_id in still_open), None)


def _read_markers(view: PartitionView, start: int, stop: int) -> Iterator[BatchHeader]:
    """Yield the headers of the local control batches at offsets [start, stop). *view* may list deleted segments."""
    closed = ((segment.base, segment.next_base, segment.size_bytes) for segment in view.closed)
    for base, next_base, size_bytes in (*closed, (view.active_base, view.log_end, view.active_bytes)):
        if size_bytes and base < stop and start < next_base:
            with suppress(FileNotFoundError), (view.directory / log_file(base)).open("rb", buffering=0) as file:
                headers = (header for _, header in scan_segment(file.fileno(), size_bytes, base))
                yield from (header for header in headers if header.control and start <= header.base_offset < stop)


# --- Checks the bucket before an outdated host removes the logs of a topic that a mirror has retired since. Blocking.
# The mirror had confirmed those uploads. But an object that was damaged later has no other copy than the one that came
# back with the outdated disk.
def find_sole_copies(
    bucket: Bucket, catalog: Catalog, views: Iterable[PartitionView], repairs: Iterable[Repair]
) -> Iterator[Repair]:
    """Yield a repair for each log that *repairs* retire, if it has records that the bucket should have but lacks."""
    retired = {repair.topic_id for repair in select_repairs(repairs, RepairKind.RETIRE_TOPIC)}
    for view in (view for view in views if view.id.topic_id in retired):
        yield from _plan_repair(view, _list_lacking(bucket, catalog, view))


def find_sole_copies_without_catalog(
    open_remote: Callable[[], AbstractContextManager[Bucket]] | None, clock: Clock, views: Sequence[PartitionView]
) -> list[Repair]:
    """Return the same repairs for the logs of a retired topic, before the tierer has started.

    If the bucket cannot be read, all records are kept.
    """
    if open_remote is not None:
        try:
            with open_remote() as bucket, closing(Catalog.open(IN_MEMORY)) as catalog:
                for view in views:
                    _load_partition(bucket, catalog, clock, view)
                return [repair for view in views for repair in _plan_repair(view, _list_lacking(bucket, catalog, view))]
        except (TierdError, OSError) as error:
            log.warning("cannot check the objects of a retired topic", extra={"why": str(error)})
    return [repair for view in views for repair in _plan_repair(view, uncovered(view.lost, _start(view), view.log_end))]


def _load_partition(bucket: Bucket, catalog: Catalog, clock: Clock, view: PartitionView) -> None:
    stored = read_head(bucket.store, bucket.keys, view.name.topic, view.id.topic_id, view.id.partition)
    listed = list_partition(bucket, view.name.topic, view.id)
    loader = PartitionLoader(bucket, catalog, partial(server_time_ms, bucket.store, clock), is_read_only=True)
    loader.load(view.id, listed, None if stored is None else stored.head)


def _list_lacking(bucket: Bucket, catalog: Catalog, view: PartitionView) -> list[Span]:
    archived = catalog.partition(view.id)
    archived_start = 0 if archived is None else archived.log_start or 0
    start = max(_start(view), archived_start, catalog.erased.of(view.id))
    overlapping = catalog.committed(view.id, start, view.log_end)
    intact = [(row.remote.base, row.remote.next_base) for row in overlapping if _is_intact(bucket, row)]
    return uncovered([*intact, *view.lost], start, view.log_end)


def _start(view: PartitionView) -> int:
    return max(view.local_start, view.log_start)


def _plan_repair(view: PartitionView, lacking: Sequence[Span]) -> Iterator[Repair]:
    """Yield one repair, from the first of the *lacking* offsets, or none."""
    if lacking:
        part = view.id
        yield Repair(RepairKind.KEEP_RETIRED_RECORDS, view.name.topic, part.topic_id, part.partition, *lacking[0])


def _is_intact(bucket: Bucket, row: CatalogSegment) -> bool:
    kinds = find_unconfirmed_kinds(row, etags={}, is_evicting=True)
    return all(check_object(bucket, None, row, kind) is None for kind in kinds)

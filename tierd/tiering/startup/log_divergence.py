"""Detects local logs that have different records than the bucket at the same offsets.

This happens when a copy or backup of a data directory accepts writes while the bucket is unreachable. The evidence is
the leader epochs on both sides, and the first appends of runs that never obtained their claim.
"""

import json
from collections.abc import Iterable, Mapping, Sequence

from tierd.archive.catalog.catalog import HELD_EPOCH, Catalog
from tierd.archive.catalog.epoch_history import epoch_at
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.format.checkpoint_files import parse_epochs
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT
from tierd.storage.view import PartitionView

_UNCLAIMED = "unclaimed"
"""The catalog key of the lowest first appends of all runs in `_UNCLAIMED_RUNS`. Earlier releases have only this one."""
_UNCLAIMED_RUNS = "unclaimed_runs"
_CLAIMED_EPOCH = "claimed_epoch"
"""The catalog key of the last run that ended before it learned that its claim was written."""
_MAX_RUNS = 8
_Rows = list[tuple[str, int, int]]


def find_diverged(catalog: Catalog, views: Iterable[PartitionView]) -> dict[PartitionId, int]:
    """Return the first divergent offset of each partition that diverges below the end of its uploaded data."""
    unclaimed = unclaimed_first_appends(catalog)
    found = {}
    for view in views:
        row = catalog.partition(view.id)
        if row is None or row.copied_to is None:
            continue
        stop = min(row.copied_to, view.log_end)
        starts = [first_divergent_offset(local_epochs(view), catalog.in_range(view.id, view.local_start, stop), stop)]
        if (first := unclaimed.get(view.id)) is not None and first < stop:
            starts.append(first)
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

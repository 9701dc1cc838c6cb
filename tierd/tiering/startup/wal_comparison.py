"""Compares the write-ahead log with the local logs at startup. It reads the catalog, but not the bucket."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import groupby

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import covers, intersect
from tierd.base.text import printable
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.catalog.segment_scans import iter_since
from tierd.reader.catalog.status_queries import list_accepted_gaps
from tierd.reader.wal.downloads import read_preambles
from tierd.reader.wal.plan import PartitionPlan, RangeFilter, WalPlan, build_plan, find_cut_end
from tierd.reader.wal.stored_logs import StoredLog
from tierd.reader.wal.tail import WalTail
from tierd.remote.errors import KeyMissing, NotFound
from tierd.remote.format.claims import OwnerClaim, is_foreign, list_runs_ignoring_wal
from tierd.remote.format.heads import Gap
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.wal.objects import Preamble, read_preamble
from tierd.remote.format.wal.tables import PartitionState
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.interface.options import OpenRequest, Role
from tierd.tiering.interface.repairs import HostState
from tierd.tiering.startup.log_divergence import local_epochs, unclaimed_first_appends


@dataclass(frozen=True, slots=True, kw_only=True)
class WalComparison:
    tail: WalTail = field(default_factory=WalTail)
    assigned: Mapping[PartitionId, int] = field(default_factory=dict)
    """The end of the offsets that the WAL knows, including those that it does not have."""
    lacking: Mapping[PartitionId, StoredLog] = field(default_factory=dict)
    """The partitions whose local log lacks or contradicts the WAL, without their segments."""
    unverified: Sequence[UnverifiedOffsets] = ()

    @property
    def needs_recovery(self) -> bool:
        return bool(self.lacking or self.unverified)


def compare_wal(
    catalog: Catalog,
    request: OpenRequest,
    tail: WalTail,
    claims: Sequence[OwnerClaim],
    *,
    topics: Sequence[TopicState],
    retired: Collection[Uuid],
    damaged: Collection[PartitionId],
) -> WalComparison:
    """The catalog must have been loaded after *tail* was read. The *damaged* partitions have incomplete segments."""
    if not tail.state and not tail.has_unknown_end:
        return WalComparison(tail=tail)
    ended = {*retired, *(topic.topic_id for topic in topics if topic.deleted_ms is not None)}
    stored = {part: _describe_stored(catalog, part) for part in tail.state if part.topic_id not in ended}
    plan = build_plan(tail, claims, stored)
    views = {view.id: view for view in request.views}
    offline = set(request.offline)
    unclaimed = unclaimed_first_appends(catalog)

    def is_lacking(item: PartitionPlan) -> bool:
        if item.part in offline:
            return False
        if (view := views.get(item.part)) is None:
            return bool(item.added) or item.log_start > item.stored.log_start or item.part in damaged
        return _is_behind(view, item) or _has_diverged(view, item, tail.state[item.part], unclaimed.get(item.part))

    items = plan.partitions.values()
    lacking = {item.part: item.stored for item in items if is_lacking(item)}
    assigned = {item.part: _find_assigned_end(item, views.get(item.part), request.host) for item in items}
    unverified = list(_find_reused(plan))
    if plan.has_unknown_end and request.role is not Role.MIRROR:  # a mirror asks its source
        known = (offline | _list_writers_logs(request, plan)) - lacking.keys()
        live = [topic for topic in topics if topic.topic_id not in ended]
        unverified += (end for end in _list_ends(catalog, live, assigned) if end.part not in known)
    return WalComparison(tail=tail, assigned=assigned, lacking=lacking, unverified=unverified)


def list_late_segments(catalog: Catalog, request: OpenRequest, tail: WalTail, since_ms: int) -> Iterator[RemoteSegment]:
    """Yield the segments since *since_ms* that end after the last cut and the local log. Most starts have none."""
    local_ends = {view.id: view.log_end for view in request.views}
    for row in catalog.partitions():
        start = max(find_cut_end(tail, row.part), local_ends.get(row.part, 0))
        if row.copied_to is not None and start < row.copied_to:
            yield from iter_since(catalog, row.part, since_ms, start, row.copied_to)


def _describe_stored(catalog: Catalog, part: PartitionId) -> StoredLog:
    if (row := catalog.partition(part)) is None:
        return StoredLog(log_start=catalog.erased.of(part))
    return StoredLog(
        end=row.copied_to or 0,
        log_start=max(row.log_start or 0, catalog.erased.of(part)),
        gaps=[Gap(start=start, stop=stop, reason="") for start, stop in list_accepted_gaps(catalog, part)],
    )


def _find_assigned_end(plan: PartitionPlan, view: PartitionView | None, host: HostState) -> int:
    """A cut shows a COMMIT marker that could not be written as one unlogged offset (`transactions/markers.py`).

    A log that ends there with its transaction open has lost nothing, and is about to get the marker.
    """
    if plan.unlogged is None:
        return plan.end
    if view is not None and plan.unlogged == (view.log_end, view.log_end + 1):
        awaits_marker = host.stable_ends.get(view.id, view.log_end) < view.log_end
        if awaits_marker:
            return plan.end
    return plan.unlogged[1]


def _is_behind(view: PartitionView, plan: PartitionPlan) -> bool:
    """Return whether the log lacks records or a deletion that only the WAL has."""
    missing = [(view.log_start, view.local_start), *view.unresolved, (view.log_end, plan.end)]
    lacks_records = any(intersect(plan.added, start, stop) for start, stop in missing if start < stop)
    return lacks_records or plan.log_start > max(view.log_start, plan.stored.log_start)


def _has_diverged(view: PartitionView, plan: PartitionPlan, state: PartitionState, unclaimed: int | None) -> bool:
    """Return whether the local log may have other records than the write-ahead log at the same offsets.

    *unclaimed* is the first append of a run that never held its claim.
    """
    if not plan.added:
        return False
    if unclaimed is not None and unclaimed < plan.end:
        return True
    if plan.end != state.logged_end or state.leader_epoch < 0 or covers(view.lost, plan.end - 1, plan.end):
        return False
    is_of_later_run = state.leader_epoch > view.leader_epoch
    return is_of_later_run or epoch_at(local_epochs(view), plan.end - 1) not in (None, state.leader_epoch)


def _find_reused(plan: WalPlan) -> Iterator[UnverifiedOffsets]:
    """Find what release 0.2.0 has reused, unless a run has reported that since. A mirror fetches the same records."""
    reported_epoch = max((claim.epoch for claim in plan.claims if claim.wal_last is not None), default=-1)
    if any(claim.epoch > reported_epoch and not claim.mirror for claim in list_runs_ignoring_wal(plan.claims)):
        for item in plan.partitions.values():
            if item.reused is not None:
                yield UnverifiedOffsets(item.topic, item.part, *item.reused, UnverifiedReason.WAL_REUSED)


def _list_writers_logs(request: OpenRequest, plan: WalPlan) -> set[PartitionId]:
    """Return the local logs from which the last object was written. They have everything that it had."""
    epoch = plan.tail.last.epoch
    is_writer = any(claim.epoch == epoch and not is_foreign(claim, request.identity.holder) for claim in plan.claims)
    return {view.id for view in request.views if is_writer and view.leader_epoch >= epoch}


def _list_ends(
    catalog: Catalog, topics: Sequence[TopicState], assigned: Mapping[PartitionId, int]
) -> Iterator[UnverifiedOffsets]:
    """Each range has only the next offset, so that it expires with the first record after the recovery."""
    for topic in topics:
        for part in (PartitionId(topic.topic_id, number) for number in range(topic.partitions)):
            stored = _describe_stored(catalog, part)
            end = max(stored.end, stored.log_start, assigned.get(part, 0))
            yield UnverifiedOffsets(topic.topic, part, end, end + 1, UnverifiedReason.WAL_END)


# --- Checks that a start can decrypt the WAL objects that it must recover, before it fences their writer. Blocking.
_MAX_MESSAGE_CHARS = 1000


def require_wal_keys(bucket: Bucket, found: WalComparison, claims: Sequence[OwnerClaim]) -> None:
    """Raise StartRefused if a needed key is missing or wrong. Raise RemoteUnavailable."""
    plan = build_plan(found.tail, claims, found.lacking)
    wanted = RangeFilter(plan, (item for item in plan.partitions.values() if item.added))
    for _, of_run in groupby(wanted.select_objects().items(), lambda item: item[0].epoch):
        objects = dict(of_run)
        try:
            _open_run_key(bucket, objects, found.tail.preamble)
        except KeyMissing as error:
            if _has_needed_object(bucket, objects, wanted):
                cause = printable(str(error), _MAX_MESSAGE_CHARS)
                raise StartRefused(f"cannot recover the write-ahead log of {bucket.url}: {cause}") from error


def _open_run_key(bucket: Bucket, objects: Mapping[WalPosition, ObjectInfo], known: Preamble | None) -> None:
    """Raise KeyMissing. The active key is fixed for a run, so one readable header suffices."""
    for position, info in reversed(list(objects.items())):
        with suppress(NotFound, CorruptFile):  # the conversion reports them
            preamble = known if known and known.key == info.key else read_preamble(bucket.store, info, position)
            if (encryption := preamble.header.encryption) is not None:
                bucket.ring.open(encryption, info.key)
            return


def _has_needed_object(bucket: Bucket, objects: Mapping[WalPosition, ObjectInfo], wanted: RangeFilter) -> bool:
    with closing(read_preambles(bucket, objects)) as preambles:
        return any(wanted.is_needed(found) for found in preambles)

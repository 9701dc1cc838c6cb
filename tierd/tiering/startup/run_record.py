"""The record of a run, which is one daemon lifetime: its leader epoch and its first append offset in each partition.

The catalog stores it, and the claim publishes it. It determines which segments of earlier runs are superseded.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.catalog import HELD_EPOCH, Catalog
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import printable
from tierd.config.topic_precedence import is_internal
from tierd.remote.metadata.claims import OwnerClaim, TopicStart, is_foreign, next_epoch
from tierd.remote.status.failures import error_text
from tierd.tiering.model.options import OpenRequest, Role
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs
from tierd.tiering.startup.bucket_reconciler import Reconciliation, is_own_fence
from tierd.tiering.startup.comparison import NEVER
from tierd.tiering.startup.log_divergence import add_unclaimed, forget_unclaimed

_LAST, _RUN = "last_epoch", "run"
_EPOCH_MARGIN = 1_000
"""Added to the epoch if the catalog was lost, to exceed the epochs of any runs that it may have recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One lifetime of the daemon. A restart of the tierer process alone continues the same run."""

    epoch: int
    incarnation: Uuid
    topics: tuple[TopicStart, ...]
    held: bool = False
    """Whether its claim has been written. From then on, its own uploads may extend past its first appends."""
    waiting: tuple[PartitionId, ...] = ()
    """Partitions whose remote end offset is unknown. They reject appends until the bucket responds."""


def new_run(
    catalog: Catalog,
    request: OpenRequest,
    claims: Iterable[OwnerClaim],
    *,
    waiting: Iterable[PartitionId] = (),
    repairs: Sequence[Repair] = (),
    reserves_fence: bool = False,
) -> Run:
    """Create and save a run whose epoch exceeds all known ones, by a wide margin if any partitions are *waiting*.

    Each first append is the larger of the local and the remote end offset, after the *repairs*. With
    *reserves_fence*, one epoch is left free for a fence.
    """
    waiting = tuple(waiting)
    last = catalog.get(_LAST)
    in_logs = [request.local_epoch, *(_copied_epochs(catalog) if request.lost_host else ())]
    epoch = next_epoch([claim.epoch for claim in claims], None if last is None else int(last), in_logs)
    run = Run(
        epoch=epoch + (_EPOCH_MARGIN if waiting else int(reserves_fence)),
        incarnation=request.identity.incarnation,
        topics=_first_appends(catalog, request, repairs),
        waiting=waiting,
    )
    save_run(catalog, run)
    return run


def _copied_epochs(catalog: Catalog) -> list[int]:
    """Return the last leader epoch of each partition in the bucket, for a recovery without local logs."""
    found = (catalog.remote_partition(row.part).leader_epoch for row in catalog.partitions())
    return [epoch for epoch in found if epoch is not None]


def partitions_with_unknown_end(catalog: Catalog, request: OpenRequest) -> list[PartitionId]:
    """Return the tiered partitions that are not in the catalog, because it was lost or the data came from elsewhere.

    The bucket may be ahead of the disk for these, and an offset must never be assigned twice.
    """
    return [
        view.id for view in request.views if view.settings.remote_storage_enable and catalog.partition(view.id) is None
    ]


def list_damaged_logs(request: OpenRequest, repairs: Sequence[Repair]) -> set[PartitionId]:
    """Return the tiered logs that are about to record a gap. The write-ahead log may have those records."""
    skipping = {repair.part for repair in select_repairs(repairs, RepairKind.SKIP_OFFSETS)}
    tiered = (view for view in request.views if view.settings.remote_storage_enable)
    return {view.id for view in tiered if view.id in skipping or view.unresolved or view.reserved_end > view.log_end}


def resolve_waiting_partitions(run: Run, catalog: Catalog, request: OpenRequest, repairs: Sequence[Repair]) -> Run:
    """Set the first append offsets of the partitions whose remote end offsets were unknown, now that they are known."""
    known = {start.topic_id: start for start in run.topics}
    waiting: dict[Uuid, list[int]] = {}
    for part in run.waiting:
        waiting.setdefault(part.topic_id, []).append(part.partition)
    topics = []
    for start in _first_appends(catalog, request, repairs):
        before = known.get(start.topic_id)
        if before is not None:
            waited = {number: start.first_append.get(number, 0) for number in waiting.get(start.topic_id, ())}
            start = replace(start, first_append={**before.first_append, **waited})
        topics.append(start)
    return replace(run, topics=tuple(topics))


def remember_unclaimed(catalog: Catalog, incarnation: Uuid, local_epoch: int = -1) -> None:
    """Record the offsets at which the previous run began to append, if it never held its claim on the bucket.

    Call it before `new_run`. *local_epoch* is the highest leader epoch in the data directories.
    """
    raw = catalog.get(_RUN)
    before = None if raw is None else _parse(raw)
    if before is None or before.held or before.incarnation == incarnation:
        return
    if local_epoch > before.epoch:  # the catalog is outdated, and a later run may have held the claim
        forget_unclaimed(catalog)
    else:
        record_unclaimed(catalog, before)


def record_unclaimed(catalog: Catalog, run: Run) -> None:
    recorded = {start.topic_id: start.first_append for start in run.topics}
    firsts = {PartitionId(topic, number): first for topic in recorded for number, first in recorded[topic].items()}
    for row in catalog.partitions():
        if row.part.topic_id in recorded:
            firsts.setdefault(row.part, 0)  # an omitted first append is 0
    add_unclaimed(catalog, firsts, run.incarnation)


def _first_appends(catalog: Catalog, request: OpenRequest, repairs: Sequence[Repair]) -> tuple[TopicStart, ...]:
    if request.role is Role.IMPORT:
        return ()
    topics: dict[Uuid, str] = {state.topic_id: state.topic for state in request.topics if state.deleted_ms is None}
    firsts: dict[PartitionId, int] = {}
    for row in catalog.partitions():
        topics[row.part.topic_id] = row.topic
        firsts[row.part] = max(row.copied_to or 0, row.log_start or 0)
    diverged = {repair.part for repair in repairs if repair.kind is RepairKind.DISCARD_LOG}
    for view in request.views:
        if is_internal(view.name.topic):
            continue
        topics[view.id.topic_id] = view.name.topic
        if view.id not in diverged:
            firsts[view.id] = max(view.log_end, view.reserved_end, firsts.get(view.id, 0))
    for repair in repairs:
        if repair.kind in (RepairKind.SKIP_OFFSETS, RepairKind.RAISE_LOG_START) and repair.topic is not None:
            topics[repair.part.topic_id] = repair.topic
            firsts[repair.part] = max(repair.stop, firsts.get(repair.part, 0))
    firsts.update(dict.fromkeys(request.offline, NEVER))
    by_topic: dict[Uuid, dict[int, int]] = {topic_id: {} for topic_id in topics}
    for part, first in sorted(firsts.items()):
        if first and part.topic_id in by_topic:
            by_topic[part.topic_id][part.partition] = first
    return tuple(
        TopicStart(topic=topic, topic_id=topic_id, first_append=by_topic[topic_id])
        for topic_id, topic in topics.items()
    )


def save_run(catalog: Catalog, run: Run) -> None:
    starts = [[start.topic, str(start.topic_id), sorted(start.first_append.items())] for start in run.topics]
    waiting = [[str(part.topic_id), part.partition] for part in run.waiting]
    body = {"epoch": run.epoch, "incarnation": str(run.incarnation), "held": run.held, "topics": starts}
    catalog.put(_RUN, json.dumps({**body, "waiting": waiting}))
    catalog.put(_LAST, str(run.epoch))
    if run.held:
        catalog.put(HELD_EPOCH, str(run.epoch))
        forget_unclaimed(catalog)


def load_run(catalog: Catalog, incarnation: Uuid) -> Run | None:
    """Return the saved run if it belongs to *incarnation*."""
    raw = catalog.get(_RUN)
    run = None if raw is None else _parse(raw)
    return None if run is None or run.incarnation != incarnation else run


def _parse(raw: str) -> Run:
    body = json.loads(raw)
    topics = tuple(
        TopicStart(topic=topic, topic_id=Uuid.parse(topic_id), first_append=dict(firsts))
        for topic, topic_id, firsts in body["topics"]
    )
    return Run(
        epoch=body["epoch"],
        incarnation=Uuid.parse(body["incarnation"]),
        topics=topics,
        held=body["held"],
        waiting=tuple(PartitionId(Uuid.parse(topic_id), number) for topic_id, number in body.get("waiting", ())),
    )


def needs_fence(epoch: int, claims: Sequence[OwnerClaim], request: OpenRequest) -> bool:
    """Return whether a claim without topics must precede the listing on which the claim of *epoch* is based.

    First appends exclude every segment that the listing has missed, so no other writer may be active during it. The
    claim must also directly follow the newest one, so that its conditional write fails if another has come in between.
    """
    if request.role is Role.IMPORT or not claims:
        return request.lost_host
    if epoch > claims[-1].epoch + 1:
        return True
    if claims[-1].incarnation == request.identity.incarnation:
        return False
    last_owner = next((claim for claim in reversed(claims) if claim.topics), claims[-1])
    return request.lost_host or any(is_foreign(claim, request.identity.holder) for claim in (last_owner, claims[-1]))


def needs_wal_fence(found: Reconciliation, catalog: Catalog, request: OpenRequest) -> bool:
    """Return whether the write-ahead log needs a fence: to be recovered, or because its writer may still acknowledge.

    After an unclean shutdown, that writer may be running on the host from which this one was cloned.
    """
    newest = found.newest
    if found.wal.needs_recovery:
        return not is_own_fence(newest, request)
    if newest is None or not newest.writes_wal or newest.incarnation == request.identity.incarnation:
        return False
    ran_here = catalog.get(HELD_EPOCH) == str(newest.epoch) and request.local_epoch == newest.epoch
    return not (ran_here and request.host.is_clean)


def build_claim(run: Run, request: OpenRequest, now_ms: int) -> OwnerClaim:
    identity = request.identity
    return OwnerClaim(
        epoch=run.epoch,
        incarnation=run.incarnation,
        holder=identity.holder,
        host=identity.host,
        claimed_ms=now_ms,
        topics=run.topics,
        mirror=request.role is Role.MIRROR,
        records_unverified=request.role is Role.MIRROR,
    )


def find_claim_conflict(run: Run, reconciliation: Reconciliation, catalog: Catalog, request: OpenRequest) -> str | None:
    """Return why a run that started while the bucket was unreachable cannot claim it, or None if it can."""
    newest = reconciliation.newest
    if newest is not None and newest.incarnation != run.incarnation:
        foreign = is_foreign(newest, request.identity.holder)
        if newest.epoch >= run.epoch or (foreign and not request.may_take_over):
            return f"the bucket is claimed by {newest.describe()}"
    if run.held:
        return None
    claim = build_claim(run, request, 0)
    for row in catalog.partitions():
        first = claim.first_append(row.part)
        if first is not None and row.copied_to is not None and row.copied_to > first:
            name = f"{row.topic}-{row.part.partition}"
            return f"{name}: the bucket has offsets up to {row.copied_to}, but this run started appending at {first}"
    return None


def pending_detail(url: str, error: BaseException) -> str:
    return f"cannot claim {url}: {printable(error_text(error))}"

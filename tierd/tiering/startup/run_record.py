"""Chooses a run's epoch and first appends, and keeps them in the catalog, the SQLite database in the state directory.

`tiering/fencing/ownership.py` explains the whole rule and defines its terms. Two things must never happen here:

- A run reuses the epoch of an earlier one. Their records could then not be told apart. A run may append before its
  claim is in the bucket, or never write one, so the epoch is saved locally first, and it exceeds the epochs in the
  bucket, the catalog and the logs.
- A first append is too low. The claim would then hide archived records, and their offsets would be assigned again. So
  it is the highest end offset that the local log or the bucket shows. If that cannot be known without the bucket, the
  partition is *waiting*: it rejects appends, and gets its first append when the bucket responds.

A run that ends without having held its claim is *unclaimed*. The bucket knows nothing of its appends, so another host
may have written other records at those offsets, even with the same epoch. Its first appends are therefore kept, so that
`log_divergence.py` can detect that.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_precedence import is_internal
from tierd.reader.catalog.catalog import HELD_EPOCH, OTHER_OWNER, Catalog
from tierd.remote.format.claims import OwnerClaim, TopicStart, next_epoch
from tierd.tiering.interface.options import OpenRequest, Role
from tierd.tiering.interface.repairs import Repair, RepairKind, select_repairs
from tierd.tiering.startup.log_divergence import add_unclaimed, find_due_discards, forget_unclaimed, record_discards
from tierd.tiering.startup.witnesses import NEVER

_LAST_EPOCH_KEY = "last_epoch"
_RUN_KEY = "run"
_EPOCH_MARGIN = 1_000
"""Added to the epoch if partitions are waiting. The catalog may have been lost, and with it the latest epochs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One lifetime of the daemon. A restart of the tierer process alone continues the same run."""

    epoch: int
    incarnation: Uuid
    topics: tuple[TopicStart, ...]
    """The first appends."""
    held: bool = False
    """Whether its claim has been written. From then on, its own uploads may extend past its first appends."""
    waiting: tuple[PartitionId, ...] = ()
    """Partitions whose remote end offset is unknown. They reject appends until the claim is held."""


# --- the epoch --------------------------------------------------------------------------------------------------------
def new_run(
    catalog: Catalog,
    request: OpenRequest,
    claims: Iterable[OwnerClaim],
    *,
    waiting: Iterable[PartitionId] = (),
    repairs: Sequence[Repair] = (),
    reserves_fence: bool = False,
) -> Run:
    """Create and save a run whose epoch exceeds all known ones. Each call uses up an epoch.

    The first appends assume that the broker applies the *repairs*. With *reserves_fence*, one epoch below the run's is
    left free, so that a pending claim can still write a fence.
    """
    waiting = tuple(waiting)
    epoch = _find_unused_epoch(catalog, request, claims)
    if waiting:
        epoch += _EPOCH_MARGIN
    elif reserves_fence:
        epoch += 1
    run = Run(
        epoch=epoch,
        incarnation=request.identity.incarnation,
        topics=_choose_first_appends(catalog, request, repairs),
        waiting=waiting,
    )
    record_discards(catalog, request.views, repairs, epoch)
    save_run(catalog, run)
    return run


def _find_unused_epoch(catalog: Catalog, request: OpenRequest, claims: Iterable[OwnerClaim]) -> int:
    saved = catalog.get(_LAST_EPOCH_KEY)
    last_saved_epoch = None if saved is None else int(saved)
    log_epochs = [request.local_epoch]
    if request.lost_host:  # there are no local logs, and the archived ones may have the epochs of a Kafka cluster
        log_epochs += _list_archived_epochs(catalog)
    return next_epoch([claim.epoch for claim in claims], last_saved_epoch, log_epochs)


def _list_archived_epochs(catalog: Catalog) -> list[int]:
    """Return the last leader epoch of each partition in the bucket."""
    epochs = (catalog.remote_partition(row.part).leader_epoch for row in catalog.partitions())
    return [epoch for epoch in epochs if epoch is not None]


# --- the first appends ------------------------------------------------------------------------------------------------
def _choose_first_appends(catalog: Catalog, request: OpenRequest, repairs: Sequence[Repair]) -> tuple[TopicStart, ...]:
    if request.role is Role.IMPORT:
        return ()
    topic_names = {topic.topic_id: topic.topic for topic in request.topics if topic.deleted_ms is None}
    first_appends: dict[PartitionId, int] = {}

    # Continue after everything that the bucket has, or has deleted.
    for row in catalog.partitions():
        topic_names[row.part.topic_id] = row.topic
        first_appends[row.part] = row.end_offset

    # Continue after the local log, unless it contradicts the bucket and is about to be quarantined.
    diverged = {repair.part for repair in repairs if repair.kind is RepairKind.DISCARD_LOG}
    for view in request.views:
        topic_names[view.id.topic_id] = view.name.topic
        is_uploaded = not is_internal(view.name.topic)  # an internal topic is listed only to show what is offline
        if is_uploaded and view.id not in diverged:
            first_appends[view.id] = max(view.log_end, view.reserved_end, first_appends.get(view.id, 0))

    # Continue after the offsets that were once assigned, but whose records are lost or deleted.
    for repair in repairs:
        can_raise_log_end = repair.kind in (RepairKind.SKIP_OFFSETS, RepairKind.RAISE_LOG_START)
        if can_raise_log_end and repair.topic is not None:
            topic_names[repair.part.topic_id] = repair.topic
            first_appends[repair.part] = max(repair.stop, first_appends.get(repair.part, 0))

    # The run appends nothing to a partition on an offline disk, so its claim must hide nothing there.
    for partition in request.offline:
        first_appends[partition] = NEVER
    return _group_by_topic(first_appends, topic_names)


def _group_by_topic(first_appends: Mapping[PartitionId, int], names: Mapping[Uuid, str]) -> tuple[TopicStart, ...]:
    """Return one entry for each topic in *names*. A first append of 0 is the default, and is omitted."""
    by_topic: dict[Uuid, dict[int, int]] = {topic_id: {} for topic_id in names}
    for partition, offset in sorted(first_appends.items()):
        if offset != 0 and partition.topic_id in by_topic:
            by_topic[partition.topic_id][partition.partition] = offset
    return tuple(
        TopicStart(topic=name, topic_id=topic_id, first_append=by_topic[topic_id]) for topic_id, name in names.items()
    )


# --- waiting partitions -----------------------------------------------------------------------------------------------
def partitions_with_unknown_end(catalog: Catalog, request: OpenRequest) -> list[PartitionId]:
    """Return the tiered partitions for which the bucket may be ahead, so that offsets would be assigned twice.

    That applies to all of them if the logs are inherited, as from an old snapshot. Otherwise, it applies to those that
    the catalog lacks, whose log replaces a lost one or awaits its discard, or that were still waiting when the previous
    run ended.
    """
    tiered = [view for view in request.views if view.settings.remote_storage_enable]
    if request.host.has_inherited_logs:
        return [view.id for view in tiered]
    previous = _load_last_run(catalog)
    still_waiting = set() if previous is None or previous.held else set(previous.waiting)
    still_waiting.update(find_due_discards(catalog, tiered))
    return [
        view.id
        for view in tiered
        if catalog.partition(view.id) is None or view.leader_epoch < 0 or view.id in still_waiting
    ]


def list_damaged_logs(request: OpenRequest, repairs: Sequence[Repair], *, had_wal: bool) -> set[PartitionId]:
    """Return the tiered logs that are about to record a gap, although the bucket may have those records.

    The write-ahead log may have any of them. After a rollback, so may segments that the catalog does not know.
    """
    skipping_offsets = {repair.part for repair in select_repairs(repairs, RepairKind.SKIP_OFFSETS)}
    damaged = set()
    for view in request.views:
        if not view.settings.remote_storage_enable:
            continue
        may_be_rolled_back = view.id in skipping_offsets
        has_lost_files = view.reserved_end > view.log_end or bool(view.unresolved)
        if may_be_rolled_back or (had_wal and has_lost_files):
            damaged.add(view.id)
    return damaged


def resolve_waiting_partitions(run: Run, catalog: Catalog, request: OpenRequest, repairs: Sequence[Repair]) -> Run:
    """Return *run* with the first appends of its waiting partitions, now that the catalog has the bucket's offsets.

    Its other partitions keep theirs, because clients may have appended there. Topics that it did not know are added.
    """
    started_topics = {topic.topic_id: topic for topic in run.topics}
    waiting_numbers: dict[Uuid, list[int]] = {}
    for partition in run.waiting:
        waiting_numbers.setdefault(partition.topic_id, []).append(partition.partition)
    topics = []
    for current in _choose_first_appends(catalog, request, repairs):
        started = started_topics.get(current.topic_id)
        if started is None:
            topics.append(current)
            continue
        first_appends = dict(started.first_append)
        for number in waiting_numbers.get(current.topic_id, ()):
            first_appends[number] = current.first_append.get(number, 0)
        topics.append(replace(current, first_append=first_appends))
    return replace(run, topics=tuple(topics))


# --- unclaimed runs ---------------------------------------------------------------------------------------------------
def remember_unclaimed(catalog: Catalog, incarnation: Uuid, local_epoch: int = -1) -> None:
    """Keep the first appends of the previous run if it never held its claim.

    Call it before `new_run`, which overwrites that run. *local_epoch* is the highest leader epoch in the local logs.
    """
    previous = _load_last_run(catalog)
    if previous is None or previous.incarnation == incarnation or previous.held:
        return
    is_catalog_outdated = local_epoch > previous.epoch
    if is_catalog_outdated:  # a later run may have held the claim
        forget_unclaimed(catalog)
    else:
        record_unclaimed(catalog, previous)


def record_unclaimed(catalog: Catalog, run: Run) -> None:
    by_topic = {topic.topic_id: topic.first_append for topic in run.topics}
    first_appends: dict[PartitionId, int] = {}
    for topic_id, offsets in by_topic.items():
        for number, offset in offsets.items():
            first_appends[PartitionId(topic_id, number)] = offset
    for row in catalog.partitions():
        if row.part.topic_id in by_topic:
            first_appends.setdefault(row.part, 0)  # an omitted first append is 0
    add_unclaimed(catalog, first_appends, run.incarnation)


# --- the run in the catalog -------------------------------------------------------------------------------------------
def save_run(catalog: Catalog, run: Run) -> None:
    body = {
        "epoch": run.epoch,
        "incarnation": str(run.incarnation),
        "held": run.held,
        "topics": [[topic.topic, str(topic.topic_id), sorted(topic.first_append.items())] for topic in run.topics],
        "waiting": [[str(partition.topic_id), partition.partition] for partition in run.waiting],
    }
    catalog.put(_RUN_KEY, json.dumps(body))
    catalog.put(_LAST_EPOCH_KEY, str(run.epoch))
    if run.held:
        catalog.put(HELD_EPOCH, str(run.epoch))
        if catalog.get(OTHER_OWNER):
            catalog.put(OTHER_OWNER, "")
        forget_unclaimed(catalog)  # the logs were compared with the bucket before the claim


def load_run(catalog: Catalog, incarnation: Uuid) -> Run | None:
    """Return the saved run if it belongs to *incarnation*."""
    run = _load_last_run(catalog)
    return run if run is not None and run.incarnation == incarnation else None


def _load_last_run(catalog: Catalog) -> Run | None:
    raw = catalog.get(_RUN_KEY)
    if raw is None:
        return None
    body = json.loads(raw)
    topics = tuple(
        TopicStart(topic=name, topic_id=Uuid.parse(topic_id), first_append=dict(offsets))
        for name, topic_id, offsets in body["topics"]
    )
    return Run(
        epoch=body["epoch"],
        incarnation=Uuid.parse(body["incarnation"]),
        topics=topics,
        held=body["held"],
        waiting=tuple(PartitionId(Uuid.parse(topic_id), number) for topic_id, number in body.get("waiting", ())),
    )


# --- the run in the bucket --------------------------------------------------------------------------------------------
def build_claim(run: Run, request: OpenRequest, now_ms: int) -> OwnerClaim:
    """Return the claim of *run*, without its fields about the write-ahead log."""
    is_mirror = request.role is Role.MIRROR
    return OwnerClaim(
        epoch=run.epoch,
        incarnation=run.incarnation,
        holder=request.identity.holder,
        host=request.identity.host,
        claimed_ms=now_ms,
        topics=run.topics,
        mirror=is_mirror,
        records_unverified=is_mirror,
    )


def is_own_fence(claim: OwnerClaim | None, request: OpenRequest) -> bool:
    """Return whether *claim* is a fence of this run."""
    return claim is not None and claim.is_fence and claim.incarnation == request.identity.incarnation

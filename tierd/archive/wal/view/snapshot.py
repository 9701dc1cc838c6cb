"""Chooses the instant that a view shows, although a daemon may be writing to the bucket. Blocking.

Reports and group offsets are read before the WAL, so that they are not ahead of its cut. The segments are read after
it, because its state relies on them.

In the meantime, the daemon may store newer reports and group offsets, which the view hides, and delete the objects that
they replace. The view would then have neither, so `confirm_absence` makes it start over.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial

from tierd.archive.listing.folders import PartitionKey, list_topics
from tierd.archive.listing.reported_coverage import ignoring_unreadable
from tierd.archive.wal.plan import PartitionPlan, WalChanged, WalPlan, build_plan, read_plan
from tierd.archive.wal.stored_logs import StoredLog
from tierd.archive.wal.tail import is_void, list_wal_objects, read_first_needed
from tierd.archive.wal.view.log_cache import StoredLogCache
from tierd.archive.wal.view.scope import TopicFilter
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import intersect
from tierd.remote.metadata.claims import is_mirror_run
from tierd.remote.object_keys import KafkaSeries, Series, WalPosition
from tierd.remote.store import ObjectStore
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.tables import PartitionState
from tierd.remote.wrappers.overlay import LocalObject, OverlayStore


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketSnapshot:
    bucket: Bucket
    """Its reports, group files and Kafka snapshots are those from before the cut."""
    first_needed: WalPosition
    """What those files lack is in the objects from this position on."""
    plan: WalPlan
    topics: Set[Uuid]
    partitions: Set[PartitionId]
    """The selected partitions that had any object before the cut. `topics` also has those of the WAL's state."""
    with_head: Set[PartitionId]
    outside_state: Mapping[PartitionId, PartitionPlan]
    """The live partitions that have segments, but are not in the WAL's state."""


def is_current(plan: WalPlan) -> bool:
    """Return whether the last run that could append has written the WAL's state."""
    return not any(claim.topics and claim.epoch > plan.tail.state_position.epoch for claim in plan.claims)


def is_mirrored(plan: WalPlan) -> bool:
    return is_mirror_run(plan.claims, plan.tail.state_position.epoch)


def take_snapshot(
    bucket: Bucket, wants: TopicFilter, *, has_groups: bool = True, cache: StoredLogCache | None = None
) -> BucketSnapshot:
    """Raise the bucket's errors or NewerFormat. *cache* has what an earlier snapshot has read."""
    cache = cache or StoredLogCache(bucket)
    first_needed = read_first_needed(bucket)
    pinned = _pin_documents(bucket, has_groups)  # early, because a report is only true of a later listing
    with bucket.transfers.group() as group:
        listing = group.submit(cache.list_documents)
        topics = [topic for topic in list_topics(bucket) if wants(*topic)]
        listing.result()
    with_objects, with_head, topic_ids = cache.list_folders(topics), set(cache.heads), set(cache.topic_files)
    existing = [key for key in with_objects | with_head if wants(key.topic, key.topic_id)]
    plan = _plan_cut(bucket, wants, existing, cache)
    if plan.tail.preamble is None or plan.has_unknown_end:
        confirm_absence(bucket, first_needed)
    return BucketSnapshot(
        bucket=pinned,
        first_needed=first_needed,
        plan=plan,
        topics=topic_ids | {key.topic_id for key in existing} | {part.topic_id for part in plan.tail.state},
        partitions={key.part for key in existing},
        with_head={key.part for key in with_head},
        outside_state=_plan_outside_state(plan, existing),
    )


def confirm_absence(bucket: Bucket, first_needed: WalPosition) -> None:
    """Call this if a view lacks an object's sections. Raise WalChanged if objects were released since it began."""
    if read_first_needed(bucket) > first_needed:
        raise WalChanged("objects of the write-ahead log were deleted while it was being read; try again")


def _plan_cut(bucket: Bucket, wants: TopicFilter, existing: Sequence[PartitionKey], cache: StoredLogCache) -> WalPlan:
    """Plan what to take from the write-ahead log, without segments that are later than its last object.

    In own mode, a segment that follows a later cut may have only some of a transaction's COMMIT markers.

    The first plan is not shortened, because that could drop a segment which was uploaded before the command began.
    """
    for _ in range(2):
        claims = cache.read_claims()
        read_logs = partial(cache.read_logs, claims)
        plan = read_plan(bucket, lambda topic, part: wants(topic, part.topic_id), claims, existing, read_logs)
        _confirm_newest_run(bucket, plan)
        ends = {part: max(state.log_end, state.logged_end) for part, state in plan.tail.state.items()}
        is_overtaken = any(item.stored.end > ends[part] for part, item in plan.partitions.items())
        has_exact_cut = is_current(plan) and not is_mirrored(plan) and not plan.tail.has_unknown_end
        if not (is_overtaken and has_exact_cut and list_wal_objects(bucket, after=plan.tail.last)):
            return plan
        cache.forget([*plan.partitions, *plan.outside_state])
    stored = {part: _drop_later_segments(item.stored, ends[part]) for part, item in plan.partitions.items()}
    return build_plan(plan.tail, plan.claims, {**stored, **plan.outside_state})


def _confirm_newest_run(bucket: Bucket, plan: WalPlan) -> None:
    """Raise WalChanged if a later run than that of the plan's cut has begun to log. Its segments may be in the plan."""
    if is_current(plan):
        return
    later = list_wal_objects(bucket, after=plan.tail.last)
    if not all(is_void(position, plan.claims) for position in later):
        raise WalChanged("the daemon has restarted while its write-ahead log was being read; try again")


def _drop_later_segments(stored: StoredLog, cut: int) -> StoredLog:
    """Raise WalChanged if *stored* does not reach back to the *cut*."""
    if stored.end <= cut:
        return stored
    kept = [row for row in stored.segments if row.remote.next_base <= cut]
    end = min([cut, *(row.remote.base for row in stored.segments if row.remote.next_base > cut)])
    if not kept and end > stored.log_start:
        raise WalChanged("segments were uploaded faster than the write-ahead log could be read; try again")
    return replace(stored, end=end, segments=kept, holes=intersect(stored.holes, 0, end))


def _plan_outside_state(plan: WalPlan, existing: Sequence[PartitionKey]) -> Mapping[PartitionId, PartitionPlan]:
    others = [key for key in existing if key.part in plan.outside_state]
    empty = partial(PartitionState, log_start=0, logged_end=0, log_end=0, leader_epoch=-1)
    tail = replace(plan.tail, state={key.part: empty(part=key.part, topic=key.topic) for key in others})
    return build_plan(tail, plan.claims, plan.outside_state).partitions


def _pin_documents(bucket: Bucket, has_groups: bool) -> Bucket:
    """Later files are hidden. The newest of each series is kept in memory, because the daemon prunes them."""
    store, keys = bucket.store, bucket.keys
    groups = (keys.numbered_folder(Series.GROUPS), keys.kafka_folder(KafkaSeries.GROUPS)) if has_groups else ()
    series = (*groups, keys.kafka_folder(KafkaSeries.TOPICS))
    replaced = (keys.nodes_folder, keys.coverage)

    def list_keys(prefix: str) -> list[str]:
        return [info.key for info in store.list(prefix) if keys.parse(info.key) is not None]

    with bucket.transfers.group() as group:
        reports = [key for found in group.imap(list_keys, replaced) for key in found]
        objects = list(group.imap(partial(_read_object, store), reports))
        files = list(group.imap(list_keys, series))
        objects += group.imap(partial(_read_object, store), [found[-1] for found in files if found])
    known = set(reports).union(*files)
    prefixes = (*series, *replaced)
    overlay = OverlayStore(store, filter(None, objects), lambda key: key.startswith(prefixes) and key not in known)
    return replace(bucket, store=overlay)


def _read_object(store: ObjectStore, key: str) -> LocalObject | None:
    """An unreadable object is left to the code that needs it."""
    with ignoring_unreadable():
        return LocalObject(*store.get_with_info(key))
    return None

"""Applies tierd's retention to the partitions that have no leader. Event loop only.

These are displaced records and, with `watch.deleted.topics.retention`, the topics that Kafka has deleted.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.partition_loader import PartitionLoader
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import ListedSegment, list_partition, load_row, row_from_head, to_head_entry
from tierd.reader.catalog.status_queries import RefusedDeletes
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.errors import ClaimLost
from tierd.remote.format.claims import read_archive
from tierd.remote.format.failures import Failure, Operation, error_text
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import (
    Head,
    StoredHead,
    list_replaced_pages,
    read_head,
    update_head,
    with_expired,
    with_fitted_expiry,
)
from tierd.remote.format.notices import Notice
from tierd.remote.format.topic_files import is_displaced, read_topic_ids
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.retention import SegmentRemoval, plan_total_retention
from tierd.storage.view import PartitionView
from tierd.tiering.context.expiry_plan import find_expired_end, read_expiry
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.failures import FailureTracker
from tierd.tiering.retention.preview import remote_only_view
from tierd.tiering.retention.remote_deleter import delete_segments
from tierd.watch.broker_state import BrokerState
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.cluster.cluster_client import TopicLookup, is_deleted
from tierd.watch.leader.leader_takeover import HeadVersion, head_version

log = logging.getLogger(__name__)

_KEYS_PER_LIST = 1_000


@dataclass(frozen=True, slots=True)
class _Schedule:
    """The time at which retention must be applied to a partition again. Times are on the bucket's clock."""

    settings: TopicSettings
    head: HeadVersion
    next_ms: int | None
    not_before_ms: int
    """Limits the listings of a large partition to one request per check interval on average."""

    def is_due(self, head: HeadSummary, settings: TopicSettings, now_ms: int) -> bool:
        has_changed = (head_version(head), settings) != (self.head, self.settings)
        return now_ms >= self.not_before_ms and (has_changed or (self.next_ms is not None and self.next_ms <= now_ms))


@dataclass(frozen=True, slots=True)
class _Candidate:
    """The limits of a partition, and the Kafka topic that its records are from."""

    settings: TopicSettings
    origin: str
    origin_id: Uuid
    is_origin_led: bool = False


@dataclass(eq=False)
class DeletedTopicRetention:
    """Finds the archived topics that Kafka has deleted, and applies the retention that is configured for them.

    Nothing is changed unless the cluster has confirmed the deletion in this check and in the one before it, because a
    broker that has just started may not know every topic yet. Displaced records expire as long as their origin
    does: on the node that leads its partition, or once it is confirmed as deleted.
    """

    context: TiererContext
    catalog: Catalog
    """It is used for nothing else."""
    inventory: BucketInventory
    broker: BrokerState
    look_up: Callable[[Collection[str]], TopicLookup]
    """Queries the cluster, and blocks."""
    blocking_reason: Callable[[], str | None]
    notices: Callable[[], Collection[Notice]] = tuple
    includes_deleted: bool = True

    def __post_init__(self) -> None:
        context, refusals = self.context, RefusedDeletes(self.catalog)
        self._retention = LeaderlessRetention(
            context.bucket, self.catalog, refusals, context.now_ms, context.options.age_guard_ms
        )
        self._schedules: dict[PartitionId, _Schedule] = {}
        self._deleted: set[Uuid] = set()
        """The topics whose deletion was confirmed when the cluster was last queried for them."""
        self._settings = context.options.topics, cache(context.options.topics.resolve_watched)
        self._failures = FailureTracker()
        self._log_throttle = FailureLogThrottle()
        context.failures.add_source(refusals.failures)
        context.failures.add_source(self._list_failures)

    async def run(self) -> None:
        """Check at the retention interval until cancelled. Only unexpected errors are raised."""
        while True:
            await asyncio.sleep(self.context.options.retention_interval_ms / 1000)
            await self.run_once()

    async def run_once(self) -> None:
        if self._is_suspended:
            return
        try:
            await self._check()
        except TierdError as error:
            self._deleted.clear()
            self._record_failure(error, None)
        else:
            self._failures.succeeded(Operation.RETENTION)

    @property
    def _is_suspended(self) -> bool:
        return self.context.paused is not None or self.blocking_reason() is not None

    async def _check(self) -> None:
        context, heads = self.context, self.inventory.heads
        candidates = self._find_candidates(heads)
        settings = {part: candidate.settings for part, candidate in candidates.items()}
        self._failures.retain(Operation.RETENTION, {None, *settings, *(c.origin_id for c in candidates.values())})
        for row in self.catalog.partitions() if heads else ():
            if row.part not in settings:
                self._schedules.pop(row.part, None)
                await asyncio.to_thread(self.catalog.reset_partition, row.part)
        now_ms = context.now_ms()
        due = [
            part
            for part in settings
            if part not in self._schedules or self._schedules[part].is_due(heads[part], settings[part], now_ms)
        ]
        names = {c.origin_id: c.origin for c in map(candidates.__getitem__, due) if not c.is_origin_led}
        before, deleted = self._deleted, await self._find_deleted(names) if names else set()
        self._deleted = (before - names.keys()) | deleted
        confirmed = before & deleted
        await context.bucket.transfers.for_each(
            [part for part in due if candidates[part].is_origin_led or candidates[part].origin_id in confirmed],
            lambda part: self._apply(TopicPartition(heads[part].topic, part.partition), part, settings[part]),
            self.inventory.count_at_once(due),
        )

    def _find_candidates(self, heads: Mapping[PartitionId, HeadSummary]) -> dict[PartitionId, _Candidate]:
        """Return the partitions with a retention limit that may have no leader, and that this instance may expire.

        Those with expired segments need no limit, because removing it cancels their deletes.
        The topic file's `config` is not consulted, so the limits can only come from tierd's own configuration.
        """
        topics = self.context.options.topics
        if self._settings[0] is not topics:
            self._settings = topics, cache(topics.resolve_watched)
        notices = [notice for notice in self.notices() if notice.displaced is not None]
        names = {notice.topic for notice in notices}
        expired = {part for part, head in heads.items() if head.expiry is not None and head.expiry.archived}
        includes_deleted = self.includes_deleted and bool(topics.topics or expired)
        if includes_deleted:
            names.update(head.topic for head in heads.values())
        settings = {name: self._settings[1](name) for name in names if self.broker.is_selected(name)}
        tiered = {name: found for name, found in settings.items() if found.remote_storage_enable}
        limited = {name: found for name, found in tiered.items() if found.lets_go or expired}
        local = {part.topic_id for part in self.broker.replicas} if limited else set()
        candidates = {
            part: _Candidate(limited[head.topic], head.topic, part.topic_id)
            for part, head in (heads.items() if limited and includes_deleted else ())
            if head.topic in limited and head.node is not None and part.topic_id not in local
        }
        for notice in notices:
            assert notice.displaced is not None
            part = PartitionId(notice.displaced.topic_id, notice.partition)
            is_led = self.context.ownership.owns(notice.part)
            if part in heads and notice.topic in limited and (is_led or notice.part in candidates):
                found = limited[notice.topic]
                if is_led:  # the delete delay of a live topic cannot be changed in watch mode
                    found = replace(found, tierd_delete_delay_ms=DAY_MS)
                candidates[part] = _Candidate(found, notice.topic, notice.topic_id, is_led)
        return self._apply_source_policies(candidates, expired)

    def _apply_source_policies(
        self, candidates: Mapping[PartitionId, _Candidate], expired: Collection[PartitionId]
    ) -> dict[PartitionId, _Candidate]:
        """Keep the limits that the last known cleanup policy of each origin permits."""
        topics, policies = self.context.options.topics, self.context.policies
        limited: dict[PartitionId, _Candidate] = {}
        unknown: dict[Uuid, str] = {}
        for part, candidate in candidates.items():
            policy = policies.get_last_known(candidate.origin_id)
            settings = topics.apply_source_policy(candidate.origin, candidate.settings, policy)
            is_suspended = policy is SourcePolicy.UNKNOWN and settings is not candidate.settings
            if settings.lets_go or (part in expired and not is_suspended):
                limited[part] = replace(candidate, settings=settings)
            if is_suspended:
                unknown[candidate.origin_id] = candidate.origin
        policies.set_leaderless(unknown)
        return limited

    async def _find_deleted(self, names: Mapping[Uuid, str]) -> set[Uuid]:
        """Return those of the topics that the archived cluster states are deleted. Raises TierdError."""
        context, bucket = self.context, self.context.bucket
        lookup = await asyncio.to_thread(self.look_up, set(names.values()))
        # A topic that Kafka has under the same id needs no request to the bucket.
        doubtful = [topic_id for topic_id, name in names.items() if lookup.topic_ids.get(name) != topic_id]
        for topic_id in names.keys() - doubtful:
            self._failures.succeeded(Operation.RETENTION, topic_id)
        if doubtful:
            await context.blocking(partial(self._require_archived_cluster, lookup.cluster_id), Priority.BACKGROUND)
        deleted: set[Uuid] = set()

        async def decide(topic_id: Uuid) -> None:
            name = names[topic_id]
            try:
                if name in lookup.errors:
                    raise TierdError(f"the cluster does not say whether the topic exists: {lookup.errors[name]}")
                read = partial(read_topic_ids, bucket.store, bucket.keys, name)
                assigned, _ = await context.blocking(read, Priority.BACKGROUND)
            except TierdError as error:
                self._record_failure(error, topic_id, name)
                return
            self._failures.succeeded(Operation.RETENTION, topic_id)
            if is_deleted(topic_id, assigned, lookup):
                deleted.add(topic_id)

        await bucket.transfers.for_each(doubtful, decide)
        return deleted

    def _require_archived_cluster(self, cluster_id: str) -> None:
        """Raise TierdError unless the archive belongs to this Kafka cluster. Blocking."""
        bucket = self.context.bucket
        archive = read_archive(bucket.store, bucket.keys)
        if archive is None or archive.kafka_cluster is None:
            raise TierdError(
                f"{bucket.url} was not created by watch mode and records no cluster id, so a deleted topic cannot be "
                "distinguished from a topic of another cluster; unset watch.deleted.topics.retention"
            )
        if archive.kafka_cluster != cluster_id:
            raise TierdError(
                f"{bucket.url} belongs to Kafka cluster {archive.kafka_cluster}, but cluster {cluster_id} responded; "
                "check watch.bootstrap"
            )

    async def _apply(self, name: TopicPartition, part: PartitionId, settings: TopicSettings) -> None:
        context = self.context
        if self._is_suspended:
            return
        try:
            result = await context.blocking(partial(self._retention.apply, name, part, settings), Priority.BACKGROUND)
        except TierdError as error:
            self._record_failure(error, part, name.topic, name.partition)
            return
        self._failures.succeeded(Operation.RETENTION, part)
        spacing_ms = result.listed_objects // _KEYS_PER_LIST * context.options.retention_interval_ms
        self._schedules[part] = _Schedule(
            settings, head_version(result.head), result.next_ms, context.now_ms() + spacing_ms
        )

    def _record_failure(
        self, error: TierdError, key: Uuid | PartitionId | None, topic: str | None = None, partition: int | None = None
    ) -> None:
        self._failures.failed(Operation.RETENTION, error, key, topic=topic, partition=partition)
        if (times := self._log_throttle.failed(topic)) is not None:
            fields = {"topic": topic, "times": times}
            log.warning(
                "cannot apply retention to deleted topics or displaced records: %s", error_text(error), extra=fields
            )

    def _list_failures(self) -> Iterator[Failure]:
        displaced = {notice.displaced.topic for notice in self.notices() if notice.displaced is not None}
        for failure in self._failures.current():
            is_of_displaced = failure.topic in displaced or not self.includes_deleted
            subject = "displaced records" if is_of_displaced else "watch.deleted.topics.retention"
            yield replace(failure, error=f"{subject}: {failure.error}")


# --- Applies total retention to one partition that has no leader (remote/PROTOCOLS.md, "Deleted topics"). Blocking.
# Every step is a conditional write or an idempotent delete, so any number of instances may run it at once, and each
# completes what another has left. The head is never deleted: its log start offset is what keeps an instance that still
# has pins from uploading the expired offsets again.
_FOREVER_MS = 2**64


@dataclass(frozen=True, slots=True)
class RetentionPass:
    """The result of applying retention to a partition."""

    head: Head | None
    next_ms: int | None = None
    """When the next segment expires or may be deleted, unless the head changes. None: never."""
    listed_objects: int = 0


@dataclass(frozen=True, slots=True)
class LeaderlessRetention:
    """Moves the log start offset of a partition without a leader, and deletes its segments after the delete delay.

    *catalog* is used for nothing else. It records when this instance first saw each segment below the log start offset.
    """

    bucket: Bucket
    catalog: Catalog
    refusals: RefusedDeletes
    now_ms: Callable[[], int]
    """Returns the bucket's time."""
    age_guard_ms: int

    def apply(self, name: TopicPartition, part: PartitionId, settings: TopicSettings) -> RetentionPass:
        """Do what is due. Raises StartRefused if a tierd in own mode has claimed the bucket, and other TierdErrors."""
        store, keys = self.bucket.store, self.bucket.keys
        self.catalog.use_prefix(keys)
        stored = read_head(store, keys, name.topic, part.topic_id, part.partition)
        if stored is None or (stored.head.node is None and not is_displaced(name.topic, part.topic_id)):
            return RetentionPass(None if stored is None else stored.head)
        listed = list_partition(self.bucket, name.topic, part)
        if not stored.head.released_to:  # anything below the log start offset is a gap fill since the head was read
            listed = [segment for segment in listed if segment.name.base >= stored.head.log_start]
        self._load(part, stored.head, listed)
        view = remote_only_view(part, name, settings, stored.head.log_start, stored.head.end_offset)
        now_ms = self.now_ms()
        expiries = self._forecast(view, now_ms)
        if expired := [expiry for expiry in expiries if expiry.at_ms <= now_ms]:
            stored = self._move_log_start(stored, part, expired[-1].segment.next_base)
        stored = self._keep_retained(stored, view)
        if stored.head.kept_from is not None:
            expiries += self._forecast(replace(view, log_start=stored.head.kept_from), now_ms)
        delay_ms = settings.tierd_delete_delay_ms
        leftovers = self._find_leftovers(part, stored.head, listed)
        self.catalog.mark_delete_started(*leftovers, due_ms=self.now_ms() + max(delay_ms, self.age_guard_ms))
        self._delete_due(name, part, delay_ms)
        rows = self.catalog.segments(part)
        stored = self._remove_deleted_entries(stored, rows)
        deadlines_ms = [_deletion_due_ms(row, delay_ms) for row in rows]
        deadlines_ms += [expiry.at_ms for expiry in expiries if expiry.at_ms > now_ms]
        next_ms = min((at_ms for at_ms in deadlines_ms if at_ms is not None), default=None)
        return RetentionPass(stored.head, next_ms, sum(len(segment.objects) for segment in listed))

    def _forecast(self, view: PartitionView, now_ms: int) -> list[SegmentRemoval]:
        remote = self.catalog.views(view.id)
        return plan_total_retention(view, remote, now_ms=now_ms, until_ms=_FOREVER_MS, below=_FOREVER_MS)

    def _keep_retained(self, stored: StoredHead, view: PartitionView) -> StoredHead:
        """Keep exactly those expired segments that the limits retain, and list the ones that were put back."""
        catalog, part, now_ms = self.catalog, view.id, self.now_ms()
        if (expiry := read_expiry(catalog, part)) is None:
            return stored
        expired_end = find_expired_end(view, catalog.views(part), expiry, now_ms=now_ms)
        catalog.expiries.keep(part, expired_end, expiry.stop)
        catalog.expiries.release_kept(part, expired_end, now_ms)
        kept_from = catalog.expiries.find_kept_from(part)
        kept = [to_head_entry(row) for row in catalog.segments(part) if row.is_kept]
        if _with_kept(stored.head, kept_from, kept) == stored.head:
            return stored
        return self._update_head(stored, lambda head: _with_kept(head, kept_from, kept))

    def _load(self, part: PartitionId, head: Head, listed: Sequence[ListedSegment]) -> None:
        """Update the catalog from the bucket, and release the segments below the head's log start offset."""
        catalog, row = self.catalog, self.catalog.partition(part)
        if row is not None and (row.log_start or 0) > head.log_start:
            catalog.reset_partition(part)  # the offset was lowered, so the released segments are needed again
        present = {segment.name.segment_id for segment in listed}
        gone = [row for row in catalog.segments(part) if row.remote.size_bytes and row.remote.segment_id not in present]
        if gone:  # another instance has deleted them
            catalog.mark_delete_started(*gone)
            catalog.mark_delete_finished(*(replace(row, state=CopyState.DELETE_STARTED) for row in gone))
        PartitionLoader(self.bucket, catalog, self.now_ms).load(part, listed, head)

    def _move_log_start(self, stored: StoredHead, part: PartitionId, log_start: int) -> StoredHead:
        expired = self.catalog.in_range(part, stored.head.log_start, log_start)

        def move(head: Head) -> Head:
            return replace(
                with_expired(head, log_start, expired),
                log_start=max(head.log_start, log_start),
                copied_to=max(head.copied_to or 0, log_start),
            )

        stored = self._update_head(stored, move)
        if stored.head.expiry is not None:
            self.catalog.expiries.load(part, stored.head.expiry)
        self.catalog.set_log_start(part, log_start)
        self.catalog.release(part, log_start, self.now_ms())
        fields = {"partition": f"{stored.head.topic}-{part.partition}", "log_start": log_start}
        log.info("log start of a partition without a leader moved by retention", extra=fields)
        return stored

    def _find_leftovers(
        self, part: PartitionId, head: Head, listed: Sequence[ListedSegment]
    ) -> Iterator[CatalogSegment]:
        """Yield the expired segments that are superseded, half deleted or half uploaded. No sweep covers them."""
        known = {row.remote.segment_id for row in self.catalog.segments(part)}
        entries = {entry.segment_id: entry for entry in head.entries}
        for found in listed:
            name = found.name
            if name.segment_id in known or name.base >= head.log_start:
                continue
            row, entry = load_row(self.bucket.store, self.bucket.keys, found, entries), entries.get(name.segment_id)
            if entry is None and ObjectKind.MANIFEST not in found.objects:
                entry = _uncommitted_entry(found)
            if row is None and entry is not None:
                row = row_from_head(self.bucket.keys, name, entry)
            if row is not None and row.remote.next_base <= head.stored_from:
                yield row

    def _delete_due(self, name: TopicPartition, part: PartitionId, delay_ms: int) -> None:
        now_ms = self.now_ms()
        deadlines = ((row, _deletion_due_ms(row, delay_ms)) for row in self.catalog.segments(part))
        if due := [row for row, due_ms in deadlines if due_ms is not None and due_ms <= now_ms]:
            require_unclaimed(self.bucket)
            deleted = delete_segments(self.bucket, self.catalog, self.refusals, due, now_ms=now_ms)
            log.info("remote segments deleted", extra={"partition": str(name), "segments": deleted})

    def _remove_deleted_entries(self, stored: StoredHead, rows: Sequence[CatalogSegment]) -> StoredHead:
        expired = {entry.segment_id for entry in stored.head.entries if entry.next_base <= stored.head.stored_from}
        if not (deleted := expired - {row.remote.segment_id for row in rows}):
            return stored
        updated = self._update_head(
            stored, lambda head: replace(head, entries=tuple(e for e in head.entries if e.segment_id not in deleted))
        )
        if replaced := list_replaced_pages(self.bucket.keys, stored.head.pages, updated.head):
            self.bucket.store.delete(replaced)
        return updated

    def _update_head(self, stored: StoredHead, change: Callable[[Head], Head]) -> StoredHead:
        """Apply *change* under the head's epoch and node. The new incarnation makes a leader reload the partition."""
        before = stored.head

        def changed(current: Head | None) -> Head:
            if current is None or (current.epoch, current.node) != (before.epoch, before.node):
                raise ClaimLost(f"{before.topic}-{before.partition}: another writer has taken over the partition")
            if (new := change(current)) == current:
                return current
            return replace(new, incarnation=Uuid(os.urandom(16)), updated_ms=self.now_ms())

        require_unclaimed(self.bucket)
        return update_head(
            self.bucket.store,
            self.bucket.keys,
            changed,
            topic=before.topic,
            topic_id=before.topic_id,
            partition=before.partition,
            known=stored,
        )


def _with_kept(head: Head, kept_from: int | None, kept: Sequence[HeadEntry]) -> Head:
    """Return *head* with the *kept* segments, and without the deadlines that its last leader had set for them."""
    listed = {entry.segment_id for entry in head.entries}
    added = (entry for entry in kept if entry.segment_id not in listed and entry.base >= head.erased_end)
    entries = tuple(sorted((*head.entries, *added), key=lambda entry: entry.base))
    pending = tuple(item for item in head.pending_deletes if kept_from is None or item.stop <= kept_from)
    return with_fitted_expiry(replace(head, kept_from=kept_from, entries=entries, pending_deletes=pending))


def _deletion_due_ms(row: CatalogSegment, delay_ms: int) -> int | None:
    """Return when the segment may be deleted, or None if it has not expired."""
    if row.state is CopyState.DELETE_STARTED:
        return row.due_ms or 0
    return None if row.released_ms is None or row.is_kept else row.released_ms + delay_ms


def _uncommitted_entry(found: ListedSegment) -> HeadEntry:
    """Describe an upload without a manifest well enough to delete it. Its end offset is unknown."""
    return HeadEntry(
        base=found.name.base,
        next_base=found.name.base + 1,
        segment_id=found.name.segment_id,
        size_bytes=max(1, *(info.size for info in found.objects.values())),
        index_sizes=(0, 0, 0, 0),
    )

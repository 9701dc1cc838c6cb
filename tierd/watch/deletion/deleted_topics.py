"""Applies tierd's retention to the partitions that have no leader. Event loop only.

These are displaced records and, with `watch.deleted.topics.retention`, the topics that Kafka has deleted.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.refused_deletes import RefusedDeletes
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.config.source_policy import SourcePolicy
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.remote.metadata.archive_id import read_archive
from tierd.remote.metadata.notices import Notice
from tierd.remote.metadata.topic_ids import read_topic_ids
from tierd.remote.status.failures import Failure, Operation, error_text
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.failure_tracker import FailureTracker
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.deletion_evidence import TopicLookup, is_deleted
from tierd.watch.deletion.leaderless_retention import LeaderlessRetention
from tierd.watch.leader.leader_ownership import HeadVersion, head_version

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


class DeletedTopicRetention:
    """Finds the archived topics that Kafka has deleted, and applies the retention that is configured for them.

    Nothing is changed unless the cluster has confirmed the deletion in this check and in the one before it, because a
    broker that has just started may not know every topic yet. Displaced records expire as long as their origin
    does: on the node that leads its partition, or once it is confirmed as deleted.
    """

    def __init__(
        self,
        context: TiererContext,
        catalog: Catalog,
        inventory: BucketInventory,
        broker: BrokerState,
        look_up: Callable[[Collection[str]], TopicLookup],
        blocking_reason: Callable[[], str | None],
        notices: Callable[[], Collection[Notice]] = tuple,
        *,
        includes_deleted: bool = True,
    ) -> None:
        """*catalog* is used for nothing else. *look_up* queries the cluster, and blocks."""
        self._notices = notices
        self._includes_deleted = includes_deleted
        self._context = context
        self._catalog = catalog
        self._inventory = inventory
        self._broker = broker
        self._look_up = look_up
        self._blocking_reason = blocking_reason
        refusals = RefusedDeletes(catalog)
        self._retention = LeaderlessRetention(
            context.bucket, catalog, refusals, context.now_ms, context.options.age_guard_ms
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
            await asyncio.sleep(self._context.options.retention_interval_ms / 1000)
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
        return self._context.paused is not None or self._blocking_reason() is not None

    async def _check(self) -> None:
        context, heads = self._context, self._inventory.heads
        candidates = self._find_candidates(heads)
        settings = {part: candidate.settings for part, candidate in candidates.items()}
        self._failures.retain(Operation.RETENTION, {None, *settings, *(c.origin_id for c in candidates.values())})
        for row in self._catalog.partitions() if heads else ():
            if row.part not in settings:
                self._schedules.pop(row.part, None)
                await asyncio.to_thread(self._catalog.reset_partition, row.part)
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
            self._inventory.count_at_once(due),
        )

    def _find_candidates(self, heads: Mapping[PartitionId, HeadSummary]) -> dict[PartitionId, _Candidate]:
        """Return the partitions with a retention limit that may have no leader, and that this instance may expire.

        Those with expired segments need no limit, because removing it cancels their deletes.
        The topic file's `config` is not consulted, so the limits can only come from tierd's own configuration.
        """
        topics = self._context.options.topics
        if self._settings[0] is not topics:
            self._settings = topics, cache(topics.resolve_watched)
        notices = [notice for notice in self._notices() if notice.displaced is not None]
        names = {notice.topic for notice in notices}
        expired = {part for part, head in heads.items() if head.expiry is not None and head.expiry.archived}
        includes_deleted = self._includes_deleted and bool(topics.topics or expired)
        if includes_deleted:
            names.update(head.topic for head in heads.values())
        settings = {name: self._settings[1](name) for name in names if self._broker.is_selected(name)}
        tiered = {name: found for name, found in settings.items() if found.remote_storage_enable}
        limited = {name: found for name, found in tiered.items() if found.lets_go or expired}
        local = {part.topic_id for part in self._broker.replicas} if limited else set()
        candidates = {
            part: _Candidate(limited[head.topic], head.topic, part.topic_id)
            for part, head in (heads.items() if limited and includes_deleted else ())
            if head.topic in limited and head.node is not None and part.topic_id not in local
        }
        for notice in notices:
            assert notice.displaced is not None
            part = PartitionId(notice.displaced.topic_id, notice.partition)
            is_led = self._context.ownership.owns(notice.part)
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
        topics, policies = self._context.options.topics, self._context.policies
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
        context, bucket = self._context, self._context.bucket
        lookup = await asyncio.to_thread(self._look_up, set(names.values()))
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
        bucket = self._context.bucket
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
        context = self._context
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
        displaced = {notice.displaced.topic for notice in self._notices() if notice.displaced is not None}
        for failure in self._failures.current():
            is_of_displaced = failure.topic in displaced or not self._includes_deleted
            subject = "displaced records" if is_of_displaced else "watch.deleted.topics.retention"
            yield replace(failure, error=f"{subject}: {failure.error}")

"""Topic ids in watch mode for partitions that Kafka has not given one (remote/LAYOUT.md, "Assigned topic ids").

A directory without `partition.metadata` is first pinned under a provisional id, so that pinning never waits for the
bucket. The resolver then finds its id in the bucket and sets `BrokerState.assigned_ids`, which the next scan applies.
The mapping is saved in the catalog, so that these partitions can be served after a restart during a bucket outage.
"""

import asyncio
import json
import logging
from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.text import printable
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.topic_files import list_topic_ids
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.topic_ids import FingerprintReader, FollowerLagging, TopicIdResolution, resolve_topic_id
from tierd.watch.broker_state import BrokerState
from tierd.watch.model.replicas import Replica, Subscription
from tierd.watch.pins.pin_manager import WatchedLogDirs

log = logging.getLogger(__name__)

METADATA_WAIT_MS = 10_000
"""How long to wait for Kafka to write `partition.metadata` into a new, empty directory."""
FOLLOWER_WAIT_MS = 60_000
"""How long a follower waits for recorded batches. By default, Kafka considers it out of sync after 30 to 45 s."""
_PRUNE_INTERVAL_MS = 300_000
_CATALOG_KEY = "assigned_topic_ids"


def load_assigned_ids(catalog: Catalog) -> dict[Uuid, Uuid]:
    saved = json.loads(catalog.get(_CATALOG_KEY) or "{}")
    return {Uuid.parse(local): Uuid.parse(assigned) for local, assigned in saved.items()}


@dataclass(frozen=True, slots=True)
class _Resolved:
    """The last resolution of one topic. It is repeated when the replicas or the topic id file change."""

    inputs: frozenset[Hashable]
    result: TopicIdResolution


@dataclass(slots=True)
class TopicIdResolver:
    """Finds or assigns, in the bucket, the topic ids of partitions to which Kafka has not given one.

    Event loop thread only. Calls of `resolve` must not overlap.
    """

    context: TiererContext
    broker: BrokerState
    log_dirs: WatchedLogDirs
    inventory: BucketInventory
    errors: dict[str, Exception] = field(default_factory=dict)
    """By topic, why its id could not be resolved."""
    _etags: dict[str, str] = field(default_factory=dict)
    """The ETags of the topic id files in the bucket, by topic."""
    _listed_ms: int | None = None
    _listing_error: Exception | None = None
    _resolved: dict[str, _Resolved] = field(default_factory=dict)
    _confirmed: set[tuple[Uuid, ...]] = field(default_factory=set)
    _first_seen_ms: dict[Uuid, int] = field(default_factory=dict)
    _lagging_since_ms: dict[str, int] = field(default_factory=dict)
    """When each topic began to wait for a follower, by the monotonic clock."""
    _absent: set[Uuid] = field(default_factory=set)
    _prune_at_ms: int = 0
    _new_histories: dict[str, str] = field(default_factory=dict)
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    _changes: Subscription = field(init=False)
    _groups: dict[str, list[Replica]] = field(default_factory=dict)
    """The in-sync replicas of each topic whose id must be resolved."""
    _group_inputs: object = None
    _unsettled: set[str] = field(default_factory=set)
    """The topics whose replicas may have changed since they were resolved."""

    def __post_init__(self) -> None:
        self._changes = self.broker.changes.subscribe()

    @property
    def state(self) -> object:
        """A value that changes when `is_confirmed` or `get_error` may return something else for the same argument."""
        return self._listed_ms is None, self._listing_error, set(self._etags), dict(self.errors), len(self._confirmed)

    def is_confirmed(self, replica: Replica) -> bool:
        """Whether this process has checked the replica's id against the bucket, which it must before writing."""
        if self._listed_ms is None:
            return False
        return not self._needs_resolution(replica) or _make_key(replica, replica.id.topic_id) in self._confirmed

    def get_error(self, topic: str) -> Exception | None:
        return self.errors.get(topic) or (self._listing_error if self._listed_ms is None else None)

    def notes(self) -> Iterator[str]:
        yield from self._new_histories.values()

    async def resolve(self) -> bool:
        """Resolve the topics that need it, and return whether `BrokerState.assigned_ids` changed. Raises DiskFull."""
        if not self.context.held or not await self._refresh_listing():
            return False
        self._update_groups()
        assigned, topics = self._prune(dict(self.broker.assigned_ids)), self._groups
        self.errors = {topic: error for topic, error in self.errors.items() if topic in topics}
        self._resolved = {topic: resolved for topic, resolved in self._resolved.items() if topic in topics}
        self._lagging_since_ms = {topic: ms for topic, ms in self._lagging_since_ms.items() if topic in topics}
        due = [topic for topic in topics if topic in self._unsettled or not self._has_current_file(topic)]
        try:
            await self.context.bucket.transfers.for_each(
                due, lambda topic: self._resolve_topic(topic, topics[topic], assigned)
            )
        except RemoteUnavailable as error:  # trying the other topics would wait for one timeout each
            self.errors |= {topic: error for topic in topics if topic not in self._resolved}
        if assigned == self.broker.assigned_ids:
            return False
        self.broker.assigned_ids = assigned
        self.context.catalog.put(_CATALOG_KEY, json.dumps({str(key): str(value) for key, value in assigned.items()}))
        return True

    async def _refresh_listing(self) -> bool:
        """Return whether a listing is available. A failed refresh keeps the previous one."""
        bucket, now_ms = self.context.bucket, self.context.clock.monotonic_ms()
        if self._listed_ms is None or now_ms - self._listed_ms >= self.context.options.remote.refresh_interval_ms:
            try:
                self._etags = await self.context.blocking(lambda: list_topic_ids(bucket.store, bucket.keys))
                self._listed_ms = now_ms
            except TierdError as error:
                self._listing_error = error
                self._log_failure(bucket.keys.topic_ids_folder, error)
        return self._listed_ms is not None

    def _needs_resolution(self, replica: Replica) -> bool:
        return replica.kafka_topic_id != replica.id.topic_id or replica.name.topic in self._etags

    def _update_groups(self) -> None:
        """Collect the replicas of each changed topic whose id must be resolved.

        Only in-sync replicas count: any other may be incomplete, or left over from a deleted topic.
        """
        with self._changes.take() as parts:
            replicas = self.broker.last_scan.replicas
            changed = filter(None, map(replicas.by_id.get, parts))
            topics = {r.name.topic for r in changed if r.name.topic in self._groups or self._needs_resolution(r)}
        if (inputs := (replicas.by_topic, set(self._etags))) != self._group_inputs:
            topics, self._group_inputs = {*replicas.by_topic, *self._groups}, inputs
        for topic in topics:
            local = (replicas.by_id[part] for part in replicas.by_topic.get(topic, ()))
            group = list(filter(self.broker.is_in_sync, local))
            if any(map(self._needs_resolution, group)):
                self._groups[topic] = group
                self._unsettled.add(topic)
            else:
                self._groups.pop(topic, None)
                self._unsettled.discard(topic)

    def _prune(self, assigned: dict[Uuid, Uuid]) -> dict[Uuid, Uuid]:
        """Forget directories that were absent twice in a row. A single scan can miss one that is being renamed."""
        replicas, now_ms = self.broker.last_scan.replicas, self.context.clock.monotonic_ms()
        if now_ms < self._prune_at_ms or replicas.failed or self.log_dirs.unusable:
            return assigned
        all_replicas = (*replicas.by_id.values(), *replicas.removed)
        present = {local for replica in all_replicas for local in replica.local_topic_ids}
        absent = (assigned.keys() | self._first_seen_ms.keys()) - present
        gone, self._absent, self._prune_at_ms = absent & self._absent, absent, now_ms + _PRUNE_INTERVAL_MS
        self._first_seen_ms = {local: ms for local, ms in self._first_seen_ms.items() if local not in gone}
        self._confirmed = {key for key in self._confirmed if key[0] not in gone}
        return {local: topic_id for local, topic_id in assigned.items() if local not in gone}

    async def _resolve_topic(self, topic: str, replicas: Sequence[Replica], assigned: dict[Uuid, Uuid]) -> None:
        """Resolve one topic's id and add it to *assigned*. Errors are recorded in `errors`.

        Raises RemoteUnavailable.
        """
        if self._is_up_to_date(topic, _describe_inputs(replicas, [replica.bases[-1] for replica in replicas])):
            self._unsettled.discard(topic)
            return  # the common case needs no file access
        try:
            newest = await asyncio.to_thread(_find_newest_segments, replicas)
            inputs = _describe_inputs(replicas, newest)
            if self._is_up_to_date(topic, inputs) or self._is_metadata_pending(topic, replicas, newest):
                return
            kafka_id, followers = self._choose_kafka_id(topic, replicas), self._list_followers(topic, replicas)
            result = await self.context.blocking(lambda: self._query_bucket(topic, replicas, kafka_id, followers))
        except FollowerLagging:
            self._lagging_since_ms.setdefault(topic, self.context.clock.monotonic_ms())
            self._resolved.pop(topic, None)
            self.errors.pop(topic, None)
            return
        except FileNotFoundError:
            return  # Kafka changed a directory; the next scan shows how
        except (TierdError, OSError) as error:
            self.errors[topic] = error
            self._resolved.pop(topic, None)
            self._log_failure(topic, error)
            if isinstance(error, RemoteUnavailable):
                raise
            return
        self._apply(topic, replicas, result, assigned)
        self._resolved[topic] = _Resolved(inputs, result)

    def _is_up_to_date(self, topic: str, inputs: frozenset[Hashable]) -> bool:
        return self._has_current_file(topic) and self._resolved[topic].inputs == inputs

    def _has_current_file(self, topic: str) -> bool:
        """Return whether the topic was resolved with the latest known version of its topic id file."""
        last = self._resolved.get(topic)
        return last is not None and last.result.etag == self._etags.get(topic)

    def _is_metadata_pending(self, topic: str, replicas: Sequence[Replica], newest: Sequence[int | None]) -> bool:
        """Return whether to wait for Kafka to write the topic's id instead of assigning one.

        Kafka 3 writes `partition.metadata` shortly after creating a directory, and always before the first batch. Kafka
        2.8 reports topic ids as well but may never write the file, so the wait is limited.
        """
        cluster_topic = self.broker.topics.get(topic)
        if cluster_topic is None or cluster_topic.id == NO_ID or any(base is not None for base in newest):
            return False
        if any(replica.has_topic_id or not replica.is_provisional for replica in replicas):
            return False
        now_ms = self.context.clock.monotonic_ms()
        first_seen_ms = min(self._first_seen_ms.setdefault(replica.id.topic_id, now_ms) for replica in replicas)
        return now_ms - first_seen_ms < METADATA_WAIT_MS

    def _choose_kafka_id(self, topic: str, replicas: Sequence[Replica]) -> Uuid | None:
        """Return the id that Kafka has given the topic, or None.

        `import` can see only the id on disk, so the cluster's id counts only if the bucket already uses it.
        """
        on_disk = next((replica.kafka_topic_id for replica in replicas if replica.has_topic_id), None)
        cluster_topic, heads = self.broker.topics.get(topic), self.inventory.heads
        if on_disk is None and cluster_topic and any(part.topic_id == cluster_topic.id for part in heads):
            return cluster_topic.id
        return on_disk

    def _list_followers(self, topic: str, replicas: Sequence[Replica]) -> list[int]:
        """Return the partitions that have another leader, or none once the topic has waited long enough for them.

        If the topic was created again, the recorded batches never arrive, and the leader's tierd may be down.
        """
        now_ms = self.context.clock.monotonic_ms()
        if now_ms - self._lagging_since_ms.get(topic, now_ms) >= FOLLOWER_WAIT_MS:
            return []
        return [
            replica.name.partition
            for replica in replicas
            if (placement := self.broker.get_placement(replica)) and placement.leader not in (None, self.broker.node)
        ]

    def _query_bucket(
        self, topic: str, replicas: Sequence[Replica], kafka_id: Uuid | None, followers: Collection[int]
    ) -> TopicIdResolution:
        """Find or assign the topic's id in the bucket.

        Blocking. Raises FollowerLagging, and FileNotFoundError if a directory is no longer what the scan found.
        """
        for replica in replicas:
            if not replica.is_same_directory() or read_topic_id(replica.directory) != replica.kafka_topic_id:
                raise FileNotFoundError(replica.directory)
        return resolve_topic_id(
            self.context.bucket,
            topic,
            {replica.name.partition: replica.directory for replica in replicas},
            now_ms=self.context.clock.now_ms(),
            cluster_id=self.log_dirs.cluster_id or None,
            kafka_topic_id=kafka_id,
            watched=True,
            followers=followers,
        )

    def _apply(
        self, topic: str, replicas: Sequence[Replica], result: TopicIdResolution, assigned: dict[Uuid, Uuid]
    ) -> None:
        for replica in replicas:
            assigned.update(dict.fromkeys(replica.local_topic_ids, result.topic_id))
            self._confirmed.add(_make_key(replica, result.topic_id))
        if result.etag is None:
            self._etags.pop(topic, None)
        else:
            self._etags[topic] = result.etag
        if result.reason is not None:
            reason = printable(result.reason)
            self._new_histories[topic] = (
                f"topic {topic} is archived under the new id {result.topic_id} because {reason}"
            )
        self.errors.pop(topic, None)
        self._lagging_since_ms.pop(topic, None)
        self._log_throttle.well(topic)

    def _log_failure(self, subject: str, error: Exception) -> None:
        if (times := self._log_throttle.failed(subject)) is not None:
            log.warning("cannot resolve topic ids: %s", error, extra={"subject": subject, "times": times})


def _describe_inputs(replicas: Sequence[Replica], newest: Sequence[int | None]) -> frozenset[Hashable]:
    return frozenset((replica.local_topic_ids, base) for replica, base in zip(replicas, newest, strict=True))


def _make_key(replica: Replica, topic_id: Uuid) -> tuple[Uuid, ...]:
    return (*replica.local_topic_ids, topic_id)


def _find_newest_segments(replicas: Sequence[Replica]) -> list[int | None]:
    """Return the base offset of each replica's newest segment that has a batch. Blocking; raises OSError."""
    return [FingerprintReader(replica.directory, replica.bases).find_newest_base() for replica in replicas]

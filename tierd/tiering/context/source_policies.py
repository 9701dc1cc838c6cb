"""Keeps a general retention limit from deleting the archive of a topic that Kafka only compacts.

This is part of the rule in `tierd/tiering/retention/manager.py`, for mirror and watch mode. A *general limit* is a
`retention.ms` or `retention.bytes` that does not come from the topic's own table in the configuration. It applies only
if the topic's `cleanup.policy` in Kafka includes `delete`, because the oldest segment of a compacted topic may have the
only value of a key, and not if the topic has unlimited retention of its own (`config/cleanup_policy.py`). An operator
can change the policy at any time, so it is used twice:

1. To plan. `restrict` removes the general limits from a partition's view, unless the last known policy is DELETE.
2. To delete. Before anything expires under a general limit, `confirm` queries Kafka with a request that starts after
   the decision.

The policy is UNKNOWN after startup, and if Kafka does not respond, denies the request, or has another topic of that
name. The general limits are then suspended, and the archive grows. `refresh` retries, and `notes` reports it.

The *archived* policy is that of the bucket's newest snapshot of Kafka's settings. It stands in for topics of which this
instance uploads no partition. For the others, a difference from it only causes a new query.
"""

import asyncio
import json
import logging
import threading
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import SourcePolicy, describe_exemption
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.interface.options import TiererOptions

log = logging.getLogger(__name__)

_CATALOG_KEY = "source_policies"
_MAX_RETRY_MS = 60_000
_COMMAND_WAIT_S = 1.0
_NOTE_AFTER_CHECKS = 2
"""The number of retention intervals for which a policy may be unknown without a note."""
_NOTE_AFTER_POLLS = 12
"""The same in polls of Kafka's settings, for a topic that no poll has seen. A watch mode node may skip ten."""


class DescribedPolicy(NamedTuple):
    kafka_id: Uuid | None
    """None if the cluster has no topic ids."""
    policy: SourcePolicy


PolicyReader = Callable[[Collection[str]], Awaitable[Mapping[str, DescribedPolicy]]]
"""Queries Kafka, and omits the topics that are deleted or denied. Raises TierdError if it does not respond."""


@dataclass(slots=True)
class _LimitedTopic:
    """A topic with a general limit, of which this instance uploads partitions. Times are monotonic."""

    name: str
    changed_ms: int
    """When `policy` last changed, or else when the topic was first seen."""
    parts: set[PartitionId] = field(default_factory=set)
    policy: SourcePolicy = SourcePolicy.UNKNOWN
    retry_ms: int | None = None
    """When `refresh` may query it again. None before the first attempt."""


class _LeaderlessTopic(NamedTuple):
    """A topic of which this instance uploads no partition, and whose unknown policy suspends a limit."""

    name: str
    unknown_since_ms: int
    """A monotonic time."""


def index_policies(topics: Iterable[KafkaTopicSettings]) -> dict[Uuid, SourcePolicy]:
    """Return the policies of a snapshot by the id under which each topic is archived. Unknown ones are omitted."""
    policies = {topic.topic_id: topic.source_policy for topic in topics}
    return {
        topic_id: policy
        for topic_id, policy in policies.items()
        if topic_id is not None and policy is not SourcePolicy.UNKNOWN
    }


def save_policies(catalog: Catalog, policies: Mapping[Uuid, SourcePolicy]) -> None:
    """Store *policies* for the commands that read a daemon's files. No deletion depends on them. Blocking."""
    text = json.dumps({str(topic_id): policy for topic_id, policy in policies.items()}, sort_keys=True)
    if text != catalog.get(_CATALOG_KEY):
        catalog.put(_CATALOG_KEY, text)


def load_policies(catalog: Catalog | None) -> dict[Uuid, SourcePolicy]:
    text = None if catalog is None else catalog.get(_CATALOG_KEY)
    stored = json.loads(text) if text else {}
    return {Uuid.parse(topic_id): SourcePolicy(policy) for topic_id, policy in stored.items()}


class SourcePolicies:
    """The last known cleanup policies of Kafka's topics. Event loop only.

    In own mode, it changes nothing. Otherwise, set `read` and `on_change`, and call `refresh` periodically.
    """

    def __init__(self, clock: Clock, get_options: Callable[[], TiererOptions]) -> None:
        self._clock = clock
        self._get_options = get_options
        self.read: PolicyReader | None = None
        self.on_change: Callable[[PartitionId], None] = lambda _: None
        """Called for each partition whose view must pass `restrict` again."""
        self._limited: dict[Uuid, _LimitedTopic] = {}
        self._archived: dict[Uuid, SourcePolicy] = {}
        self._kafka_ids: dict[Uuid | None, Uuid | None] = {}
        """The id in Kafka of each topic of the snapshot, by the id under which it is archived."""
        self._leaderless: dict[Uuid, _LeaderlessTopic] = {}
        self._requested: set[Uuid] = set()
        """The topics that wait for the next request."""
        self._reading = asyncio.Lock()
        self._logged_notes: list[str] = []

    def restrict(self, view: PartitionView) -> PartitionView:
        """Return *view* without the limits that do not apply to it now, and track its topic until `forget`."""
        if not self._has_general_limit(view):
            self.forget(view.id)
            return view
        if view.id.topic_id not in self._limited:
            self._limited[view.id.topic_id] = _LimitedTopic(view.name.topic, changed_ms=self._clock.monotonic_ms())
        topic = self._limited[view.id.topic_id]
        topic.parts.add(view.id)
        settings = self._get_options().topics.apply_source_policy(topic.name, view.settings, topic.policy)
        return view if settings is view.settings else replace(view, settings=settings)

    def forget(self, part: PartitionId) -> None:
        if (topic := self._limited.get(part.topic_id)) is not None:
            topic.parts.discard(part)
            if not topic.parts:
                del self._limited[part.topic_id]

    def _has_general_limit(self, view: PartitionView) -> bool:
        options = self._get_options()
        return options.has_source and options.topics.has_general_limit(view.name.topic, view.settings)

    def get_last_known(self, topic_id: Uuid) -> SourcePolicy:
        """Return the policy in force here or, for a topic that is deleted or led elsewhere, the archived one."""
        topic = self._limited.get(topic_id)
        return self._archived.get(topic_id, SourcePolicy.UNKNOWN) if topic is None else topic.policy

    async def list_last_known(self) -> dict[Uuid, SourcePolicy]:
        """Like `get_last_known`, for a command. It waits briefly for the policies that have never been queried."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_COMMAND_WAIT_S):
                await self._query({topic_id for topic_id, topic in self._limited.items() if topic.retry_ms is None})
        return self._archived | {topic_id: topic.policy for topic_id, topic in self._limited.items()}

    def set_archived(self, topics: Collection[KafkaTopicSettings]) -> None:
        """Receive the bucket's newest snapshot of Kafka's settings."""
        self._archived = index_policies(topics)
        self._kafka_ids = {topic.topic_id: topic.kafka_topic_id for topic in topics}

    def set_leaderless(self, names: Mapping[Uuid, str]) -> None:
        """Replace the topics without a view whose general limit is suspended because their policy is unknown."""
        now_ms = self._clock.monotonic_ms()
        self._leaderless = {
            topic_id: self._leaderless.get(topic_id, _LeaderlessTopic(name, now_ms)) for topic_id, name in names.items()
        }

    async def confirm(self, view: PartitionView) -> bool:
        """Return whether the limits of *view* still apply. For a general limit, this queries Kafka."""
        if not self._has_general_limit(view):
            return True
        await self._query({view.id.topic_id})
        topic = self._limited.get(view.id.topic_id)
        return topic is not None and topic.policy is SourcePolicy.DELETE

    async def refresh(self) -> None:
        """Query the policies that are unknown, or that the snapshot does not confirm."""
        now_ms = self._clock.monotonic_ms()
        due: set[Uuid] = set()
        for topic_id, topic in self._limited.items():
            matches_snapshot = topic.policy is self._archived.get(topic_id)
            is_backing_off = topic.retry_ms is not None and topic.retry_ms > now_ms
            if not matches_snapshot and not is_backing_off:
                due.add(topic_id)
        await self._query(due)
        self._log_changed_notes()

    def _log_changed_notes(self) -> None:
        notes = self.notes()
        if notes != self._logged_notes:
            for note in notes:
                log.warning("%s", note)
        self._logged_notes = notes

    async def _query(self, topic_ids: set[Uuid]) -> None:
        """Update the policies of *topic_ids* from a request that starts after this call.

        One request runs at a time. The callers that arrive during it share the next one.
        """
        if not topic_ids or self.read is None:
            return
        self._requested |= topic_ids
        async with self._reading:
            was_sent_by_another_caller = self._requested.isdisjoint(topic_ids)
            if was_sent_by_another_caller:
                return
            topics = {topic_id: self._limited[topic_id] for topic_id in self._requested if topic_id in self._limited}
            self._requested = set()
            try:
                described = await self.read({topic.name for topic in topics.values()})
            except asyncio.CancelledError:
                self._requested.update(topics)  # the other callers have no response yet
                raise
            except TierdError as error:
                log.debug("cannot read cleanup policies: %s", error)
                described = {}
                # Suspend the other topics' limits too. Each would wait for a timeout of its own, and hold up evictions.
                topics |= self._select_deleting_topics()
            for topic_id, topic in topics.items():
                self._record(topic, self._select_policy(topic_id, described.get(topic.name)))

    def _select_deleting_topics(self) -> dict[Uuid, _LimitedTopic]:
        return {topic_id: topic for topic_id, topic in self._limited.items() if topic.policy is SourcePolicy.DELETE}

    def _select_policy(self, topic_id: Uuid, described: DescribedPolicy | None) -> SourcePolicy:
        """Return the *described* policy if it is that of *topic_id*. Kafka describes by name, and names are reused."""
        if described is None:
            return SourcePolicy.UNKNOWN
        is_same_topic = described.kafka_id in (None, topic_id, self._kafka_ids.get(topic_id))
        return described.policy if is_same_topic else SourcePolicy.UNKNOWN

    def _record(self, topic: _LimitedTopic, policy: SourcePolicy) -> None:
        now_ms = self._clock.monotonic_ms()
        if policy is not topic.policy:
            topic.policy = policy
            topic.changed_ms = now_ms
            for part in list(topic.parts):
                self.on_change(part)
        unchanged_for_ms = now_ms - topic.changed_ms  # waiting for as long again doubles the backoff
        topic.retry_ms = now_ms + min(unchanged_for_ms, _MAX_RETRY_MS)

    def notes(self) -> list[str]:
        """Return the note for `tierd status` if a limit has been suspended for some time."""
        options = self._get_options()
        checked_ms = self._clock.monotonic_ms() - _NOTE_AFTER_CHECKS * options.retention_interval_ms
        polled_ms = checked_ms - _NOTE_AFTER_POLLS * options.remote.groups_interval_ms
        unknown = (topic for topic in self._limited.values() if topic.policy is SourcePolicy.UNKNOWN)
        names = {topic.name for topic in unknown if topic.changed_ms <= checked_ms}
        for topic_id, leaderless in self._leaderless.items():
            is_in_snapshot = topic_id in self._kafka_ids
            if leaderless.unknown_since_ms <= (checked_ms if is_in_snapshot else polled_ms):
                names.add(leaderless.name)
        remedy = "to read the policy, tierd needs a reachable cluster that has the topic, and DescribeConfigs on it"
        return [f"{describe_exemption(names, SourcePolicy.UNKNOWN)}; {remedy}"] if names else []


# --- The values of `delete.retention.ms` that the bucket's snapshot of Kafka's settings remembers. Thread-safe.
# The current value alone proves nothing about an outage, because an operator may have raised it meanwhile.
class DeleteRetentionHistory:
    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._topics: Mapping[Uuid | None, KafkaTopicSettings] | None = None
        self._loading = threading.Lock()

    @property
    def is_loaded(self) -> bool:
        return self._topics is not None

    def set_archived(self, topics: Iterable[KafkaTopicSettings]) -> None:
        """Receive the bucket's newest snapshot."""
        self._topics = {topic.topic_id: topic for topic in topics}

    def find_lowest_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        """Return the lowest known value that may have applied since *since_ms*.

        Unless `is_loaded`, this reads the bucket, and raises NewerFormat or RemoteUnavailable.
        """
        topic = self.find_topic(topic_id)
        return None if topic is None else topic.find_lowest_delete_retention_ms(since_ms)

    def find_topic(self, topic_id: Uuid) -> KafkaTopicSettings | None:
        """Return the snapshot's entry. It blocks and raises like `find_lowest_ms`."""
        if not self.is_loaded:
            self._load()
        return (self._topics or {}).get(topic_id)

    def _load(self) -> None:
        with self._loading:
            if not self.is_loaded:
                file = read_kafka_topic_settings(self._bucket.store, self._bucket.keys)
                self.set_archived(() if file is None else file.topics)

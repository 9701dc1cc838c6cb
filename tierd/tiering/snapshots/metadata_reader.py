"""Reads group offsets and topic settings from Kafka in one consistent poll. Event loop only."""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from confluent_kafka import KafkaException

from tierd.base.clock import Clock
from tierd.base.errors import UsageError
from tierd.base.text import printable
from tierd.config.cleanup_policy import SourcePolicy
from tierd.kafka_client.admin import ClusterUnavailable, describe_names
from tierd.kafka_client.cluster_requests import SHARE, STREAMS, AccessResponses, classify_failure
from tierd.remote.format.group_offsets import GroupInventory, GroupOffsets
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings, ReadState
from tierd.tiering.context.source_policies import DescribedPolicy
from tierd.tiering.snapshots.metadata_client import (
    ClusterListing,
    Commits,
    MetadataClient,
    TopicDescription,
    Unreadable,
)
from tierd.tiering.snapshots.metadata_merge import Observation

BATCH = 250
"""The number of groups or topics that are queried at once."""
DESCRIBE_ALL_EVERY = 5
"""Describing costs CPU time per partition, so the polls in between skip the topics that seem unchanged."""


@dataclass(frozen=True, slots=True)
class Poll:
    seen: Observation
    brokers: Collection[int]
    topic_names: Collection[str]
    """All topics that the cluster lists, selected or not."""
    denied: Sequence[str]
    """A warning for each missing permission, and for whatever else another poll may never resolve."""
    failed: Sequence[str]
    """A warning for everything else that could not be read."""
    unlisted: Sequence[str] = ()
    """A warning if a broker has listed only its consumer groups. Unlike `failed`, it delays no command."""


class MetadataReader:
    """Runs `MetadataClient` on a thread of its own. Calls of `read` must not overlap."""

    def __init__(
        self, client: MetadataClient, clock: Clock, is_selected: Callable[[str], bool], section: str = "watch"
    ) -> None:
        """Messages refer to the settings in *section*."""
        self.section = section
        self._client = client
        self._clock = clock
        self._is_selected = is_selected
        self._rotation = ConfigRotation()
        self._configs_denied: set[str] = set()
        self._has_failed = False
        self._is_closed = False
        self._polls = 0
        self._thread = ThreadPoolExecutor(1, "kafka-metadata")

    def change_properties(self, properties: Mapping[str, str]) -> None:
        self._client.change_properties(properties)

    def close(self) -> None:
        self._is_closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def run_in_thread[T](self, work: Callable[[], T]) -> T:
        if self._is_closed:
            raise ClusterUnavailable("tierd is shutting down")
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except UsageError as error:  # such as a store that was being written when this process started
            raise ClusterUnavailable(f"cannot connect to the Kafka cluster: {error}") from None

    async def read(
        self,
        cluster_id: str | None,
        topics: Sequence[KafkaTopicSettings],
        groups: Sequence[GroupOffsets],
        inventory: GroupInventory,
        *,
        all_configs: bool,
        is_brief: bool = False,
        replaced: Collection[str] = (),
    ) -> Poll:
        """Read the selected topics and all groups. Raises ClusterUnavailable.

        The archived topics and groups are queried by name, because absence from a listing proves nothing. A poll that
        *is_brief* reads only the settings of new topics. The *replaced* topics are known to have a new id.
        """
        client = self._client
        reconnect, self._has_failed = self._has_failed, True
        listing = await self.run_in_thread(partial(client.list_cluster, reconnect=reconnect))
        if listing.cluster_id != cluster_id:
            raise ClusterUnavailable(
                f"the archive belongs to Kafka cluster {cluster_id}, but cluster {listing.cluster_id} responded; "
                f"check {self.section}.bootstrap"
            )
        live = {topic.topic: topic for topic in topics if topic.deleted_ms is None}
        consumed = {entry.topic for group in (*groups, *inventory.share_groups) for entry in group.offsets}
        deleted = {topic.topic for topic in topics} - live.keys()
        names = {*filter(self._is_selected, listing.topics), *live, *(consumed - deleted)}
        is_full = all_configs or reconnect or (not is_brief and self._polls % DESCRIBE_ALL_EVERY == 0)
        self._polls += not is_brief
        assumed = {} if is_full else _assume_unchanged(live, listing, consumed.union(replaced))
        described = {**assumed, **await self._query(client.describe_topics, names - assumed.keys())}
        existing = {name: topic for name, topic in described.items() if isinstance(topic, TopicDescription)}
        due = set() if is_brief else set(existing if all_configs else self._rotation.select(existing))
        due.update(name for name, topic in existing.items() if _lacks_config(live.get(name), topic))
        configs = await self._query(client.describe_configs, due)
        groups_requested_ms = self._clock.now_ms()
        offsets = await self._query(client.fetch_offsets, {*listing.groups, *(g.group for g in groups if g.group)})
        commits = _readable(offsets)
        share_names = {*listing.typed.select(SHARE), *(group.group for group in inventory.share_groups)}
        shares = await self._query(client.fetch_share_offsets, share_names)
        starts = _readable(shares)
        unread = {name: Unreadable.UNSUPPORTED for name, group in listing.typed.groups.items() if not group.is_known}
        unread |= {name: why for name, why in (*offsets.items(), *shares.items()) if isinstance(why, Unreadable)}
        used = await self.run_in_thread(partial(_find_changed_topics, groups, commits, live))
        used |= _find_changed_topics(inventory.share_groups, starts, live)
        if used:  # A group may have written to a partition that was created after the listing.
            listing = await self.run_in_thread(partial(client.refresh_partitions, listing))
        grown = {name for name in _find_grown_topics(listing, described) if name in names or self._is_selected(name)}
        used |= {name for name, config in _readable(configs).items() if not _is_archived(live.get(name), config)}
        described |= await self._describe_again(grown | (used & existing.keys()), existing)
        self._configs_denied = ((self._configs_denied - due) & existing.keys()) | _having(configs, Unreadable.DENIED)
        # Queried last, so that they include whatever the groups wrote before they committed their offsets.
        led = [name for name in listing.led if isinstance(described.get(name.topic), TopicDescription)]
        requested_ms = self._clock.now_ms()
        ends = await self.run_in_thread(partial(client.fetch_high_watermarks, led))
        seen = Observation(
            now_ms=self._clock.now_ms(),
            topics=_readable(described),
            configs=_readable(configs),
            groups=commits,
            groups_requested_ms=groups_requested_ms,
            share_groups=starts,
            inventory=_build_inventory(inventory, listing, offsets, unread),
            high_watermarks=ends,
            ends_requested_ms=requested_ms,
        )
        denied = list(_describe_denied(listing, described, self._configs_denied, unread, self.section))
        denied += _describe_unsupported(unread)
        failed = list(_describe_failed(listing, described, configs, unread))
        self._has_failed = bool(failed)
        unlisted = list(_describe_unlisted(listing))
        if seen.inventory.listing is not ReadState.FAILED:  # another poll will not resolve it
            denied += unlisted
            unlisted = []
        return Poll(seen, listing.brokers, listing.topics.keys(), denied, failed, unlisted)

    async def _describe_again(
        self, names: Collection[str], earlier: Mapping[str, TopicDescription]
    ) -> dict[str, TopicDescription | Unreadable | None]:
        """Offsets and settings are queried by name, which may have passed to a new topic since the *earlier* query."""
        found = await self._query(self._client.describe_topics, names)
        for name in found.keys() & earlier.keys():
            topic = found[name]
            if not isinstance(topic, TopicDescription) or topic.kafka_id != earlier[name].kafka_id:
                found[name] = Unreadable.FAILED
        return found

    async def read_access(self) -> tuple[AccessResponses, int]:
        """Return the ACLs, quotas and users of the cluster that `read` has checked, and the time of the requests."""
        requested_ms = self._clock.now_ms()
        return await self.run_in_thread(self._client.describe_access), requested_ms

    async def read_policies(self, names: Collection[str]) -> dict[str, DescribedPolicy]:
        """Implements `PolicyReader`. It may overlap with `read`.

        The ids are queried last. A topic that the caller knew before, and that exists then, has these settings.
        """
        try:
            configs = await self._query(self._client.describe_configs, names)
            readable = _readable(configs)
            topics = await self._query(self._client.describe_topics, readable or _having(configs, Unreadable.FAILED))
        except KafkaException as error:  # there is no token for the login
            raise ClusterUnavailable("cannot connect to the Kafka cluster") from error
        if topics and all(topic is Unreadable.FAILED for topic in topics.values()):
            raise ClusterUnavailable("the Kafka cluster does not describe its topics")
        found = {}
        for name, config in readable.items():
            if isinstance(topic := topics[name], TopicDescription):
                found[name] = DescribedPolicy(topic.kafka_id, SourcePolicy.of(name, config.inherited, config.overrides))
        return found

    async def _query[T](
        self, query: Callable[[Collection[str]], Mapping[str, T]], names: Iterable[str]
    ) -> dict[str, T | Unreadable]:
        """Query *names* in batches. Give up if a whole batch fails, because each could take a request timeout."""
        ordered = sorted(names)
        found: dict[str, T | Unreadable] = dict.fromkeys(ordered, Unreadable.FAILED)
        for start in range(0, len(ordered), BATCH):
            batch = await self.run_in_thread(partial(query, ordered[start : start + BATCH]))
            found.update(batch)
            if all(value is Unreadable.FAILED for value in batch.values()):
                break
        return found


def _build_inventory(
    previous: GroupInventory, listing: ClusterListing, offsets: Mapping[str, object], unread: Mapping[str, Unreadable]
) -> GroupInventory:
    state = ReadState.READ if listing.may_list_all_groups else ReadState.DENIED
    if listing.typed.failures:
        state = classify_failure(listing.typed.failures[0])
    unlisted = {name for name in previous.streams_groups if name not in listing.typed.groups and offsets.get(name)}
    return GroupInventory(
        streams_groups=frozenset(listing.typed.select(STREAMS) | unlisted),
        unarchived={name: reason.state for name, reason in unread.items()},
        listing=state,
    )


def _find_changed_topics(
    archived: Iterable[GroupOffsets], commits: Mapping[str, Commits], live: Mapping[str, KafkaTopicSettings]
) -> set[str]:
    """Return the topics in which a group has a new, a changed or a removed offset."""
    before = {
        (group.group, entry.topic, entry.partition, entry.offset, entry.leader_epoch, entry.metadata)
        for group in archived
        for entry in group.offsets
        if entry.topic in live and entry.topic_id == live[entry.topic].topic_id
    }
    now = {
        (group, name.topic, name.partition, *commit)
        for group, found in commits.items()
        for name, commit in found.items()
    }
    return {row[1] for row in now ^ before}


def _find_grown_topics(listing: ClusterListing, described: Mapping[str, object]) -> Iterator[str]:
    """Yield the topics that are listed with partitions that their description lacks. An unreadable one is omitted."""
    for name, partitions in listing.topics.items():
        topic = described.get(name)
        if topic is None or (isinstance(topic, TopicDescription) and topic.partitions < partitions):
            yield name


def _assume_unchanged(
    archived: Mapping[str, KafkaTopicSettings], listing: ClusterListing, excepted: Collection[str]
) -> dict[str, TopicDescription]:
    """Return the archived descriptions of the topics that are still listed with as many partitions, unless *excepted*.

    Each is checked before new offsets or settings are recorded for it.
    """
    return {
        name: TopicDescription(topic.kafka_topic_id, topic.partitions, topic.replication_factor)
        for name, topic in archived.items()
        if listing.topics.get(name) == topic.partitions and name not in excepted
    }


def _lacks_config(archived: KafkaTopicSettings | None, topic: TopicDescription) -> bool:
    return archived is None or archived.overrides is None or archived.kafka_topic_id != topic.kafka_id


def _is_archived(archived: KafkaTopicSettings | None, config: object) -> bool:
    return archived is not None and (archived.overrides, archived.inherited) == config


def _readable[T](results: Mapping[str, T | Unreadable]) -> dict[str, T]:
    return {name: value for name, value in results.items() if not isinstance(value, Unreadable)}


def _having(results: Mapping[str, object], reason: Unreadable) -> set[str]:
    return {name for name, value in results.items() if value is reason}


def _describe_denied(
    listing: ClusterListing,
    topics: Mapping[str, object],
    configs: Collection[str],
    groups: Mapping[str, object],
    section: str,
) -> Iterator[str]:
    lacks = f"the Kafka user in {section}.client lacks"
    if not listing.may_list_all_groups:
        yield (
            f"consumer groups may be missing from the archive: {lacks} the Describe permission on the cluster, so Kafka"
            " lists only the groups on which it has Describe"
        )
    if names := _having(groups, Unreadable.DENIED):
        yield f"offsets are not archived: {lacks} the Describe permission on {describe_names('group', names)}"
    if names := _having(topics, Unreadable.DENIED):
        subject = describe_names("topic", names)
        yield f"offsets and settings are not archived: {lacks} the Describe permission on {subject}"
    if configs:
        yield f"settings are not archived: {lacks} the DescribeConfigs permission on {describe_names('topic', configs)}"


def _describe_unlisted(listing: ClusterListing) -> Iterator[str]:
    if listing.typed.failures and not listing.group_errors:
        reason = min(map(str, listing.typed.failures))
        yield f"Streams-protocol groups and share groups may be missing from the archive: {reason}"


def _describe_unsupported(groups: Mapping[str, Unreadable]) -> Iterator[str]:
    for cause in (Unreadable.UNSUPPORTED, Unreadable.UNSUPPORTED_LOGIN):
        if names := _having(groups, cause):
            yield f"the offsets of {describe_names('group', names)} are not archived: {cause.state.explanation}"


def _describe_failed(
    listing: ClusterListing, topics: Mapping[str, object], configs: Mapping[str, object], groups: Mapping[str, object]
) -> Iterator[str]:
    if listing.group_errors:
        yield f"new consumer groups may be missing: a broker did not list them: {printable(min(listing.group_errors))}"
    if names := _having(groups, Unreadable.FAILED):
        yield f"cannot read the offsets of {describe_names('group', names)}; the archive keeps the last ones"
    if names := _having(topics, Unreadable.FAILED) | _having(configs, Unreadable.FAILED):
        yield f"cannot read the settings of {describe_names('topic', names)}; the archive keeps the last ones"


# --- Decides when an instance polls Kafka for group offsets and topic settings, and which settings it reads. Pure.
# The instances of a cluster share the work without a lease, which would cost a write per interval even when idle.
MAX_SKIPPED_INTERVALS = 10
"""Every instance polls this often, because the one that writes may be unable to read some groups."""
IDLE_INTERVALS = 3
_MIN_CONFIGS_PER_POLL = 250
_POLLS_PER_CONFIG_CYCLE = 5


@dataclass(slots=True)
class PollSchedule:
    """An instance skips each interval in which another one has written. So one of them follows a busy cluster.

    While nothing changes, the instance of the lowest broker id polls in every interval, and the others less often.
    """

    _skipped: int = MAX_SKIPPED_INTERVALS
    _is_standby: bool = False

    def is_due(self, *, other_has_written: bool) -> bool:
        """Call this once per interval. It stays true until `record_poll`."""
        self._skipped += 1
        if other_has_written:
            self._is_standby = False  # take over in the first interval without a write
            return self._skipped >= MAX_SKIPPED_INTERVALS
        return not self._is_standby or self._skipped >= IDLE_INTERVALS

    def record_poll(self, *, has_written: bool, is_lowest_broker: bool) -> None:
        self._skipped, self._is_standby = 0, not has_written and not is_lowest_broker


@dataclass(slots=True)
class ConfigRotation:
    """Spreads the reading of many topics' settings over several polls, because each topic costs CPU time."""

    _last_turn: dict[str, int] = field(default_factory=dict)
    _turn: int = 0

    def select(self, topics: Collection[str]) -> list[str]:
        """Return the topics whose turn it is."""
        self._turn += 1
        self._last_turn = {name: self._last_turn.get(name, 0) for name in topics}
        count = max(_MIN_CONFIGS_PER_POLL, math.ceil(len(topics) / _POLLS_PER_CONFIG_CYCLE))
        selected = sorted(topics, key=lambda name: (self._last_turn[name], name))[:count]
        self._last_turn.update(dict.fromkeys(selected, self._turn))
        return selected

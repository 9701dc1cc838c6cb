"""A scripted cluster for the archiver of Kafka's group offsets and topic settings."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from tierd.base.ids import TopicPartition, Uuid
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.kafka_client.cluster_requests import GroupListing, ListedGroup
from tierd.tiering.snapshots.metadata_client import (
    ClusterListing,
    FetchedOffset,
    HighWatermark,
    TopicConfig,
    TopicDescription,
    Unreadable,
)

OLD = Uuid(b"o" * 16)


@dataclass
class Cluster:
    """Stands in for `MetadataClient`. Every topic has one partition."""

    topics: dict[str, Uuid | None] = field(default_factory=lambda: {"t": OLD})
    groups: dict[str, dict[str, int]] = field(default_factory=lambda: {"g": {"t": 5}})
    share_groups: dict[str, dict[str, int]] = field(default_factory=dict)
    group_types: dict[str, str] = field(default_factory=dict)
    listing_failures: list[Exception] = field(default_factory=list)
    access: dict[str, object] = field(default_factory=lambda: {"acls": [], "quotas": [], "users": []})
    ends: dict[str, int] = field(default_factory=dict)
    overrides: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, Unreadable] = field(default_factory=dict)
    unlisted: set[str] = field(default_factory=set)
    cluster_id: str | None = "cluster"
    stuck: str | None = None
    """An entry of `unreadable` that lasts until the client reconnects."""
    polls: int = 0
    fetched: int = 0
    after_fetch: Callable[[], object] = lambda: None

    def list_cluster(self, *, reconnect):
        if reconnect:
            self.unreadable.pop(self.stuck, None)
        self.polls += 1
        if self.cluster_id is None:
            raise ClusterUnavailable("no response")
        groups = self.groups.keys() - self.unlisted
        types = dict.fromkeys(self.share_groups, "share") | self.group_types
        typed = {name: ListedGroup(kind) for name, kind in types.items() if name not in self.unlisted}
        listing = ClusterListing(
            cluster_id=self.cluster_id,
            brokers=(1, 2, 3),
            topics={},
            groups=groups,
            typed=GroupListing(typed, self.listing_failures),
        )
        return self.refresh_partitions(listing)

    def refresh_partitions(self, listing):
        led = [TopicPartition(topic, 0) for topic in self.topics]
        return replace(listing, topics=dict.fromkeys(self.topics, 1), led=led)

    def describe_topics(self, names):
        found = {name: TopicDescription(topic_id, 1, 3) for name, topic_id in self.topics.items()}
        return {name: self.unreadable.get(name) or found.get(name) for name in names}

    def describe_configs(self, names):
        return {name: self.unreadable.get("configs") or TopicConfig(dict(self.overrides), {}) for name in names}

    def fetch_offsets(self, groups):
        self.fetched += len(groups)
        return self._fetch(groups, self.groups)

    def fetch_share_offsets(self, groups):
        return self._fetch(groups, self.share_groups)

    def describe_access(self):
        return dict(self.access)

    def _fetch(self, groups, offsets):
        found = {
            group: self.unreadable.get(group)
            or {TopicPartition(t, 0): FetchedOffset(at, None, "") for t, at in offsets.get(group, {}).items()}
            for group in groups
        }
        hook, self.after_fetch = self.after_fetch, lambda: None
        hook()
        return found

    def fetch_high_watermarks(self, partitions):
        return {name: HighWatermark(self.ends[name.topic], None) for name in partitions if name.topic in self.ends}

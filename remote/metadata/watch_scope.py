"""Which topics watch mode archives, and which of them are older than that (LAYOUT.md, "Watch scope").

It tells a partition whose first records were lost from one that Kafka had trimmed before it was to be archived.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.errors import PreconditionFailed
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectStore

_ATTEMPTS = 20
"""Every failed attempt means that another node succeeded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaTopic:
    topic: str
    kafka_topic_id: Id | None

    def matches(self, topic: str, kafka_topic_id: Uuid | None) -> bool:
        """Return whether this is the given topic. Without an id on both sides, the name decides."""
        ids = {self.kafka_topic_id, kafka_topic_id} - {None}
        return topic == self.topic and len(ids) < 2


@dataclass(frozen=True, slots=True, kw_only=True)
class TrimmedTopic(KafkaTopic):
    """The partitions of a topic that did not start at offset 0 when a node began to archive it."""

    partitions: tuple[int, ...] = ()
    doubtful: tuple[int, ...] = ()
    """Further partitions, whose start could not be queried, or whose first records may have been due for archiving."""

    def as_doubtful(self) -> TrimmedTopic:
        return replace(self, partitions=(), doubtful=(*self.partitions, *self.doubtful))


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftOutTopic(KafkaTopic):
    is_compacted: bool = False
    """Whether Kafka's cleanup policy is the reason, which can change without a node noticing at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeScope:
    """The topics that one node archives."""

    node: int
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    compacted: bool
    """Whether compacted topics are archived. Only a release up to 0.4.0 can leave them out."""
    left_out: tuple[LeftOutTopic, ...] = ()
    """The topics on its broker that pass the patterns, but are not archived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchScope:
    created_ms: int
    is_complete: bool
    """Whether no node had used the archive before `created_ms`."""
    nodes: tuple[NodeScope, ...] = ()
    """In the order of their last change."""
    trimmed: tuple[TrimmedTopic, ...] = ()

    def find_node(self, node: int) -> NodeScope | None:
        """Return the scope of *node*. A new node continues that of the last one."""
        own = [scope for scope in self.nodes if scope.node == node]
        return (own or self.nodes)[-1] if self.nodes else None

    def find_trimmed(self, topic: str, kafka_topic_id: Uuid | None) -> TrimmedTopic | None:
        return next((entry for entry in self.trimmed if entry.matches(topic, kafka_topic_id)), None)


WATCH_SCOPE = DocumentCodec(WatchScope)


def update_watch_scope(store: ObjectStore, keys: Keys, change: Callable[[WatchScope | None], WatchScope]) -> WatchScope:
    """Store `change(current)` by compare-and-swap, and return it. A corrupt object counts as absent.

    *change* may run several times. Raises RemoteUnavailable, NewerFormat.
    """
    for _ in range(_ATTEMPTS):
        current, etag = WATCH_SCOPE.now(store, keys.watch_scope, on_rotten=lambda raw, why: None)
        changed = change(current)
        try:
            if changed != current:
                WATCH_SCOPE.put(store, keys.watch_scope, changed, if_none_match=etag is None, if_match=etag)
        except PreconditionFailed:
            continue
        return changed
    raise RemoteUnavailable(f"cannot update {keys.watch_scope}: other writers changed it {_ATTEMPTS} times")

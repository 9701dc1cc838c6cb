"""What the bucket records of topics besides their segments: topic files, assigned ids, histories and watch scope."""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import ID_BYTES, Uuid
from tierd.remote.errors import ClaimLost, PreconditionFailed
from tierd.remote.format.documents import DocumentCodec, Id, OnCorrupt
from tierd.remote.object_keys import Keys, TopicFileKey, TopicIdsKey
from tierd.remote.store import ObjectStore

# --- Topic files: each topic's settings and partition count in the bucket, or its tombstone after deletion.
# They make the bucket self-describing. Revisions decide between their settings and those in the broker's topic database
# (the registry). A tombstone is permanent, because topic ids are never reused.
_TRIES = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicFile:
    """A topic's settings, partition count and deletion time, as stored in `tierd/topics/<topic>-<id>.json`."""

    topic: str
    topic_id: Id
    partitions: int
    config: Mapping[str, str]
    """The topic's explicit settings under Kafka's names, without defaults."""
    created_ms: int
    deleted_ms: int | None = None
    """None unless the topic has been deleted."""
    epoch: int
    """Leader epoch of the writer."""
    adopted: bool | None = None
    """Whether the topic was found in a Kafka log directory, so its default retention is unlimited. None if unknown."""
    delete_due_ms: int | None = None
    """In a tombstone, the time until which the topic's objects stay. None if unknown."""
    deleted_offsets: Mapping[int, tuple[int, int]] | None = None
    """In a tombstone, the archived offsets [start, stop) of each partition that has ever had any. None if unknown."""
    mirror_config: Mapping[str, str] | None = None
    """From a mirror, the settings of its local topic. `config` and `adopted` then describe the source's topic."""
    retired_ms: int | None = None
    """When a mirror stopped following this topic for good. Its records stay, but no daemon recovers it."""
    revisions: Mapping[str, int] = field(default_factory=dict)
    """The revision of each setting that a client has changed or removed (see `config.setting_revisions`)."""


TOPIC = DocumentCodec(TopicFile)


def read_topic(store: ObjectStore, keys: Keys, topic: str, topic_id: Uuid) -> TopicFile | None:
    """Return the topic's settings and partition count from the bucket, or None if it has no topic file."""
    return TOPIC.now(store, keys.topic_file(topic, topic_id))[0]


class NewerTopicFile(ClaimLost):
    """The stored topic file has a later epoch than its writer."""


def put_topic(
    store: ObjectStore,
    keys: Keys,
    file: TopicFile,
    on_rotten: OnCorrupt | None = None,
    *,
    is_current_leader: Callable[[], bool] = lambda: False,
) -> TopicFile:
    """Create or update the file by compare-and-swap, and return what is stored. An unchanged file costs one GET.

    A stored tombstone is kept, and the partition count never decreases. A corrupt file is replaced after *on_rotten*
    returns (see `DocumentCodec.now`). Raise NewerTopicFile if the stored file has a higher epoch, unless
    *is_current_leader*, which is called after each such read, confirms that the writer has no successor.
    """
    key = keys.topic_file(file.topic, file.topic_id)
    for _ in range(_TRIES):
        stored, etag = TOPIC.now(store, key, on_rotten)
        if stored is not None and stored.epoch > file.epoch and not is_current_leader():
            raise NewerTopicFile(
                f"{key} was written by another owner (epoch {stored.epoch}; this daemon has epoch {file.epoch})"
            )
        merged = _merge(stored, file)
        if merged == stored:
            return merged
        try:
            TOPIC.put(store, key, merged, if_none_match=etag is None, if_match=etag)
        except PreconditionFailed:
            continue
        return merged
    raise ClaimLost(f"{key}: another writer keeps changing this object")


def _merge(stored: TopicFile | None, file: TopicFile) -> TopicFile:
    if stored is None:
        return file
    if stored.deleted_ms is not None:
        return stored
    return replace(file, partitions=max(file.partitions, stored.partitions))


def list_topic_keys(store: ObjectStore, keys: Keys) -> list[TopicFileKey]:
    """Return the parsed key of every topic file, including tombstones."""
    parsed = (keys.parse(info.key) for info in store.list(keys.topics_folder))
    return [key for key in parsed if isinstance(key, TopicFileKey)]


# --- Topic ids that tierd assigned to topics whose partition directories have none (LAYOUT.md, "Assigned topic ids").
# One object per topic name lists its histories. A history is one topic from its creation to its deletion. The object is
# changed only by conditional writes, so all brokers and commands agree on the ids. Histories are never removed.
@dataclass(frozen=True, slots=True, kw_only=True)
class BatchFingerprint:
    """The header fields that identify one batch. They are the same on every replica."""

    first_offset: int
    last_offset: int
    crc: int
    leader_epoch: int | None = None
    """None in message formats v0 and v1."""
    records: int | None = None
    """None in message formats v0 and v1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionEvidence:
    """Sample batches and directory identities by which a partition without a topic id is recognized later.

    A log without a topic id is compared with them to decide whether it belongs to the same topic, or to a re-created
    one of the same name.
    """

    batches: tuple[BatchFingerprint, ...] = ()
    """A sample, in ascending offset order."""
    directories: tuple[str, ...] = ()
    """Identities of the directories in which the partition was seen, oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicHistory:
    topic_id: Id
    """The id under which the history is archived."""
    cluster_id: str | None = None
    created_ms: int
    reason: str | None = None
    """Why it does not continue an earlier history. None for the first one."""
    kafka_topic_id: Id | None = None
    """The id that Kafka gave the topic later."""
    watched: bool = False
    """Whether watch mode has seen it in a running cluster. An imported history may come from an old backup."""
    partitions: Mapping[int, PartitionEvidence] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicIdFile:
    """The ids that tierd has assigned to the topics of one name, as stored in `tierd/ids/<topic>.json`."""

    topic: str
    histories: tuple[TopicHistory, ...] = ()
    """In the order in which they were recorded."""


TOPIC_IDS = DocumentCodec(TopicIdFile)


def read_topic_ids(store: ObjectStore, keys: Keys, topic: str) -> tuple[TopicIdFile, str | None]:
    """Return the file and its ETag, or an empty file and None. Raises CorruptFile, NewerFormat, RemoteUnavailable."""
    key = keys.topic_ids(topic)
    file, etag = TOPIC_IDS.now(store, key, None)
    if file is not None and file.topic != topic:
        raise CorruptFile(key, 0, f"it describes topic {file.topic!r}")
    return file or TopicIdFile(topic=topic), etag


def write_topic_ids(store: ObjectStore, keys: Keys, file: TopicIdFile, etag: str | None) -> str:
    """Replace the version that `read_topic_ids` returned with *etag*, and return the new ETag.

    Raises PreconditionFailed if another writer changed it first.
    """
    return TOPIC_IDS.put(store, keys.topic_ids(file.topic), file, if_none_match=etag is None, if_match=etag).etag


def list_topic_ids(store: ObjectStore, keys: Keys) -> dict[str, str]:
    """Return the ETag of every topic id file by topic name."""
    parsed = ((keys.parse(info.key), info.etag) for info in store.list(keys.topic_ids_folder))
    return {key.topic: etag for key, etag in parsed if isinstance(key, TopicIdsKey)}


# --- Which topics watch mode archives, and which of them are older than that (LAYOUT.md, "Watch scope").
# It tells a partition whose first records were lost from one that Kafka had trimmed before it was to be archived.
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


# --- The names and ids of the topics that keep displaced records (PROTOCOLS.md, "Displaced records"). No I/O.
# Records are displaced when Kafka truncates a log below the end of its archive, or a promotion ends it at the cut. They
# move to a topic of another name, so that no release takes them for the log. That name ends with a part of the topic's
# id, by which it is recognized.
_MARKER = ".displaced-"
_HEX_CHARS = 8
_MAX_STEM_CHARS = 208
"""Keeps the name within 227 characters, which every server accepts in a key."""
_SHARED_CHARS = _MAX_STEM_CHARS - _HEX_CHARS - 1
_ID_SUFFIX = re.compile(rf"({re.escape(_MARKER)}\w{{{_HEX_CHARS}}}|\.[\w-]{{22}})\Z")


def displaced_id(origin_id: Uuid, election_epoch: int, attempt: int) -> Uuid:
    """Partitions that are truncated in the same leader epoch, as by the loss of a disk, share one displaced topic."""
    return hash_id(origin_id.raw + f"displaced {election_epoch} {attempt}".encode())


def cut_id(origin_id: Uuid, cut_ms: int) -> Uuid:
    """Return the id of the displaced topic for the records after the cut at which a promotion continues a topic."""
    return hash_id(origin_id.raw + f"cut {cut_ms}".encode())


def reused_ids(origin_id: Uuid, epoch: int) -> Iterator[Uuid]:
    """Yield the ids of the displaced topics for the records that Kafka has written at erased offsets in *epoch*."""
    return (hash_id(origin_id.raw + f"reused {epoch} {attempt}".encode()) for attempt in count())


def displaced_name(origin: str, topic_id: Uuid) -> str:
    """Return the name of the topic *topic_id*, which keeps records that were displaced from the topic *origin*."""
    stem = origin
    if len(origin) > _MAX_STEM_CHARS:
        stem = f"{origin[:_SHARED_CHARS]}-{hashlib.sha256(origin.encode()).hexdigest()[:_HEX_CHARS]}"
    return stem + _suffix(topic_id)


def displaced_prefix(origin: str) -> str:
    """Return a prefix of both the name *origin* and the names of its displaced topics."""
    return origin[:_SHARED_CHARS]


def is_displaced(topic: str, topic_id: Uuid) -> bool:
    """Return whether the topic keeps displaced records. A Kafka topic that was given the same name has another id."""
    return _MARKER in topic and topic.endswith(_suffix(topic_id))


def is_displaced_from(origin: str, topic: str, topic_id: Uuid) -> bool:
    """Return whether the topic keeps records that were displaced from a topic named *origin*."""
    return _MARKER in topic and topic == displaced_name(origin, topic_id)


def find_origin(topic: str, topic_id: Uuid) -> str | None:
    """Return the name under which a displaced topic's records were written, or those of an earlier topic, `NAME.ID`.

    The name of a displaced topic has only the start of a very long one.
    """
    suffixes = (_suffix(topic_id), f".{topic_id}")
    return next((topic.removesuffix(suffix) for suffix in suffixes if topic.endswith(suffix)), None)


def may_have_origin(topic: str) -> bool:
    """Return whether a topic of this name could have an id for which `find_origin` returns a name."""
    return _ID_SUFFIX.search(topic) is not None


def _suffix(topic_id: Uuid) -> str:
    return _MARKER + topic_id.raw.hex()[:_HEX_CHARS]


# --- The ids of the histories that a mirror keeps of one topic of its source (PROTOCOLS.md, "Mirror mode").
def hash_id(seed: bytes) -> Uuid:
    """Clears the first bit, so that the id cannot start with '-', which tools would take for an option."""
    digest = hashlib.sha256(seed).digest()
    return Uuid(bytes([digest[0] & 0x7F]) + digest[1:ID_BYTES])


def next_history_id(topic_id: Uuid) -> Uuid:
    """Return the id under which `tierd refetch` fetches the topic with *topic_id* again."""
    return hash_id(topic_id.raw)

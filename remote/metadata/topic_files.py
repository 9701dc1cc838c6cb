"""Topic files: each topic's settings and partition count in the bucket, or its tombstone after deletion.

They make the bucket self-describing. Revisions decide between their settings and those in the broker's topic database
(the registry). A tombstone is permanent, because topic ids are never reused.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from tierd.base.ids import Uuid
from tierd.remote.errors import ClaimLost, NotFound, PreconditionFailed
from tierd.remote.metadata.json_document import DocumentCodec, Id, OnCorrupt
from tierd.remote.object_keys import Keys, TopicFileKey
from tierd.remote.store import ObjectStore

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
    try:
        return TOPIC.get(store, keys.topic_file(topic, topic_id))[0]
    except NotFound:
        return None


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

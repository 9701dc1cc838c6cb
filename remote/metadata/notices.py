"""Notices: events in a range of a partition's offsets, which `tierd status` reports until they are acknowledged.

Each is an object of its own (LAYOUT.md, "Notices"), so it outlives its topic and every release that rewrites a head.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound, PreconditionFailed
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import Keys, NoticeKey
from tierd.remote.store import ObjectInfo, ObjectStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Acknowledgement:
    who: str
    why: str
    acknowledged_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Displacement:
    """Where the records are kept that a truncation in Kafka has displaced. The partition number is the same."""

    topic: str
    topic_id: Id
    last_segment_id: Id | None = None
    """Identifies the displaced log, because later ones can have the same offsets. None if the records are from pins."""
    is_reuse: bool = False
    """Whether these are new records at erased offsets. The topic then grows while Kafka appends them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Unverified:
    """Why tierd cannot tell whether the archive has the right records at the notice's offsets."""

    reason: str
    has_unknown_end: bool = False
    """Whether the range is all offsets from the notice's start on. Its stop then equals its start."""
    groups: tuple[str, ...] = ()
    transactions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """An event in the offsets [start, stop) of a partition. Only its acknowledgement ever changes."""

    topic: str
    topic_id: Id
    partition: int
    notice_id: Id
    start: int
    stop: int
    noticed_ms: int
    displaced: Displacement | None = None
    unverified: Unverified | None = None
    """A notice has either this or `displaced`, unless a later release has written it."""
    acknowledged: Acknowledgement | None = None

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)

    @property
    def key(self) -> NoticeKey:
        return NoticeKey(self.topic, self.topic_id, self.partition, self.notice_id)


NOTICE = DocumentCodec(Notice)


def list_notices(store: ObjectStore, keys: Keys, prefix: str | None = None) -> list[ObjectInfo]:
    """List all notices, or those whose key starts with *prefix*."""
    return [info for info in store.list(prefix or keys.notices_folder) if isinstance(keys.parse(info.key), NoticeKey)]


def read_notices(store: ObjectStore, keys: Keys, topic: str, part: PartitionId) -> Iterator[Notice]:
    """Yield the readable notices of a partition. Raises RemoteUnavailable, NewerFormat."""
    for info in list_notices(store, keys, keys.notices_prefix(topic, part.topic_id, part.partition)):
        notice, _ = NOTICE.now(store, info.key, on_rotten=lambda raw, why: None)
        if notice is not None:
            yield notice


def create_notice(store: ObjectStore, keys: Keys, notice: Notice) -> None:
    """Store *notice*, unless another writer has already done so."""
    with suppress(PreconditionFailed):
        NOTICE.put(store, keys.notice(notice.key), notice, if_none_match=True)


def acknowledge_notice(store: ObjectStore, keys: Keys, key: NoticeKey, acknowledgement: Acknowledgement) -> None:
    """Record the acknowledgement, unless the notice has one or is gone. Raises RemoteUnavailable, CorruptFile."""
    with suppress(NotFound):
        notice, etag = NOTICE.get(store, keys.notice(key))
        if notice.acknowledged is None:
            with suppress(PreconditionFailed):  # the only possible change is another acknowledgement
                NOTICE.put(store, keys.notice(key), replace(notice, acknowledged=acknowledgement), if_match=etag)

"""Notices: events in a range of a partition's offsets, such as unverified ranges, that `tierd status` reports."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from enum import StrEnum

from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import list_some, printable
from tierd.remote.errors import NotFound, PreconditionFailed
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.object_keys import Keys, NoticeKey
from tierd.remote.store import ObjectInfo, ObjectStore


# --- Notices: events in a range of a partition's offsets, which `tierd status` reports until they are acknowledged.
# Each is an object of its own (LAYOUT.md, "Notices"), so it outlives its topic and every release that rewrites a head.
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


# --- Unverified ranges: offsets of which tierd cannot tell whether the archive is complete and correct. No I/O.
# An unverified range is not a gap. Its records stay readable, and it changes no exit code.
class UnverifiedReason(StrEnum):
    """The values are stored in the bucket, and appear in JSON."""

    UNKNOWN_START = "unknown start"
    UNKNOWN_END = "unknown end"
    CONTINUITY = "continuity"
    TOMBSTONES = "tombstones"
    TRANSACTION_OUTCOME = "transaction outcome"
    TRANSACTION_END = "transaction end"
    TRUNCATED = "truncated"
    UNRECOGNIZED_LOG = "unrecognized log"
    LOST_DIRECTORY = "lost directory"
    REUSED = "reused"
    ARCHIVING_STOPPED = "archiving stopped"
    WAL_END = "wal end"
    WAL_REUSED = "wal reused"
    KEPT_TAIL = "kept tail"
    GROUP_AHEAD = "group ahead"


_UNKNOWN_EXTENT = (UnverifiedReason.LOST_DIRECTORY, UnverifiedReason.WAL_END)
"""Such a range has only the first of the offsets that may be lost."""

_DESCRIPTIONS: dict[str, str] = {
    UnverifiedReason.UNKNOWN_START: (
        "the log lacked them when tierd first saw the partition, but Kafka may have had them after archiving began"
    ),
    UnverifiedReason.UNKNOWN_END: (
        "Kafka deleted the topic before tierd had confirmed its end, so its last records may be missing, or may not "
        "have been acknowledged"
    ),
    UnverifiedReason.CONTINUITY: (
        "they could not be compared with Kafka's log after an interruption, so a truncation may have replaced them, "
        "or the later records for which compaction has removed some of them"
    ),
    UnverifiedReason.TOMBSTONES: (
        "compaction removed records there while tierd was behind by more than delete.retention.ms, so deleted keys "
        "may still have a value in the archive, and transactions may end at other offsets"
    ),
    UnverifiedReason.TRANSACTION_OUTCOME: (
        "the outcome of a transaction there is unknown, so it counts as aborted; `--isolation read_uncommitted` "
        "reads its records"
    ),
    UnverifiedReason.TRANSACTION_END: (
        "compaction has hidden where a committed transaction ends; all records are readable, but a consistent "
        "recovery to a time within these offsets may return only a part of it"
    ),
    UnverifiedReason.TRUNCATED: (
        "a truncation in Kafka removed acknowledged records there, which may not have been archived"
    ),
    UnverifiedReason.UNRECOGNIZED_LOG: (
        "tierd did not recognize the topic's log and gave it a new id, so records between the two may be missing"
    ),
    UnverifiedReason.LOST_DIRECTORY: (
        "the partition's directory was missing at a start and its end was unknown, so records from there on may have "
        "been lost, and their offsets assigned again"
    ),
    UnverifiedReason.REUSED: (
        "an outdated host started without the bucket and assigned them again, so the archive lacks other records that "
        "were acknowledged with these offsets"
    ),
    UnverifiedReason.ARCHIVING_STOPPED: (
        "the topic was no longer selected when Kafka deleted it, so they are not archived, although some may have been "
        "written while it was"
    ),
    UnverifiedReason.KEPT_TAIL: (
        "a recovery kept them, but group offsets or other partitions may have lost their end, so transactions "
        "there may be incomplete or be repeated"
    ),
    UnverifiedReason.GROUP_AHEAD: (
        "a group processed them in transactions whose results a recovery may have lost; if some are missing, "
        "reset the group to the first of these offsets, which also repeats the results that survived"
    ),
    UnverifiedReason.WAL_END: (
        "the last object of the write-ahead log was missing or corrupt at a recovery, so records from there on may "
        "have been lost, and their offsets assigned again"
    ),
    UnverifiedReason.WAL_REUSED: (
        "release 0.2.0 continued the log there, although the write-ahead log had records with these offsets; they are "
        "not served, and their objects in tierd/wal/ are kept until this is acknowledged"
    ),
}


@dataclass(frozen=True, slots=True)
class UnverifiedOffsets:
    """A request to record the offsets [start, stop) of a partition. *stop* is None if their end is unknown."""

    topic: str
    part: PartitionId
    start: int
    stop: int | None
    reason: UnverifiedReason
    groups: tuple[str, ...] = ()
    transactions: tuple[str, ...] = ()
    epoch: int | None = None
    """The leader epoch of the run that has found it, if the same offsets can be affected again by a later loss."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnverifiedRange:
    """The offsets [start, stop) of a partition. The field names are those of the catalog and of JSON output."""

    topic: str
    topic_id: str
    partition: int
    notice_id: str
    start: int
    stop: int | None
    """None if the end is unknown."""
    reason: str
    """An UnverifiedReason, unless a later release has recorded it."""
    noticed_ms: int
    acknowledged: bool = False
    groups: tuple[str, ...] = ()
    """The consumer groups that are affected."""
    transactions: tuple[str, ...] = ()
    """The transactional ids that are affected. One that is lost appears as `producer id N`."""

    @property
    def part(self) -> PartitionId:
        return PartitionId(Uuid.parse(self.topic_id), self.partition)

    def overlaps(self, start: int, stop: int | None) -> bool:
        """Return whether the range has any of the offsets [start, stop). A *stop* of None means no limit."""
        return (stop is None or self.start < stop) and (self.stop is None or start < self.stop)

    def row(self) -> dict[str, object]:
        """Return the entry of an `unverified` list in JSON output."""
        return {**asdict(self), "detail": str(self)}

    def __str__(self) -> str:
        stop = None if self.reason in _UNKNOWN_EXTENT else self.stop
        offsets = f"from {self.start} on" if stop is None else f"{self.start} to {stop - 1}"
        text = f"offsets {offsets} are unverified: {_DESCRIPTIONS.get(self.reason, self.reason)}"
        affected = {"groups": self.groups, "transactions": self.transactions}
        names = "; ".join(f"{kind}: {printable(list_some(found))}" for kind, found in affected.items() if found)
        return f"{text} ({names})" if names else text

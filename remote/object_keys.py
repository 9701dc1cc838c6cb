"""The keys of all objects in the bucket (LAYOUT.md), and the limits of their names and sizes."""

import re
import secrets
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache

from tierd.base.bounded_input import LimitExceeded, describe_excess
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.errors import RequestRefused
from tierd.remote.store import ObjectStore

# --- Builds and parses the keys of all objects in the bucket (see LAYOUT.md).
# Topic ids and segment ids always have 22 characters and may start with "-", so keys are parsed by length. The prefix
# is prepended unchanged, and should therefore end in "/".
OFFSET_DIGITS = 20
EPOCH_DIGITS = 10
SEQUENCE_DIGITS = 10
OWN_FOLDER = "tierd/"
PROBE_PREFIX = "probe-"
"""The name prefix of the temporary objects that capability probes write to OWN_FOLDER."""

_TOPIC = re.compile(r"[a-zA-Z0-9._-]{1,249}")
_NUMBER = re.compile(r"0|[1-9][0-9]{0,9}")
_DIGITS = re.compile(r"[0-9]+")
_SEGMENT_NAME = re.compile(r"([0-9]{20}-[A-Za-z0-9_-]{21}[AQgw])(\.log|\.indexes|\.rsm-manifest)")
"""The last character of an id has only two significant bits."""
_COMMIT_FILE_NAME = re.compile(r"([0-9]{10})-([0-9]{1,19})-(checkpoint|changes)\.zst")
WAL_SUFFIX = ".wal"
_WAL_NAME = re.compile(r"([0-9]{10})-([0-9]{10})\.wal")
_INDEX_NAME = re.compile(r"([0-9]{20})-([0-9]{20})-([0-9]{10})-([0-9]{10})-(.{22})\.keys")


class ObjectKind(StrEnum):
    """The three objects of a segment. The value is the key's suffix."""

    LOG = ".log"
    INDEXES = ".indexes"
    MANIFEST = ".rsm-manifest"


@dataclass(frozen=True, slots=True, order=True)
class SegmentName:
    """The identity of an uploaded segment, which the keys of its three objects share."""

    topic: str
    topic_id: Uuid
    partition: int
    base: int
    segment_id: Uuid


@dataclass(frozen=True, slots=True)
class SegmentObject:
    name: SegmentName
    kind: ObjectKind


@dataclass(frozen=True, slots=True)
class TopicFileKey:
    topic: str
    topic_id: Uuid


@dataclass(frozen=True, slots=True)
class HeadKey:
    topic: str
    topic_id: Uuid
    partition: int

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True)
class PageKey:
    """The key of one page of a partition's segment list, for offsets *first* to *last*, both inclusive."""

    topic: str
    topic_id: Uuid
    partition: int
    first: int
    last: int
    page_id: Uuid


@dataclass(frozen=True, slots=True)
class IndexKey:
    """The key of one object of a partition's key index, for offsets *first* to *last*, both inclusive."""

    topic: str
    topic_id: Uuid
    partition: int
    first: int
    last: int
    generation: int
    """Higher than that of every index object that its writer has seen in the partition."""
    header_bytes: int
    object_id: Uuid


@dataclass(frozen=True, slots=True)
class NoticeKey:
    topic: str
    topic_id: Uuid
    partition: int
    notice_id: Uuid


@dataclass(frozen=True, slots=True)
class WatchScopeKey:
    """The key of the record of the topics that watch mode archives."""


@dataclass(frozen=True, slots=True)
class CutRecordKey:
    """The key of the cut at which own mode has continued the archive of a Kafka cluster."""


@dataclass(frozen=True, slots=True)
class CoverageKey:
    """The key of the report in which the bucket's owner says through which time its partitions are archived."""


@dataclass(frozen=True, slots=True)
class PurgeRecordKey:
    """The key of the record of the damage that purges of old versions have found."""


@dataclass(frozen=True, slots=True)
class KeyErasureKey:
    """The key of the record of one `tierd erase --key`."""

    topic: str
    erasure_id: Uuid


@dataclass(frozen=True, slots=True)
class ArchiveKey:
    """The key of the object with the random id that identifies this prefix."""


@dataclass(frozen=True, slots=True)
class OwnerKey:
    epoch: int


class Series(StrEnum):
    """A series of numbered, immutable backup files. The value is the name of its folder."""

    GROUPS = "groups"
    ACCESS = "access"


@dataclass(frozen=True, slots=True)
class NumberedKey:
    """The key of one file in a series. *epoch* is that of the run that wrote it."""

    series: Series
    epoch: int
    sequence: int


@dataclass(frozen=True, slots=True)
class NodeKey:
    """The key of the status report of the watch mode instance for Kafka broker *node*."""

    node: int


@dataclass(frozen=True, slots=True)
class TopicIdsKey:
    """The key of the file that lists the ids which tierd assigned to topics of this name."""

    topic: str


class KafkaSeries(StrEnum):
    """A series of snapshots of a Kafka cluster's metadata. The value is the name of its folder."""

    GROUPS = "groups"
    TOPICS = "topics"
    ACCESS = "access"


@dataclass(frozen=True, slots=True)
class KafkaSnapshotKey:
    series: KafkaSeries
    sequence: int


@dataclass(frozen=True, slots=True)
class CommitFileKey:
    """The key of one of a node's files in the commit history."""

    node: int
    sequence: int
    time_ms: int
    is_checkpoint: bool


@dataclass(frozen=True, slots=True, order=True)
class WalPosition:
    """The place of an object in the write-ahead log. Each run numbers its objects from 1, and may skip numbers."""

    epoch: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.epoch:0{EPOCH_DIGITS}d}-{self.sequence:0{SEQUENCE_DIGITS}d}"


WAL_START = WalPosition(0, 0)
"""The position before every object."""


@dataclass(frozen=True, slots=True)
class WalKey:
    position: WalPosition


@dataclass(frozen=True, slots=True)
class WalRecordKey:
    """The key of the record of where the write-ahead log begins and ends."""


Key = (
    SegmentObject
    | TopicFileKey
    | TopicIdsKey
    | HeadKey
    | PageKey
    | IndexKey
    | NoticeKey
    | ArchiveKey
    | CoverageKey
    | CutRecordKey
    | PurgeRecordKey
    | KeyErasureKey
    | WatchScopeKey
    | OwnerKey
    | NumberedKey
    | NodeKey
    | KafkaSnapshotKey
    | CommitFileKey
    | WalKey
    | WalRecordKey
)


@dataclass(frozen=True, slots=True)
class Keys:
    """Builds and parses the object keys under one prefix."""

    prefix: str = ""

    def topic_folder(self, topic: str, topic_id: Uuid) -> str:
        return f"{self.prefix}{topic}-{topic_id}/"

    def name_prefix(self, folder: str, topic: str) -> str:
        """Return the key prefix, in *folder*, of all topics named *topic*. Longer names may share it."""
        return f"{folder}{topic}-"

    def partition_folder(self, topic: str, topic_id: Uuid, partition: int) -> str:
        return f"{self.topic_folder(topic, topic_id)}{partition}/"

    def stem(self, name: SegmentName) -> str:
        """Return the key of a segment's objects without the suffix."""
        return f"{self.at_base(name.topic, name.topic_id, name.partition, name.base)}-{name.segment_id}"

    def at_base(self, topic: str, topic_id: Uuid, partition: int, base: int) -> str:
        """Return the key prefix of all upload attempts of the segment at *base*. These prefixes sort in offset
        order."""
        return f"{self.partition_folder(topic, topic_id, partition)}{base:0{OFFSET_DIGITS}d}"

    def segment(self, name: SegmentName, kind: ObjectKind) -> str:
        return self.stem(name) + kind.value

    @property
    def own_folder(self) -> str:
        """The prefix of tierd's metadata objects."""
        return f"{self.prefix}{OWN_FOLDER}"

    @property
    def archive(self) -> str:
        """The key of the object that identifies the archive."""
        return f"{self.own_folder}archive.json"

    @property
    def coverage(self) -> str:
        """The key of own mode's coverage report."""
        return f"{self.own_folder}coverage.json"

    @property
    def cut_record(self) -> str:
        return f"{self.own_folder}cut.json"

    @property
    def purge_record(self) -> str:
        return f"{self.own_folder}purge.json"

    @property
    def key_erasures_folder(self) -> str:
        return f"{self.own_folder}erasures/"

    def key_erasure(self, key: KeyErasureKey) -> str:
        return f"{self.key_erasures_folder}{key.topic}-{key.erasure_id}.json"

    @property
    def watch_scope(self) -> str:
        return f"{self.own_folder}watch-scope.json"

    @property
    def topics_folder(self) -> str:
        return f"{self.own_folder}topics/"

    def topic_file(self, topic: str, topic_id: Uuid) -> str:
        return f"{self.topics_folder}{topic}-{topic_id}.json"

    @property
    def topic_ids_folder(self) -> str:
        return f"{self.own_folder}ids/"

    def topic_ids(self, topic: str) -> str:
        return f"{self.topic_ids_folder}{topic}.json"

    @property
    def partitions_folder(self) -> str:
        return f"{self.own_folder}partitions/"

    def heads_folder(self, topic: str, topic_id: Uuid) -> str:
        return f"{self.partitions_folder}{topic}-{topic_id}/"

    def head(self, topic: str, topic_id: Uuid, partition: int) -> str:
        return f"{self.heads_folder(topic, topic_id)}{partition}.json"

    def pages_folder(self, topic: str, topic_id: Uuid, partition: int) -> str:
        return f"{self.heads_folder(topic, topic_id)}{partition}/"

    def page(self, topic: str, topic_id: Uuid, partition: int, first: int, last: int, page_id: Uuid) -> str:
        """Return the key of the head page that lists the segments for offsets *first* to *last*, both inclusive."""
        folder = self.pages_folder(topic, topic_id, partition)
        return f"{folder}{first:0{OFFSET_DIGITS}d}-{last:0{OFFSET_DIGITS}d}-{page_id}.zst"

    @property
    def index_folder(self) -> str:
        return f"{self.own_folder}index/"

    def index_prefix(self, topic: str, topic_id: Uuid, partition: int | None = None) -> str:
        """Return the folder of the key index of a topic, or of one partition."""
        return f"{self.index_folder}{topic}-{topic_id}/" + ("" if partition is None else f"{partition}/")

    def index_object(self, key: IndexKey) -> str:
        name = f"{key.first:020d}-{key.last:020d}-{key.generation:010d}-{key.header_bytes:010d}-{key.object_id}.keys"
        return self.index_prefix(key.topic, key.topic_id, key.partition) + name

    @property
    def notices_folder(self) -> str:
        return f"{self.own_folder}notices/"

    def notices_prefix(self, topic: str, topic_id: Uuid, partition: int | None = None) -> str:
        """Return the key prefix of the notices of a topic, or of one partition."""
        return f"{self.notices_folder}{topic}-{topic_id}/" + ("" if partition is None else f"{partition}-")

    def notices_name_prefix(self, topic: str) -> str:
        """Return a key prefix of the notices of all topics with this name. Longer names may share it."""
        return f"{self.notices_folder}{topic}-"

    def notice(self, key: NoticeKey) -> str:
        return f"{self.notices_prefix(key.topic, key.topic_id, key.partition)}{key.notice_id}.json"

    @property
    def owner_folder(self) -> str:
        return f"{self.own_folder}owner/"

    def owner(self, epoch: int) -> str:
        """Return the key of the claim on *epoch*."""
        return f"{self.owner_folder}{epoch:0{EPOCH_DIGITS}d}.json"

    @property
    def nodes_folder(self) -> str:
        return f"{self.own_folder}nodes/"

    def node(self, node: int) -> str:
        return f"{self.nodes_folder}{node}.json"

    def numbered_folder(self, series: Series) -> str:
        return f"{self.own_folder}{series}/"

    def numbered(self, series: Series, epoch: int, sequence: int) -> str:
        """Return the key of a file in *series*. These keys sort by epoch, then by sequence number."""
        return f"{self.numbered_folder(series)}{epoch:0{EPOCH_DIGITS}d}-{sequence:0{SEQUENCE_DIGITS}d}.zst"

    def kafka_folder(self, series: KafkaSeries) -> str:
        return f"{self.own_folder}kafka/{series}/"

    def kafka_snapshot(self, series: KafkaSeries, sequence: int) -> str:
        return f"{self.kafka_folder(series)}{sequence:0{SEQUENCE_DIGITS}d}.zst"

    def commits_folder(self, node: int | None = None) -> str:
        """Return the folder of the commit history, or of one node's files in it."""
        return f"{self.own_folder}kafka/commits/" + ("" if node is None else f"{node}/")

    def commit_file(self, key: CommitFileKey) -> str:
        kind = "checkpoint" if key.is_checkpoint else "changes"
        return f"{self.commits_folder(key.node)}{key.sequence:0{SEQUENCE_DIGITS}d}-{key.time_ms}-{kind}.zst"

    @property
    def wal_folder(self) -> str:
        return f"{self.own_folder}wal/"

    def wal_object(self, position: WalPosition) -> str:
        return f"{self.wal_folder}{position}{WAL_SUFFIX}"

    @property
    def wal_record(self) -> str:
        return f"{self.own_folder}wal.json"

    def parse(self, key: str) -> Key | None:
        """Parse an object key into its typed parts. Return None if neither tierd nor Aiven's plugin writes such a
        key."""
        if not key.startswith(self.prefix):
            return None
        path = key[len(self.prefix) :]
        if path.startswith(OWN_FOLDER):
            return _parse_own(path[len(OWN_FOLDER) :].split("/"))
        folder, _, name = path.rpartition("/")
        if (match := _SEGMENT_NAME.fullmatch(name)) is None or (segment := _parse_segment(folder, match[1])) is None:
            return None
        return SegmentObject(segment, _KINDS[match[2]])

    def parse_topic_folder(self, folder: str, parent: str | None = None) -> tuple[str, Uuid] | None:
        """Reverse `topic_folder`, or parse a folder of that name in *parent*. Return None for any other folder."""
        parent = self.prefix if parent is None else parent
        if not folder.startswith(parent) or not folder.endswith("/"):
            return None
        return _parse_topic(folder[len(parent) : -1])


def _parse_id(text: str) -> Uuid | None:
    try:
        parsed = Uuid.parse(text)
    except ValueError:
        return None
    return parsed if str(parsed) == text else None


@lru_cache(maxsize=256)  # consecutive keys of a listing share their topic folder
def _parse_topic(text: str) -> tuple[str, Uuid] | None:
    topic, dash, raw_id = text[: -ID_CHARS - 1], text[-ID_CHARS - 1 : -ID_CHARS], text[-ID_CHARS:]
    topic_id = _parse_id(raw_id)
    if dash != "-" or topic_id is None or not _TOPIC.fullmatch(topic):
        return None
    return topic, topic_id


def _parse_number(text: str) -> int | None:
    return int(text) if _NUMBER.fullmatch(text) else None


def _parse_digits(text: str, digits: int) -> int | None:
    return int(text) if len(text) == digits and _DIGITS.fullmatch(text) and text.isascii() else None


def is_segment_name(name: str) -> bool:
    """Return whether *name*, the part of a key after its folder, is that of one of a segment's objects."""
    return _SEGMENT_NAME.fullmatch(name) is not None


_KINDS = {kind.value: kind for kind in ObjectKind}


@lru_cache(maxsize=64)  # a listing has the three objects of a segment in a row
def _parse_segment(folder: str, stem: str) -> SegmentName | None:
    if (place := _parse_partition_folder(folder)) is None:
        return None
    return SegmentName(*place, int(stem[:OFFSET_DIGITS]), Uuid.parse(stem[OFFSET_DIGITS + 1 :]))


@lru_cache(maxsize=64)
def _parse_partition_folder(folder: str) -> tuple[str, Uuid, int] | None:
    raw_topic, _, raw_partition = folder.partition("/")
    topic, partition = _parse_topic(raw_topic), _parse_number(raw_partition)
    return None if topic is None or partition is None else (*topic, partition)


_SINGLE_KEYS: dict[str, Key] = {
    "archive.json": ArchiveKey(),
    "coverage.json": CoverageKey(),
    "cut.json": CutRecordKey(),
    "purge.json": PurgeRecordKey(),
    "wal.json": WalRecordKey(),
    "watch-scope.json": WatchScopeKey(),
}


def _parse_own(parts: list[str]) -> Key | None:
    match parts:
        case [name]:
            return _SINGLE_KEYS.get(name)
        case ["owner" | "wal" as kind, name]:
            return (_parse_owner if kind == "owner" else _parse_wal)(name)
        case ["topics" | "erasures" as kind, name] if name.endswith(".json"):
            topic = _parse_topic(name.removesuffix(".json"))
            return None if topic is None else (TopicFileKey if kind == "topics" else KeyErasureKey)(*topic)
        case ["ids", name] if name.endswith(".json") and _TOPIC.fullmatch(name.removesuffix(".json")):
            return TopicIdsKey(name.removesuffix(".json"))
        case ["nodes", name] if name.endswith(".json"):
            node = _parse_number(name.removesuffix(".json"))
            return None if node is None else NodeKey(node)
        case [folder, name] if folder in list(Series):
            return _parse_numbered(Series(folder), name)
        case ["kafka", *rest]:
            return _parse_kafka(rest)
        case ["partitions" | "notices" as kind, folder, name] if name.endswith(".json"):
            return (_parse_notice if kind == "notices" else _parse_head)(folder, name.removesuffix(".json"))
        case ["partitions" | "index" as kind, folder, raw_partition, name]:
            return (_parse_index if kind == "index" else _parse_page)(folder, raw_partition, name)
    return None


def _parse_kafka(parts: list[str]) -> Key | None:
    match parts:
        case [folder, name] if folder in list(KafkaSeries) and name.endswith(".zst"):
            sequence = _parse_digits(name.removesuffix(".zst"), SEQUENCE_DIGITS)
            return None if sequence is None else KafkaSnapshotKey(KafkaSeries(folder), sequence)
        case ["commits", raw_node, name]:
            return _parse_commit_file(raw_node, name)
    return None


def _parse_commit_file(raw_node: str, name: str) -> CommitFileKey | None:
    node, match = _parse_number(raw_node), _COMMIT_FILE_NAME.fullmatch(name)
    if node is None or match is None:
        return None
    return CommitFileKey(node, int(match[1]), int(match[2]), match[3] == "checkpoint")


def _parse_head(folder: str, name: str) -> HeadKey | None:
    topic, partition = _parse_topic(folder), _parse_number(name)
    return None if topic is None or partition is None else HeadKey(*topic, partition)


def _parse_notice(folder: str, name: str) -> NoticeKey | None:
    raw_partition, _, raw_id = name.partition("-")
    topic, partition, notice_id = _parse_topic(folder), _parse_number(raw_partition), _parse_id(raw_id)
    return None if topic is None or partition is None or notice_id is None else NoticeKey(*topic, partition, notice_id)


def _parse_owner(name: str) -> OwnerKey | None:
    epoch = _parse_digits(name.removesuffix(".json"), EPOCH_DIGITS)
    return None if epoch is None or not name.endswith(".json") else OwnerKey(epoch)


def _parse_wal(name: str) -> WalKey | None:
    match = _WAL_NAME.fullmatch(name)
    return None if match is None else WalKey(WalPosition(int(match[1]), int(match[2])))


def _parse_numbered(series: Series, name: str) -> NumberedKey | None:
    epoch = _parse_digits(name[:EPOCH_DIGITS], EPOCH_DIGITS)
    sequence = _parse_digits(name[EPOCH_DIGITS + 1 : -4], SEQUENCE_DIGITS)
    if epoch is None or sequence is None or name[EPOCH_DIGITS] != "-" or not name.endswith(".zst"):
        return None
    return NumberedKey(series, epoch, sequence)


def _parse_index(folder: str, raw_partition: str, name: str) -> IndexKey | None:
    topic, partition, match = _parse_topic(folder), _parse_number(raw_partition), _INDEX_NAME.fullmatch(name)
    if topic is None or partition is None or match is None or (object_id := _parse_id(match[5])) is None:
        return None
    return IndexKey(*topic, partition, int(match[1]), int(match[2]), int(match[3]), int(match[4]), object_id)


def _parse_page(folder: str, raw_partition: str, name: str) -> PageKey | None:
    topic, partition = _parse_topic(folder), _parse_number(raw_partition)
    named = _parse_topic(name.removesuffix(".zst"))  # the same form as a topic folder: text, a dash and an id
    if topic is None or partition is None or named is None or not name.endswith(".zst"):
        return None
    first, last = (_parse_digits(raw, OFFSET_DIGITS) for raw in named[0].partition("-")[::2])
    return None if first is None or last is None else PageKey(*topic, partition, first, last, named[1])


# --- The limit that MinIO and SeaweedFS put on one component of a key, and what it means for topic names.
# The key layout is shared with Aiven's plugin, so long names are not shortened. AWS S3 and `file:` have no such limit.
MAX_COMPONENT_BYTES = 255
_ADDED_BYTES = len("-") + ID_CHARS + len(".json")
"""The longest component that contains a topic name is the name of the topic file, `<topic>-<id>.json`."""
MAX_PORTABLE_TOPIC_CHARS = MAX_COMPONENT_BYTES - _ADDED_BYTES
"""Topic names up to this length can be archived on every supported server."""
LIMIT_EXPLANATION = (
    f"the object store limits each component of a key to {MAX_COMPONENT_BYTES} bytes, so it can archive only topics"
    f" whose name has at most {MAX_PORTABLE_TOPIC_CHARS} characters"
)
_LIMIT_CODES = frozenset({"XMinioInvalidObjectName", "KeyTooLongError", "KeyTooLong", "InvalidObjectName"})


def is_limit_error(key: str, code: str) -> bool:
    """Whether the S3 error *code* for a request on *key* means that a component of the key is too long."""
    return code in _LIMIT_CODES and any(len(part.encode()) > MAX_COMPONENT_BYTES for part in key.split("/"))


def check_topic_name(store: ObjectStore, keys: Keys, topic: str) -> str | None:
    """Explain why the server cannot store the objects of *topic*, or return None if it can.

    For a long name this writes and deletes a probe object. Blocking. Raises RemoteUnavailable, RequestRefused.
    """
    if len(topic) <= MAX_PORTABLE_TOPIC_CHARS:
        return None
    key = keys.own_folder + f"{PROBE_PREFIX}{secrets.token_hex(8)}".ljust(len(topic) + _ADDED_BYTES, "x")
    try:
        store.put(key, b"", crc32c=crc32c(b""))
    except RequestRefused as error:
        if is_limit_error(key, error.code):
            return LIMIT_EXPLANATION
        raise
    store.delete([key])  # the sweep removes a probe object that remains
    return None


# --- The size limits of metadata objects (docs/reference/limits.md).
# Every store checks the size of a response before it reads the body, and every writer checks what it is about to store.
# A limit may be raised but never lowered, because stored objects must stay readable.
_MIB = 1024 * 1024

MAX_MANIFEST_BYTES = 16 * _MIB
"""The chunk index takes at most 5.4 MiB (`chunk_index.MAX_CHUNKS`), and a leader epoch about 25 bytes."""
MAX_INDEXES_BYTES = 1024 * _MIB
"""A 2 GiB segment with index entries for each of the smallest possible batches has about 620 MiB."""
MAX_DOCUMENT_BYTES = 64 * _MIB
"""Also applies to a head page after decompression. The largest real document is a claim, at up to 350 bytes a topic."""
MAX_COMPRESSED_BYTES = 256 * _MIB
MAX_DECOMPRESSED_BYTES = 512 * _MIB
"""For files of JSON lines. A committed offset takes about 80 bytes."""
MAX_PROGRESS_BYTES = 256 * _MIB
"""For the local files from which commands resume. They take up to about 500 bytes a partition."""


def size_limit_bytes(key: str) -> int | None:
    """Return the limit for the object *key* under any prefix, or None if it is not a metadata object."""
    if key.endswith(ObjectKind.MANIFEST):
        return MAX_MANIFEST_BYTES
    if key.endswith(ObjectKind.INDEXES):
        return MAX_INDEXES_BYTES
    if key.endswith(".json") and OWN_FOLDER in key:
        return MAX_DOCUMENT_BYTES
    if key.endswith(".zst") and OWN_FOLDER in key:
        return MAX_COMPRESSED_BYTES
    return None


def check_object_size(key: str, size_bytes: int) -> None:
    """Raise LimitExceeded if *size_bytes* of the object *key* are too many to read or write."""
    if (max_bytes := size_limit_bytes(key)) is not None and size_bytes > max_bytes:
        raise LimitExceeded(key, describe_excess(max_bytes, size_bytes))

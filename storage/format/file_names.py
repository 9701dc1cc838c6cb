"""Builds and parses all file and directory names in a data directory (FORMAT.md, "Names"). Kafka refuses to start if it
finds an unknown directory, so tierd creates no other names there."""

import re
from dataclasses import dataclass
from enum import StrEnum
from uuid import UUID

from tierd.base.ids import TopicPartition

# In each data directory:
LOCK = ".lock"
META_PROPERTIES = "meta.properties"
TIERD_PROPERTIES = "tierd.properties"
"""The ids that tierd assigned to a ZooKeeper-mode directory. Kafka ignores plain files that it does not know."""
CLEAN_SHUTDOWN = ".kafka_cleanshutdown"
RECOVERY_POINT_CHECKPOINT = "recovery-point-offset-checkpoint"
REPLICATION_CHECKPOINT = "replication-offset-checkpoint"
LOG_START_CHECKPOINT = "log-start-offset-checkpoint"
CLEANER_CHECKPOINT = "cleaner-offset-checkpoint"
COMMIT_JOURNAL = ("tierd-journal-a", "tierd-journal-b")

# In each partition directory:
LEADER_EPOCH_CHECKPOINT = "leader-epoch-checkpoint"
PARTITION_METADATA = "partition.metadata"

TMP = ".tmp"
"""The suffix of a file that is being written (`tierd.base.files.write_atomically`). Startup deletes such files."""

MAX_OFFSET = 2**63 - 1
_MAX_NAME_BYTES = 255
_TOPIC = re.compile(r"[a-zA-Z0-9._-]{1,249}")
_SEGMENT_FILE = re.compile(r"(\d{20})(\.[a-z]+)(\.deleted|\.cleaned|\.swap)?")
_MARKED_DIRECTORY = re.compile(r"(\S+)-(\d+)\.([0-9a-f]{32})-(delete|future|stray)")


class Suffix(StrEnum):
    """The files of a segment. Each is named after the segment's base offset; a snapshot after the offset it is for."""

    LOG = ".log"  # first: `Segment.files` relies on this order
    INDEX = ".index"
    TIME_INDEX = ".timeindex"
    TXN_INDEX = ".txnindex"
    SNAPSHOT = ".snapshot"


class Mark(StrEnum):
    """A second suffix for a file that is pending deletion or is being installed by compaction."""

    NONE = ""
    DELETED = ".deleted"
    CLEANED = ".cleaned"
    SWAP = ".swap"


class DirectoryMark(StrEnum):
    """The suffix of a partition directory that is not served."""

    DELETE = "delete"
    FUTURE = "future"
    STRAY = "stray"


@dataclass(frozen=True, slots=True)
class SegmentFile:
    offset: int
    suffix: Suffix
    mark: Mark = Mark.NONE


@dataclass(frozen=True, slots=True)
class MarkedDirectory:
    topic: str
    """Truncated if the directory name would exceed 255 bytes."""
    partition: int
    id: str
    mark: DirectoryMark


_SUFFIXES = {str(suffix): suffix for suffix in Suffix}
_MARKS = {str(mark): mark for mark in Mark}
"""Startup parses every file name, and a dict lookup is much faster than an enum lookup by value."""


def segment_file(offset: int, suffix: Suffix, mark: Mark = Mark.NONE) -> str:
    """Return a name such as `00000000000000000050.log` or `00000000000000000050.index.deleted`."""
    return f"{offset:020d}{suffix}{mark}"


def log_file(base: int) -> str:
    return segment_file(base, Suffix.LOG)


def index_file(base: int) -> str:
    return segment_file(base, Suffix.INDEX)


def time_index_file(base: int) -> str:
    return segment_file(base, Suffix.TIME_INDEX)


def txn_index_file(base: int) -> str:
    return segment_file(base, Suffix.TXN_INDEX)


def snapshot_file(offset: int) -> str:
    return segment_file(offset, Suffix.SNAPSHOT)


def parse_segment_file(name: str) -> SegmentFile | None:
    """Return the offset and suffixes in *name*, or None if it is not the name of a segment file or snapshot."""
    match = _SEGMENT_FILE.fullmatch(name)
    if not match or not name.isascii():
        return None
    offset, suffix = int(match[1]), _SUFFIXES.get(match[2])
    if suffix is None or offset > MAX_OFFSET:
        return None
    return SegmentFile(offset, suffix, _MARKS[match[3] or ""])


def is_topic(name: str) -> bool:
    return _TOPIC.fullmatch(name) is not None and name not in (".", "..")


def partition_directory(tp: TopicPartition) -> str:
    return f"{tp.topic}-{tp.partition}"


def parse_partition_directory(name: str) -> TopicPartition | None:
    """Parse a name of the form `<topic>-<partition>`, or return None. See also `parse_marked_directory`."""
    topic, dash, number = name.rpartition("-")
    if not dash or not is_topic(topic) or not re.fullmatch("0|[1-9][0-9]{0,9}", number):
        return None
    return TopicPartition(topic, int(number))


def marked_directory(tp: TopicPartition, id: UUID, mark: DirectoryMark) -> str:
    """Return a name such as `<topic>-<partition>.<32 hex>-delete`, which *id* makes unique."""
    end = f"-{tp.partition}.{id.hex}-{mark}"
    return tp.topic[: _MAX_NAME_BYTES - len(end)] + end


def parse_marked_directory(name: str) -> MarkedDirectory | None:
    match = _MARKED_DIRECTORY.fullmatch(name)
    if not match or not is_topic(match[1]):
        return None
    return MarkedDirectory(match[1], int(match[2]), match[3], DirectoryMark(match[4]))


def parse_marked_directory_of(name: str, topic: str) -> MarkedDirectory | None:
    """Like `parse_marked_directory`, but return None for another topic. A truncated name matches by its prefix."""
    marked = parse_marked_directory(name)
    if marked is None or not topic.startswith(marked.topic):
        return None
    return marked if marked.topic == topic or len(name) == _MAX_NAME_BYTES else None

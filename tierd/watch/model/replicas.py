"""Value types for watch mode: local replicas, segments kept for upload (pinned), end offsets and cluster metadata."""

import asyncio
import hashlib
import os
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from tierd.base.ids import ID_BYTES, NO_ID, PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.storage.format.file_names import PARTITION_METADATA, Mark
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.fs.directory_lock import DirectoryIdentity, identify_directory
from tierd.storage.view import SegmentView
from tierd.tiering.upload.segment_slice import ConfirmedPrefix

_PROCESS_SALT = os.urandom(ID_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """A partition directory of the broker, as found by a scan."""

    name: TopicPartition
    id: PartitionId
    directory: Path
    bases: tuple[int, ...]
    """The ascending base offsets of its `.log` files. Never empty; the last one is the active segment."""
    expired: tuple[int, ...] = ()
    """The ascending base offsets of earlier segments that Kafka has renamed to `.deleted` and will soon delete."""
    removed: bool = False
    """Whether Kafka has renamed the directory and no longer serves it."""
    swapped: frozenset[str] = frozenset()
    """Files whose current content is still under their `.swap` name, because compaction has not finished."""
    superseded: frozenset[str] = frozenset()
    """Files that still exist but belong to a segment that a `.swap` file replaces."""
    vanished: tuple[int, ...] = ()
    """Base offsets of segments that have index files but no `.log`."""
    identity: DirectoryIdentity | None = None
    has_topic_id: bool = True
    """Whether the directory has `partition.metadata`."""
    replaced_topic_id: Uuid | None = None
    """The id in `partition.metadata`, if `id` has an assigned one instead."""

    @property
    def kafka_topic_id(self) -> Uuid | None:
        return (self.replaced_topic_id or self.id.topic_id) if self.has_topic_id else None

    @property
    def local_topic_ids(self) -> tuple[Uuid, ...]:
        """The topic ids that the replica has unless tierd assigns one: its provisional (temporary) id, then Kafka's."""
        provisional = None if self.identity is None else derive_provisional_id(self.identity)
        return tuple(topic_id for topic_id in (provisional, self.kafka_topic_id) if topic_id is not None)

    @property
    def is_provisional(self) -> bool:
        """Whether the replica has neither Kafka's topic id nor an assigned one.

        It is then pinned, but not archived or served.
        """
        return not self.has_topic_id and self.id.topic_id in self.local_topic_ids

    def is_same_directory(self) -> bool:
        """Whether its path still leads to the directory that was scanned. Blocking; raises OSError."""
        return self.identity is None or identify_directory(self.directory) == self.identity

    def is_same_topic(self) -> bool:
        """Whether its path still belongs to this topic, which may have been deleted and created again.

        Blocking; raises CorruptFile, OSError.
        """
        if not self.has_topic_id:
            return self.is_same_directory()
        return parse_partition_metadata(read_small_file(self.directory / PARTITION_METADATA)) == self.kafka_topic_id

    def list_paths(self, name: str) -> list[Path]:
        """The paths under which the file *name* may exist now, in the order in which Kafka renames it."""
        if name in self.swapped:
            return [self.directory / f"{name}{Mark.SWAP}", self.directory / name]
        return [] if name in self.superseded else [self.directory / name, self.directory / f"{name}{Mark.DELETED}"]


def derive_provisional_id(identity: DirectoryIdentity) -> Uuid:
    """Derive a temporary topic id from the identity of a partition directory that has no id yet.

    The id is stable across restarts if the identity is unique. If the file system reports only an inode number, which a
    later directory could reuse, the id is salted and differs in each process.
    """
    salt = b"" if identity.is_unique else _PROCESS_SALT
    return Uuid(hashlib.sha256(salt + identity.digest.encode()).digest()[:ID_BYTES])


@dataclass(frozen=True, slots=True)
class PinnedTail:
    """What is pinned of a partition apart from its stable segments."""

    directory: Path
    prefixes: tuple[ConfirmedPrefix, ...]
    """In offset order."""
    active: SegmentView | None
    """The active segment, confirmed or not."""


@dataclass(frozen=True)
class PinnedSegments:
    """The closed segments of one partition that are kept until the bucket has them, in offset order."""

    directory: Path
    """The folder that has their files, under Kafka's names."""
    closed: tuple[SegmentView, ...]
    unconfirmed: frozenset[int] = frozenset()
    """The base offsets of the segments not known to be below the last stable offset. They may still be truncated."""
    contiguous_from: int = 0
    """From here on, the segments are contiguous with Kafka's log. Unconfirmed segments below it stay unconfirmed."""
    lost: tuple[Span, ...] = ()
    """Offsets within these segments whose records are missing although Kafka's index files mention them."""

    @cached_property
    def stable(self) -> PinnedSegments:
        stable = (segment for segment in self.closed if segment.base not in self.unconfirmed)
        return PinnedSegments(self.directory, tuple(stable))

    @property
    def spans(self) -> list[Span]:
        return [(segment.base, segment.next_base) for segment in self.closed]


def contiguous_start(closed: Sequence[SegmentView], start: int) -> int:
    """Return the base offset of the contiguous run of *closed* segments that ends exactly at *start*."""
    for segment in reversed(closed):
        if segment.next_base == start:
            start = segment.base
    return start


@dataclass(frozen=True, slots=True, kw_only=True)
class EndOffsets:
    """The offsets up to which a partition may be read and uploaded, as reported by its leader."""

    high_watermark: int
    last_stable: int
    leader_epoch: int
    log_start: int = 0

    @property
    def decided_to(self) -> int:
        """The offset below which all transactions are known to have ended.

        Kafka raises its last stable offset to its log start offset even if a transaction is open below that.
        """
        return self.last_stable if self.last_stable > self.log_start else 0


@dataclass(frozen=True, slots=True)
class Placement:
    leader: int | None
    """None if the partition has no leader."""
    in_sync: frozenset[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTopic:
    """A topic's cluster metadata. A re-created topic has a different id."""

    id: Uuid
    """NO_ID if the cluster has no topic ids."""
    compacted: bool
    is_policy_known: bool = True
    """False without the DescribeConfigs permission. The topic is then archived like one that is not compacted, but
    missing offsets are not taken for losses."""
    partitions: Mapping[int, Placement]
    delete_retention_ms: int | None = None
    """How long the cleaner keeps a transaction marker at least. None if it is unknown."""
    is_tiered: bool = False
    """Whether Kafka moves its old segments to its own tiered storage."""

    @property
    def kafka_id(self) -> Uuid | None:
        return None if self.id == NO_ID else self.id

    @property
    def may_be_tiered(self) -> bool:
        return self.is_tiered or not self.is_policy_known

    @property
    def may_be_compacted(self) -> bool:
        return self.compacted or not self.is_policy_known


class FirstUpload(NamedTuple):
    """Pins from offset `start` on that will be the first records of their partition in the bucket."""

    name: TopicPartition
    part: PartitionId
    start: int


# --- Reads small files with few system calls, because each call passes the GIL to another thread.
_READ_BYTES = 16_384


def read_small_file(path: Path) -> bytes:
    """Like `Path.read_bytes`, with four system calls instead of nine. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return b"".join(iter(lambda: os.read(fd, _READ_BYTES), b""))
    except OSError as error:
        error.filename = str(path)
        raise
    finally:
        os.close(fd)


# --- How much of the log directories and the cluster one pass (round) of watch mode examines. Event loop only.
class Depth(IntEnum):
    """How much a round examines. Each depth includes the work of the lower ones."""

    ROLLED = 1
    """Pin, confirm and upload the segments of the directories that have changed. These rounds can be frequent."""
    RETRY = 2
    """Also repeat failed steps, resolve topic ids, enforce the pin limits and fill gaps."""
    ENDS = 3
    """Also poll the end offsets of all replicas that have been written to, and release pins."""
    ALL = 4
    """Also scan all directories and refresh the cluster's metadata."""


@dataclass(frozen=True, slots=True)
class Round:
    depth: Depth
    directories: Collection[str] = ()
    """The partition directories in which files were created."""


FULL_ROUND = Round(Depth.ALL)


class Wakeup:
    """Wakes one stage. Requests that arrive while it is busy are combined into the deepest one."""

    def __init__(self) -> None:
        self._depth: Depth | None = None
        self._event = asyncio.Event()

    def set(self, depth: Depth = Depth.ALL) -> None:
        self._depth = max(depth, self._depth or depth)
        self._event.set()

    async def wait(self, timeout_s: float | None = None) -> Depth:
        """Return the requested depth, or the lowest one after *timeout_s*."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._event.wait()
        depth, self._depth = self._depth or Depth.ROLLED, None
        self._event.clear()
        return depth


# --- Records which partitions have changed, so that each stage of watch mode examines only those. Thread-safe.
class Subscription:
    """The partitions that have changed since one consumer last processed them."""

    def __init__(self) -> None:
        self._parts: set[PartitionId] = set()
        self._lock = threading.Lock()

    def add(self, parts: Collection[PartitionId]) -> None:
        with self._lock:
            self._parts.update(parts)

    @contextmanager
    def take(self) -> Iterator[set[PartitionId]]:
        """Yield and remove the changed partitions. They are put back if the block raises."""
        with self._lock:
            parts, self._parts = self._parts, set()
        try:
            yield parts
        except BaseException:
            self.add(parts)
            raise


class ChangeFeed:
    """Announces changes of a partition's replica, pins, placement, end offsets, ownership or remote state.

    A component must call `mark` after it changes any of these.
    """

    def __init__(self) -> None:
        self._subscriptions: list[Subscription] = []

    def subscribe(self) -> Subscription:
        self._subscriptions.append(subscription := Subscription())
        return subscription

    def mark(self, *parts: PartitionId) -> None:
        changed = set(parts)
        for subscription in self._subscriptions:
            subscription.add(changed)


# --- The disk space forecast for pins: the hard links or open descriptors that keep Kafka's segments until uploaded.
DISK = "disk"
"""The value of `PinSpace.limit` if no setting drops pins before the file system is full."""
_WARNING_MS = 6 * 3_600_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PinSpace:
    """The forecast for one file system. Field names are JSON keys."""

    directory: str
    """The first log directory on the file system."""
    free_bytes: int
    sole_copy_bytes: int
    """The size of the segments that Kafka has deleted and that only pins keep on the file system."""
    limit: str
    """What the pins reach first: DISK, or the name of the setting that drops them."""
    left_bytes: int
    """The space until that limit."""
    time_left_ms: int | None
    """The time until that limit. None if the pins are not growing."""
    is_half_used: bool
    """Whether pins have used at least half of the space that they had."""

    @property
    def is_low(self) -> bool:
        return self.is_half_used or (self.time_left_ms is not None and self.time_left_ms < _WARNING_MS)

    @property
    def detail(self) -> str | None:
        """A line for the operator, or None if there is nothing to report."""
        if self.time_left_ms is None and not self.is_half_used:
            return None
        outcome = "fill Kafka's disk" if self.limit == DISK else f"reach {self.limit}, which drops records,"
        if self.time_left_ms is None:
            forecast = f"pins will {outcome} if they double in size"
        elif self.sole_copy_bytes:
            forecast = f"pins will {outcome} in about {_format_duration(self.time_left_ms)}"
        else:
            forecast = f"pins will {outcome} in {_format_duration(self.time_left_ms)} at the earliest"
        held = f"{self.sole_copy_bytes} bytes of segments that Kafka has deleted, {self.left_bytes} bytes left"
        return f"{self.directory}: {forecast} ({held}); let uploads catch up, or add disk space"

    def row(self) -> dict[str, object]:
        values = {key: value for key, value in asdict(self).items() if key != "is_half_used"}
        return values | {"low": self.is_low, "detail": self.detail}


def _format_duration(duration_ms: int) -> str:
    minutes = max(1, duration_ms // 60_000)
    if minutes < 120:
        return f"{minutes} min"
    return f"{minutes // 60} h" if minutes < 48 * 60 else f"{minutes // (24 * 60)} days"

"""The results of converting the write-ahead log to segments, and the names of its damaged objects. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.base.text import counted
from tierd.reader.wal.downloads import WalObject
from tierd.reader.wal.plan import PartitionPlan, WalPlan
from tierd.remote.errors import NotFound
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.segment.manifest import IndexFiles, IndexLayout, split_indexes
from tierd.remote.format.wal.objects import Preamble
from tierd.remote.object_keys import WAL_START, Keys, WalPosition


# --- The results of converting the WAL to segments.
@dataclass(frozen=True, slots=True, kw_only=True)
class ConvertedSegment:
    """A segment whose batches are checked. Its two files are its plain objects, and are not flushed.

    If `entry.size_bytes` is 0, it is an empty range without files.
    """

    part: PartitionId
    topic: str
    entry: HeadEntry
    """Its segment id is derived from the content. The smallest timestamp is unknown."""
    layout: IndexLayout
    log_path: Path
    """`<base offset>.log` in a directory of the partition."""
    hidden: Sequence[Span] = ()
    """The offsets of the transactions that its markerless index entries hide, because a part of them may be lost."""

    @property
    def indexes_path(self) -> Path:
        return self.log_path.with_suffix(".indexes")

    def read_index_files(self) -> IndexFiles:
        return split_indexes(self.indexes_path.read_bytes(), self.layout, str(self.indexes_path))


@dataclass(frozen=True, slots=True, kw_only=True)
class ConvertedPartition:
    plan: PartitionPlan
    segments: Sequence[ConvertedSegment] = ()
    """Ascending. Those below `plan.stored.end` fill one of `plan.holes`, and replace any head entries there."""
    lost: Sequence[Span] = ()
    """The offsets of `plan.added` that no segment has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalConversion:
    plan: WalPlan
    partitions: Mapping[PartitionId, ConvertedPartition]
    """All partitions of the plan."""
    damage: Sequence[str] = ()
    """Messages about missing or corrupt objects. They explain a loss or an unknown end, but do not imply one."""

    def describe_loss(self) -> str | None:
        """Return what lost offsets mean for the other partitions, or None if none are lost."""
        if not (count := sum(bool(item.lost) for item in self.partitions.values())):
            return None
        return (
            f"transactions may be incomplete: the write-ahead log has lost offsets of {counted(count, 'partition')}, "
            "and the other records and the group offsets of their transactions may be recovered without them"
        )


# --- Names the missing and corrupt objects of the write-ahead log. No I/O.
# A hole in the sequence numbers may be a failed upload. An object is therefore missing only if it is named: as
# `previous` in a later header, or as the end of the log. Released objects are not reported. These messages only explain
# a loss; which offsets are lost follows from the plan (`plan.py`).
ObjectDamage = tuple[WalPosition, str]
"""An object, and a message with its key."""


def find_object_damage(keys: Keys, plan: WalPlan, found: WalObject) -> list[ObjectDamage]:
    """Report an unreadable preamble, or a missing object directly before *found*."""
    if isinstance(found.preamble, Preamble):
        return _find_missing(keys, plan, found.preamble.header.previous or WAL_START)
    return [(found.position, str(found.preamble))] if found.position >= plan.first else []


def find_missing_last(keys: Keys, plan: WalPlan) -> list[ObjectDamage]:
    return _find_missing(keys, plan, plan.tail.last)


def _find_missing(keys: Keys, plan: WalPlan, position: WalPosition) -> list[ObjectDamage]:
    is_missing = position != WAL_START and position >= plan.first and position not in plan.tail.objects
    return [(position, str(NotFound(keys.wal_object(position))))] if is_missing else []

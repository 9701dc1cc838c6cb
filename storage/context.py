"""The dependencies that all logs of one data directory share."""

from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.ids import TopicPartition
from tierd.storage.fdcache import FdCache
from tierd.storage.indexcache import IndexCache
from tierd.storage.remaking import RebuiltIndexes
from tierd.storage.repairs import RepairQueue
from tierd.storage.reserve import DiskReserve
from tierd.storage.segment import Segment
from tierd.storage.setaside import Quarantine
from tierd.storage.trash import DelayedFileDeleter


@dataclass(frozen=True, slots=True, kw_only=True)
class LogContext:
    disk: Disk
    clock: Clock
    fds: FdCache
    indexes: IndexCache
    repairs: RepairQueue
    remake: Callable[[Segment, int], RebuiltIndexes]
    """Rebuilds the indexes for the given number of bytes of a segment. Safe in any thread."""
    reserve: DiskReserve
    set_aside: Quarantine
    trash: DelayedFileDeleter
    persist_start: Callable[[TopicPartition, int], None]
    """Durably checkpoints a partition's log start offset, unless the checkpoint already has it."""

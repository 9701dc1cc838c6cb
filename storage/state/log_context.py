"""The dependencies that all logs of one data directory share."""

from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.ids import TopicPartition
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.fs.disk_reserve import DiskReserve
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.segment.delayed_deletion import DelayedFileDeleter
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.index_rebuild import RebuiltIndexes
from tierd.storage.segment.repair_queue import RepairQueue
from tierd.storage.segment.segment import Segment
from tierd.storage.state.quarantine import Quarantine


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
    health: DirectoryHealth | None = None
    """None for logs that are only read."""

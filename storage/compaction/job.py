"""The compaction request and results that the broker and the worker process exchange."""

from dataclasses import dataclass
from pathlib import Path

from tierd.storage.compaction.batch_cleaner import LastBatch
from tierd.storage.format.txn_index import AbortedEntry


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceSegment:
    """A closed segment to clean, offsets [base, next_base)."""

    base: int
    next_base: int
    size_bytes: int
    append_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanJob:
    """All inputs for compacting one partition, captured when the run starts."""

    directory: Path
    sources: tuple[SourceSegment, ...]
    """Contiguous segments. Those that start below `first_dirty` were compacted before."""
    first_dirty: int
    stop: int
    """The base offset of the first segment that must not be compacted."""
    now_ms: int
    delete_retention_ms: int
    segment_bytes: int
    index_bytes: int
    index_interval_bytes: int
    keep_deletes: bool
    """Keep all markers and each key's latest tombstone, because older records exist or the clock is in doubt."""
    aborted: tuple[AbortedEntry, ...]
    """All aborted transactions that overlap the sources."""
    last_batches: tuple[LastBatch, ...]
    memory_bytes: int
    """The memory limit of the offset map."""
    reserve_bytes: int
    """Disk space that must stay free."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanedGroup:
    """A compacted segment whose `.cleaned` files are durable and ready to be swapped in."""

    bases: tuple[int, ...]
    """The base offsets of the segments that it replaces. The first is also its own."""
    size_bytes: int
    append_ms: int
    has_txn_index: bool

    @property
    def base(self) -> int:
        return self.bases[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanReport:
    cleaned_to: int
    """The first dirty offset of the next run: the job's `stop`, or less if the offset map filled up."""
    bytes_before: int
    bytes_after: int

"""What the broker and the tierer exchange to write the WAL. `tierd/tiering/wal/writer.py` defines the terms.

A cut is the state of the local logs at one instant.
"""

from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.remote.object_keys import WalPosition


@dataclass(frozen=True, slots=True)
class WalSection:
    """A named section of a WAL object."""

    name: str
    data: bytes
    is_change: bool
    """If False, it is stored only if an object is written for another reason."""


class LocalRange(NamedTuple):
    """The flushed batches with offsets [start, stop), which begin at byte *position* of a segment's file."""

    path: str
    position: int
    size_bytes: int
    start: int
    stop: int
    append_ms: int


class PartitionUpdate(NamedTuple):
    """The ranges of a partition to upload, and its `PartitionState` once they are in the bucket."""

    part: PartitionId
    log_start: int
    log_end: int
    logged_end: int = 0
    leader_epoch: int = -1
    ranges: tuple[LocalRange, ...] = ()
    since_sequence: int | None = None
    """Set if the partition needs no object before this one any longer."""
    passes_gap: bool = False
    """Whether `logged_end` moves past offsets that the local log has lost."""
    skips_uploaded: bool = False
    """Whether the state begins to rely on segments for offsets that the needed objects do not have."""
    error: str | None = None
    """Why the broker cannot supply the ranges. Only `log_start` and `log_end` count then."""
    is_deleted: bool = False
    """Whether the *error* is only that the topic was deleted after the instant of the cut."""


class OfflineEnd(NamedTuple):
    """The offset up to which an offline partition is known to have acknowledged records."""

    part: PartitionId
    topic: str
    log_end: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """The changes since the last confirmed cut."""

    sequence: int
    cut_ms: int
    partitions: tuple[PartitionUpdate, ...] = ()
    removed: tuple[PartitionId, ...] = ()
    """The partitions that are no longer logged, because they are offline, deleted, retired or not archived."""
    incomplete: tuple[PartitionId, ...] = ()
    """The partitions that lack a COMMIT marker of this cut. Their `log_end` is stored as one higher."""
    offline: tuple[OfflineEnd, ...] = ()
    """They are stored as `log_end`, so that a recovery without these disks reports what it lacks."""
    sections: tuple[WalSection, ...] = ()
    is_full: bool = False
    """Whether the sections must not rely on those of earlier objects."""
    is_forced: bool = False
    """Whether an object is needed even if nothing has changed."""
    needs_claim_check: bool = False
    """Whether a listing of the claims must follow, which proves that any later owner will find the object."""
    needs_record: bool = False
    """Whether the WAL record (`record.py`) must name the newest object before the cut is confirmed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutResult:
    """The result of writing a cut to the WAL. Without an *error*, the cut is confirmed."""

    position: WalPosition | None = None
    """That of the object, or None if there was nothing to write."""
    left_out: tuple[PartitionId, ...] = ()
    """The partitions whose ranges are not in the object."""
    error: str | None = None
    awaits_bucket: bool = False
    is_paused: bool = False
    needs_open: bool = False
    """Whether the error is that the tierer has restarted, and does not know the earlier cuts."""


@dataclass(frozen=True, slots=True)
class LoggedEnd:
    """The offset below which the bucket has a partition, and the leader epoch of the batch before it."""

    offset: int
    leader_epoch: int

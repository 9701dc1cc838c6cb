"""The write-ahead log (WAL) in the bucket, as `tierd status`, the status page and the metrics report it."""

from collections.abc import Collection
from dataclasses import dataclass

from tierd.base.ids import PartitionId


@dataclass(frozen=True, slots=True, kw_only=True)
class WalStatus:
    """What the broker knows of its WAL. It needs no response from the tierer, which may be what has stalled."""

    interval_ms: int
    last_cut_ms: int | None = None
    """The wall clock time of the cut in the last object that this run has uploaded."""
    is_confirmed: bool = False
    """Whether the tierer has confirmed a cut of this run, with an object or because there was nothing to upload."""
    pending_ms: int = 0
    """At least the age of the oldest change after the last confirmed cut, or 0 if there is none. Until a cut is
    confirmed, it is the time since the startup."""
    behind: Collection[PartitionId] = ()
    """The archived partitions of which the bucket lacks records before the last confirmed cut."""
    error: str | None = None
    """Why the last attempt to flush or upload a cut failed. A success clears it."""
    awaits_bucket: bool = False
    """See `Failure.awaits_bucket`."""

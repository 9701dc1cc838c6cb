"""Turns the plans of `storage/retention.py` into the offsets that retention moves to. Performs no I/O.

`tierd/tiering/retention/manager.py` explains the offsets, and the checks that precede each move.
"""

from collections.abc import Iterable
from dataclasses import replace

from tierd.base.clock_verdict import TRUSTED_CLOCK, ClockVerdict
from tierd.remote.metadata.expiry import Expiry
from tierd.storage.retention import plan_local_retention, plan_total_retention
from tierd.storage.view import PartitionView, SegmentView


def truncated_segments_end(view: PartitionView, remote: Iterable[SegmentView]) -> int:
    """Return the end of the last local segment that is smaller than its remote copy, or else the local start offset.

    A segment never shrinks after upload, so a smaller file means that the disk has lost records. Its copy may consist
    of several remote segments. They are compared with it only if together they have exactly its offsets.
    """
    copies = {copy.base: copy for copy in remote}
    end = view.local_start
    for segment in view.closed:
        copied_to = segment.base
        copied_bytes = 0
        while copied_to < segment.next_base and copied_to in copies:
            copied_bytes += copies[copied_to].size_bytes
            copied_to = copies[copied_to].next_base
        if copied_to == segment.next_base and segment.size_bytes < copied_bytes:
            end = segment.next_base
    return end


def local_start_target(
    view: PartitionView,
    committed: Iterable[tuple[int, int]],
    *,
    now_ms: int,
    everything: bool = False,
    truncated_end: int = 0,
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> int:
    """Return the local start offset after the evictions that local retention allows now.

    *committed* are the offset ranges of the intact remote copies. *everything* ignores the local limits, and so do the
    segments up to *truncated_end*. Neither evicts a segment that has no copy.
    """
    evictions, _ = plan_local_retention(
        view, committed, now_ms=now_ms, everything=everything, given_up=truncated_end, verdict=verdict
    )
    return max(view.local_start, evictions[-1].segment.next_base if evictions else 0)


def log_start_target(
    view: PartitionView, remote: Iterable[SegmentView], *, now_ms: int, verdict: ClockVerdict = TRUSTED_CLOCK
) -> int:
    """Return the log start offset after the deletions that total retention allows now."""
    expired = plan_total_retention(view, remote, now_ms=now_ms, verdict=verdict)
    return expired[-1].segment.next_base if expired else view.log_start


def find_expired_end(
    view: PartitionView,
    remote: Iterable[SegmentView],
    expiry: Expiry,
    *,
    now_ms: int,
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> int:
    """Return where the log would start if only the limits of *view* had ever applied, at most at `expiry.stop`.

    The *remote* segments from there on must be kept, although they are below the real log start offset. The function
    plans total retention for an imagined log that starts at `expiry.start`. No plan passes the last stable offset, so
    setting that to `expiry.stop` confines the plan to the expired offsets.
    """
    unexpired = replace(view, log_start=expiry.start, last_stable=expiry.stop)
    return log_start_target(unexpired, remote, now_ms=now_ms, verdict=verdict)

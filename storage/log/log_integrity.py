"""Finds and resolves damage to the files of a loaded log (ENGINE.md, "Lost files"). Event loop thread only."""

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.base.files import path_exists
from tierd.base.offset_ranges import intersect
from tierd.config.topic_precedence import is_internal
from tierd.storage.errors import RepairInProgress
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import MAX_RELATIVE
from tierd.storage.log.remote_seed import parse_remote_snapshot
from tierd.storage.recovery.gap_markers import write_lost_markers
from tierd.storage.recovery.leftover_files import (
    describe_active_change,
    plan_size_check,
    reload_segment,
    reopen_segment,
)
from tierd.storage.recovery.segment_recovery import Truncation, abort_undecided
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.fetched_outcomes import is_mirrored
from tierd.storage.state.offset_gaps import Gap, GapTracker

if TYPE_CHECKING:
    from tierd.storage.log.log import Log

log = logging.getLogger(__name__)


class LogIntegrity:
    """Checks the files of one log for corruption and for changes from outside, and resolves the resulting gaps.

    A damaged closed segment leaves a gap. A changed active segment makes the log reject appends.
    """

    __slots__ = ("_gaps", "_log", "_segments", "cuts", "is_active_checked", "on_loss")

    def __init__(self, target: Log, segments: SegmentList, gaps: GapTracker, cuts: list[Truncation]) -> None:
        self._log = target
        self._segments = segments
        self._gaps = gaps
        self.cuts = cuts
        """The truncations made by recovery and repairs since startup."""
        self.on_loss: Callable[[], None] | None = None
        """Called when a gap is found after startup, so that the owner calls `judge_gaps`."""
        self.is_active_checked = False
        """Whether the active segment's file was checked since the last periodic flush."""
        if gaps.reserved_end and is_mirrored(target.directory):  # the lost offsets are fetched again
            gaps.cancel_reserved()
        self._find_forgotten_gaps()

    def plan_file_check(self) -> Callable[[], Sequence[Segment]]:
        """Return a function that finds the suspects for `check_files` in any thread. It raises OSError."""
        return plan_size_check(self._segments.closed)

    def check_files(self, suspects: Iterable[Segment] = ()) -> bool:
        """Check the active segment and the closed *suspects*, and return whether a closed one was reloaded. The offsets
        that it has lost become a gap. Raises DiskFull, OSError."""
        target = self._log
        self.check_active_file()
        if not target._begun or target.failed is not None or self.repairing:
            return False
        changed = plan_size_check(segment for segment in suspects if not segment.gone)()
        try:
            for segment in changed:
                reload_segment(target._context, self._segments, self._gaps, segment, target.log_start)
        finally:
            if changed and self._gaps.found and self.on_loss is not None:
                self.on_loss()
        self.validate_now([segment.base for segment in changed if segment.size_bytes])
        return bool(changed)

    def check_active_file(self) -> None:
        """Reject appends from now on if they would no longer reach the active segment's file."""
        target = self._log
        health, active = target._context.health, self._segments.active
        if health is None or not target._begun or target.failed is not None or active.gone:
            return
        try:
            change = describe_active_change(active)
        except OSError as error:
            change = str(error) if health.note(error) else None
        if change is None:
            return
        if health.check_identity() and health.reason is None:
            target.failed = f"{change} while tierd was running"
            log.error("the log rejects writes: %s", target.failed, extra={"partition": target._where})
            self.reserve_assigned_offsets()
        else:
            target.failed = f"{health.path} is offline: {health.reason}"

    def reserve_assigned_offsets(self) -> None:
        """Durably record the log end offset in the state directory, because the files may be lost. The next startup
        then reports what is missing below it. Safe in any thread."""
        try:
            self._gaps.reserve(self._log.log_end)
        except (DiskFull, OSError) as error:
            log.error("cannot record the log end offset", extra={"partition": self._log._where, "why": str(error)})

    def refuse_reads(self, base: int | None) -> None:
        """Refuse to read the segment at *base*, which has a batch with a wrong base offset. None ends that."""
        segment = None if base is None else self._segments[self._segments.find(base)]
        self._log._reader.misnumbered = segment if segment is not None and segment.base == base else None

    def settled(self, base: int) -> bool:
        """Validate the closed segment at *base*, and return False if that had to repair it. Raises RepairInProgress,
        CorruptFile, DiskFull, OSError."""
        return self._log._reader.is_settled(self._segments.find(base))

    def validate_now(self, bases: Iterable[int]) -> None:
        for base in bases:
            with suppress(TierdError):  # The repair continues in a thread, or the first read reports the error.
                self.settled(base)

    def on_repaired(self, cut: Truncation | None, lost: Gap | None) -> None:
        if cut is not None:
            self.cuts.append(cut)
        if lost is not None and self.on_loss is not None:
            self.on_loss()

    @property
    def repairing(self) -> bool:
        """Whether a background thread is repairing a segment of this log."""
        return self._log._context.repairs.busy(self._log.directory)

    @property
    def repairs(self) -> int:
        """The number of finished background repairs in the whole data directory."""
        return self._log._context.repairs.ended

    def judge_gaps(self, start: int, stop: int, asked: Collection[Gap] | None = None) -> tuple[Gap, ...]:
        """Compare the gaps in *asked* (default: `found_gaps`) with the remote offset range [start, stop).

        Return the gaps that the bucket covers; `local_start` moves past them. The others are recorded as lost, or stay
        in `found_gaps` while their segment is being repaired. Call it before `begin` and promptly after `on_loss`,
        because later the truncated segment itself may have been uploaded. Raises DiskFull, OSError.
        """
        target = self._log
        asked = self._gaps.found if asked is None else asked
        within = self._gaps.found_within(start, stop) if start <= target.local_start else ()
        healed = tuple(gap for gap in within if gap in asked)
        if healed and healed[-1][1] > target.local_start:
            target._checkpoint_log_start()
            target._delete_segments_below(healed[-1][1])
        self._gaps.judge([gap for gap in asked if gap in healed or self._try_write_markers(gap)], healed)
        return healed

    def _try_write_markers(self, gap: Gap) -> bool:
        """Write the abort markers that were lost in *gap*. Return False if a repair must finish first."""
        target = self._log
        if is_internal(target.name.topic) or target.read_only is not None:
            return True
        ranges = self._segments.ranges()
        bases = [one.base for one, stop in ranges if one.has_txn_index and one.base < gap[1] and gap[0] < stop]
        try:
            for base in bases:
                self.settled(base)
                at = self._segments.find(base)
                if (stop := self._segments.next_base(at)) is not None:
                    write_lost_markers(target._context, self._segments, self._segments[at], stop, target.epoch_at)
                    self.settled(base)
        except RepairInProgress:
            return False
        except CorruptFile as error:
            log.error("cannot write lost abort markers: %s", error, extra={"partition": target._where})
        return True

    def _find_forgotten_gaps(self) -> None:
        """An empty segment of a mirrored log stands for a gap, also if the state directory has lost its record."""
        empty = [(segment.base, stop) for segment, stop in self._segments.ranges() if not segment.size_bytes]
        for start, stop in empty if empty and is_mirrored(self._log.directory) else ():
            if stop - start <= MAX_RELATIVE and not self._gaps.within(start, stop):  # a longer one is an offset jump
                self._gaps.note((start, stop))


# --- Replaces lost transaction indexes if only the bucket knows which transactions were open.
# The first local segment can be lost together with its producer snapshot. Its aborts may concern evicted records, which
# would otherwise read as committed.
def needs_remote_snapshot(target: Log, copied_to: int | None) -> bool:
    """Return whether `restore_lost_aborts` must run before the gaps from *copied_to* on are recorded as lost."""
    if copied_to is None or not target.found_gaps or copied_to <= target.log_start:
        return False
    return not path_exists(target._snapshots.path(copied_to)) and bool(_list_unindexed(target, copied_to))


def restore_lost_aborts(target: Log, copied_to: int, snapshot: bytes) -> None:
    """Store the bucket's producer *snapshot* at offset *copied_to*, and replace the indexes that depend on it.

    Raises CorruptFile before any change, DiskFull, OSError. After a crash, the startup finishes the work.
    """
    context = target._context
    producers = parse_remote_snapshot(snapshot, context.clock.now_ms())
    unindexed = _list_unindexed(target, copied_to)
    try:
        target._snapshots.write_durably(copied_to, producers)
        for segment, stop in unindexed:
            target._txn_inventory.note_rewrite(segment.base)
            abort_undecided(context.disk, target.directory, segment.base, stop, target._gaps.add_undecided)
            reopen_segment(context, target._segments, segment, segment.size_bytes, has_txn_index=True)
    except DiskFull, OSError:  # without the snapshot, the call is repeated
        target._snapshots.forget(copied_to)
        with suppress(FileNotFoundError):
            context.disk.unlink(target._snapshots.path(copied_to))
        raise


def _list_unindexed(target: Log, copied_to: int) -> list[tuple[Segment, int]]:
    """Return each segment before the first local snapshot that has lost offsets and its index, with its end."""
    found = []
    for segment, stop in target._segments.ranges():
        if segment.base < copied_to:
            continue
        if path_exists(target._snapshots.path(segment.base)):
            break
        has_lost_index = segment.has_txn_index and not path_exists(segment.path(Suffix.TXN_INDEX))
        if has_lost_index and intersect(target.found_gaps, segment.base, stop):
            found.append((segment, stop))
    return found

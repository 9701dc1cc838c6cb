"""Decides whether the wall clock may be relied on to delete data (docs/operate/retention.md, "Wrong clocks").

Every deletion by time asks a `ClockGuard`. The broker and the tierer each have one. Both start from the record that
the broker saves and see the same clocks, so they agree without exchanging verdicts.

The guard only ever delays a deletion. It governs time limits, the delete delay, the expiry of group offsets and of
producer and transactional ids, compaction, the sweep and the pruning of metadata snapshots. Records that a fast clock
has stamped simply expire late. After the clock is set back, downtime does not count toward time limits until it has
made up for that step, or a bucket confirms the time.
"""

import json
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any, Final

from tierd.base.bounded_input import read_file
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.files import Disk, write_atomically

log = logging.getLogger(__name__)

CLOCK_LIMIT_MS = 300_000
"""The clock may differ from the bucket's, or step while tierd runs, by this much."""
DOWNTIME_LIMIT_MS = 3_600_000
"""Longer downtime is treated as a clock jump, because the local clock cannot distinguish them."""
MAX_WAIT_MS = 86_400_000
"""A jump is accepted after this much running time, or after its own length if that is less."""
SAVE_INTERVAL_MS = 600_000
"""The saved record is at most this old, unless the disk is full."""
_MAX_CORRECTIONS = 16


class ClockGuard:
    """Compares the wall clock with the bucket's clock or, without one, with the time that it last accepted.

    Thread-safe.
    """

    def __init__(
        self, clock: Clock, limit_ms: int = CLOCK_LIMIT_MS, bucket_time_ms: Callable[[], int | None] = lambda: None
    ) -> None:
        """*bucket_time_ms* returns None unless the bucket has a clock of its own and has reported its time."""
        self.bucket_time_ms = bucket_time_ms
        self._clock = clock
        self._limit_ms = limit_ms
        self._lock = threading.Lock()
        self._record = ClockRecord(trusted_ms=clock.now_ms())
        self._checked_ms = clock.monotonic_ms()

    @property
    def record(self) -> ClockRecord:
        """The state at the last `check`."""
        return self._record

    def restore(self, record: ClockRecord | None) -> None:
        """Continue from the *record* of the previous run, if there is one."""
        if record is None:
            return
        with self._lock:
            now_ms = self._clock.now_ms()
            is_still_ahead = 0 < record.jump_ms <= now_ms - record.trusted_ms + self._limit_ms
            forward_limit_ms = self._limit_ms if is_still_ahead else DOWNTIME_LIMIT_MS
            self._checked_ms = self._clock.monotonic_ms()
            self._record = _follow_clock(record, now_ms, self._limit_ms, forward_limit_ms)

    def check(self) -> ClockVerdict:
        """Return the verdict on the clock's current time."""
        with self._lock:
            now_ms = self._clock.now_ms()
            monotonic_ms = self._clock.monotonic_ms()
            record = _add_running_time(self._record, monotonic_ms - self._checked_ms)
            self._checked_ms = monotonic_ms
            bucket_ms = self.bucket_time_ms()
            if bucket_ms is None:
                self._record = _follow_clock(record, now_ms, self._limit_ms, self._limit_ms)
            else:
                self._record = _follow_bucket(record, now_ms, bucket_ms, self._limit_ms)
            record = self._record
        if bucket_ms is not None and abs(now_ms - bucket_ms) > self._limit_ms:
            return ClockVerdict(now_ms=now_ms, skew_ms=now_ms - bucket_ms, corrections=record.corrections)
        return ClockVerdict(
            now_ms=now_ms,
            jump_ms=now_ms - record.trusted_ms,
            wait_ms=_wait_left_ms(record),
            corrections=record.corrections,
        )

    def correct_ms(self, stamp_ms: int) -> int:
        """Return the time that the bucket gets for *stamp_ms*. See `anticipate_correction`."""
        return self.anticipate_correction().correct_ms(stamp_ms)

    def anticipate_correction(self) -> ClockVerdict:
        """Like `check`, but with the correction of a clock that is still slow, or whose jump is not accepted yet.

        The bucket's times outlast this host, and with it the record that the clock was slow. A clock that was set back
        counts as right after `MAX_WAIT_MS`, unless the bucket contradicts it.
        """
        verdict, record = self.check(), self._record
        slow = record.slow
        if verdict.jump_ms:
            true_ms = verdict.now_ms
        elif slow is not None and (verdict.skew_ms or slow.stop_ms - slow.start_ms < MAX_WAIT_MS):
            true_ms = verdict.now_ms + slow.behind_ms
        else:
            return verdict
        return replace(verdict, corrections=_accept(record, true_ms, self._limit_ms).corrections)

    def expiry_time_ms(self, duration_ms: int = 0) -> int:
        """Return the time to use instead of the current one for data that is kept for *duration_ms*.

        It is 0, so that nothing expires, while the clock is contradicted or a slow clock may have stamped such data.
        This is coarser than `ClockVerdict.deadline_ms`, and serves callers that compare timestamps themselves.
        While the clock may still be slow, every downtime counts as a correction. The recent steps are then subtracted
        instead, so that regular restarts do not suspend expiry forever.
        """
        verdict = self.check()
        trusted_ms = verdict.now_ms - verdict.jump_ms
        expiry_ms = trusted_ms
        for past in sorted(verdict.corrections, key=lambda correction: -correction.corrected_ms):
            is_undone = past.corrected_ms > trusted_ms + self._limit_ms  # see `_repeat_later_corrections`
            if expiry_ms - duration_ms < min(past.corrected_ms, trusted_ms) and not is_undone:
                expiry_ms -= past.step_ms
        is_recently_corrected = expiry_ms < trusted_ms and self._record.slow is None
        return 0 if verdict.skew_ms or is_recently_corrected else max(expiry_ms, 0)


def add_slow_periods(record: ClockRecord, copy: ClockRecord, now_ms: int) -> ClockRecord:
    """Return *record* with the slow periods that only a *copy* has, because *record* was lost or rolled back."""
    slow = record.slow
    if copy.slow is not None and not _has_period(record, copy.slow):
        copy = _accept(copy, now_ms, CLOCK_LIMIT_MS)  # the clock may have been corrected since
        slow = copy.slow or slow
    corrections = sorted({*record.corrections, *copy.corrections}, key=lambda correction: correction.corrected_ms)
    trusted_ms = record.trusted_ms if slow is record.slow else min(record.trusted_ms, now_ms)
    return replace(record, trusted_ms=trusted_ms, slow=slow, corrections=_limit_corrections(corrections))


def _has_period(record: ClockRecord, slow: SlowPeriod) -> bool:
    known: list[SlowPeriod | ClockCorrection | None] = [record.slow, *record.corrections]
    return any(period and period.start_ms <= slow.start_ms and slow.stop_ms <= period.stop_ms for period in known)


def _add_running_time(record: ClockRecord, elapsed_ms: int) -> ClockRecord:
    trusted_ms = record.trusted_ms + elapsed_ms
    slow = record.slow and replace(record.slow, stop_ms=max(record.slow.stop_ms, trusted_ms))
    waited_ms = record.waited_ms + elapsed_ms if record.jump_ms else 0
    return replace(record, trusted_ms=trusted_ms, waited_ms=waited_ms, slow=slow)


def _wait_left_ms(record: ClockRecord) -> int:
    return min(record.jump_ms, MAX_WAIT_MS) - record.waited_ms


def _follow_clock(record: ClockRecord, now_ms: int, limit_ms: int, forward_limit_ms: int) -> ClockRecord:
    """Return the state after reading *now_ms* from a clock that nothing confirms."""
    step_ms = now_ms - record.trusted_ms
    if step_ms <= forward_limit_ms:  # an earlier time cannot delete anything too soon
        return _accept(record, now_ms, limit_ms)
    record = replace(record, jump_ms=min(record.jump_ms or step_ms, step_ms))
    if _wait_left_ms(record) > 0:
        return record
    # The wait has not covered a later jump, which therefore gets its own.
    record = _accept(record, record.trusted_ms + record.jump_ms, limit_ms)
    return _follow_clock(record, now_ms, limit_ms, limit_ms)


def _follow_bucket(record: ClockRecord, now_ms: int, bucket_ms: int, limit_ms: int) -> ClockRecord:
    """Return the state after comparing *now_ms* with the bucket's time, which overrides what was accepted before."""
    skew_ms = now_ms - bucket_ms
    if skew_ms < -limit_ms:
        if record.slow is not None and record.slow.behind_ms + skew_ms > limit_ms:  # it is less slow than before
            record = _accept(record, now_ms, limit_ms)
        slow = _extend(record.slow, now_ms, -skew_ms)
        return replace(record, trusted_ms=now_ms, jump_ms=0, waited_ms=0, slow=slow)
    record = _accept(record, bucket_ms if skew_ms > limit_ms else now_ms, limit_ms)
    return replace(record, slow=None)


def _accept(record: ClockRecord, time_ms: int, limit_ms: int) -> ClockRecord:
    """Trust *time_ms*. A step back begins a slow period, and each step forward in it is a correction.

    The period ends when these steps have made up for it.
    """
    step_ms = time_ms - record.trusted_ms
    slow = record.slow
    corrections = record.corrections
    if step_ms < -limit_ms:
        slow = _extend(slow, time_ms, (0 if slow is None else slow.behind_ms) - step_ms)
        corrections += _repeat_later_corrections(corrections, time_ms)
    elif slow is not None and step_ms > limit_ms:
        is_complete = step_ms >= slow.behind_ms - limit_ms
        correction = ClockCorrection(
            start_ms=slow.start_ms - SAVE_INTERVAL_MS,  # the clock was not read at the very ends of the period
            stop_ms=slow.stop_ms + SAVE_INTERVAL_MS,
            step_ms=max(step_ms, slow.behind_ms) if is_complete else step_ms,
            corrected_ms=time_ms,
        )
        corrections += (correction,)
        slow = None if is_complete else _extend(slow, time_ms, slow.behind_ms - step_ms)
    return ClockRecord(trusted_ms=time_ms, slow=slow, corrections=_limit_corrections(corrections))


def _repeat_later_corrections(corrections: Sequence[ClockCorrection], time_ms: int) -> tuple[ClockCorrection, ...]:
    """Return what is left of a correction that a step back to *time_ms* has partly undone and moved into the future."""
    remainders = (
        replace(later, step_ms=later.step_ms - (later.corrected_ms - time_ms), corrected_ms=time_ms)
        for later in corrections
        if 0 < later.corrected_ms - time_ms < later.step_ms
    )
    return tuple(sorted(remainders, key=lambda remainder: remainder.step_ms)[-1:])


def _limit_corrections(corrections: Sequence[ClockCorrection]) -> tuple[ClockCorrection, ...]:
    """Drop the oldest. The steps of one period are added up instead, so that small ones cannot displace a large one."""
    while len(corrections) > _MAX_CORRECTIONS:
        oldest, following, *rest = corrections
        if following.start_ms <= oldest.start_ms and oldest.stop_ms <= following.stop_ms:
            following = replace(following, step_ms=oldest.step_ms + following.step_ms)
        corrections = (following, *rest)
    return tuple(corrections)


def _extend(slow: SlowPeriod | None, now_ms: int, behind_ms: int) -> SlowPeriod:
    if slow is None:
        return SlowPeriod(start_ms=now_ms, stop_ms=now_ms, behind_ms=behind_ms)
    return SlowPeriod(start_ms=min(slow.start_ms, now_ms), stop_ms=max(slow.stop_ms, now_ms), behind_ms=behind_ms)


# --- How far the wall clock may be relied on to delete data. `ClockGuard` decides it.
@dataclass(frozen=True, slots=True, kw_only=True)
class ClockCorrection:
    """A forward step of a clock that was slow. The timestamps in [start_ms, stop_ms) may be too early."""

    start_ms: int
    stop_ms: int
    step_ms: int
    """How far the clock was set forward."""
    corrected_ms: int
    """The time at which the correction was accepted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockVerdict:
    """The limits on deletion by time at one moment. The defaults describe a trusted clock."""

    now_ms: int = 0
    """The time that was judged. Use it with the verdict, because the clock may have jumped since."""
    skew_ms: int = 0
    """If the bucket contradicts the clock, how far the clock is ahead of the bucket's. Nothing then expires."""
    jump_ms: int = 0
    """A forward jump that is not accepted yet. Data expires as if it had not happened."""
    wait_ms: int = 0
    """The running time that is left until the jump is accepted."""
    corrections: tuple[ClockCorrection, ...] = ()

    @property
    def is_trusted(self) -> bool:
        return not self.skew_ms and not self.jump_ms

    def deadline_ms(self, stamp_ms: int, duration_ms: int) -> int | None:
        """Return the wall clock time at which *duration_ms* has elapsed since *stamp_ms*, or None if it is unknown."""
        if self.skew_ms:
            return None
        return self.correct_ms(stamp_ms) + duration_ms + self.jump_ms

    def correct_ms(self, stamp_ms: int) -> int:
        """Return the latest time at which this clock can have made *stamp_ms*, given that it may have been slow."""
        for correction in self.corrections:
            if correction.start_ms <= stamp_ms < correction.stop_ms:
                stamp_ms = max(stamp_ms, min(stamp_ms + correction.step_ms, correction.corrected_ms))
        return stamp_ms


TRUSTED_CLOCK: Final = ClockVerdict()


# --- What `ClockGuard` remembers across a restart, and its file in the state directory.
_MAX_BYTES = 65_536


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowPeriod:
    """A period in which the clock may be slow, because it was set back or is behind the bucket's."""

    start_ms: int
    stop_ms: int
    """The earliest and the latest time that the clock has shown in the period."""
    behind_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockRecord:
    trusted_ms: int
    """The last accepted time, plus the running time since then."""
    jump_ms: int = 0
    """How far the clock was ahead of `trusted_ms` when the current wait began; 0 without one."""
    waited_ms: int = 0
    slow: SlowPeriod | None = None
    corrections: tuple[ClockCorrection, ...] = ()


def save_clock_record(disk: Disk, path: Path, record: ClockRecord) -> None:
    """Raises DiskFull or OSError."""
    write_atomically(disk, path, json.dumps(asdict(record)).encode())


def load_clock_record(path: Path) -> ClockRecord | None:
    """Return None if the file is missing or unreadable, which must not prevent a startup."""
    try:
        document = json.loads(read_file(path, _MAX_BYTES))
        slow = document["slow"]
        return _build(
            ClockRecord,
            document,
            slow=None if slow is None else _build(SlowPeriod, slow),
            corrections=tuple(_build(ClockCorrection, item) for item in document["corrections"]),
        )
    except FileNotFoundError:
        return None
    except (OSError, TierdError, ValueError, TypeError, KeyError, OverflowError, RecursionError) as error:
        log.warning("cannot read %s, so a clock jump since the last run is not detected: %r", path, error)
        return None


def _build[T](shape: type[T], document: Any, **nested: object) -> T:
    """Create the dataclass *shape*, whose fields are integers unless they are given in *nested*."""
    names = [field.name for field in fields(shape) if field.name not in nested]  # type: ignore[arg-type]
    return shape(**{name: int(document[name]) for name in names}, **nested)

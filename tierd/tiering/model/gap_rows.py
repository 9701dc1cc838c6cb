"""The missing ranges of a partition, and their rows in `tierd gaps`. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tierd.base.errors import UsageError
from tierd.base.offset_ranges import uncovered
from tierd.remote.metadata.heads import Gap
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.status.gap_holders import GapHolder

HOLE = "no segment has these offsets"


@dataclass(frozen=True, slots=True)
class MissingRange:
    start: int
    stop: int
    why: str


@dataclass(frozen=True, slots=True)
class PinnedRange:
    """One row of `tierd gaps vouch`."""

    topic: str
    partition: int
    start: int
    stop: int
    pin_folder: str


@dataclass(frozen=True, slots=True, kw_only=True)
class GapRow:
    """One row of `tierd gaps list`."""

    topic: str
    partition: int
    start: int
    stop: int
    accepted: bool
    why: str
    """The detected fault, or the reason that was given for accepting the gap."""
    who: str = ""
    accepted_ms: int | None = None
    held_by: tuple[GapHolder, ...] = ()
    """In watch mode, the nodes whose pins have some of the offsets."""
    purged_by: str | None = None
    """The group that had consumed and purged the records, which are then no loss."""


def find_holes(ranges: Iterable[tuple[int, int]], start: int, stop: int) -> list[MissingRange]:
    return [MissingRange(*span, HOLE) for span in uncovered(ranges, start, stop)]


def subtract_accepted(missing: Iterable[MissingRange], accepted: Sequence[Gap]) -> list[MissingRange]:
    losses = LossMap(tuple(accepted))
    found = (
        MissingRange(*span, lost.why) for lost in missing for span in losses.list_unaccepted([(lost.start, lost.stop)])
    )
    return sorted(found, key=lambda lost: lost.start)


def select_ranges(
    missing: Sequence[MissingRange], start: int | None, stop: int | None, name: str
) -> list[MissingRange]:
    """Return the missing ranges in [start, stop), or all by default. Raise UsageError unless they match it exactly."""
    found = [lost for lost in missing if (start is None or lost.stop > start) and (stop is None or lost.start < stop)]
    if not found:
        raise UsageError(f"{name}: no offsets in this range are known to be lost; see `tierd gaps list`")
    first, last = found[0].start if start is None else start, found[-1].stop if stop is None else stop
    intact = [] if start is None else find_holes([(lost.start, lost.stop) for lost in found], first, last)
    if intact:
        span = f"{intact[0].start} to {intact[0].stop - 1}"
        raise UsageError(f"{name}: offsets {span} are not lost; see `tierd gaps list`")
    cut = next((lost for lost in found if lost.start < first or lost.stop > last), None)
    if cut is not None:
        raise UsageError(f"{name}: offsets {cut.start} to {cut.stop - 1} form one gap; accept the whole range")
    return found


def accepted_row(topic: str, partition: int, gap: Gap) -> GapRow:
    return GapRow(
        topic=topic,
        partition=partition,
        start=gap.start,
        stop=gap.stop,
        accepted=True,
        why=gap.reason,
        who=gap.who,
        accepted_ms=gap.accepted_ms,
        purged_by=gap.purged_by,
    )


def unaccepted_row(topic: str, partition: int, lost: MissingRange) -> GapRow:
    return GapRow(topic=topic, partition=partition, start=lost.start, stop=lost.stop, accepted=False, why=lost.why)

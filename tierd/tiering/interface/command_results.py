"""The outcome, progress and result types of admin commands such as `copy`, `evict`, `sweep` and `keys rotate`."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import uncovered
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import Gap, LossMap
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.format.views import Claim, ClaimState, GapHolder, Waiting, WaitReason

SKEW_WAIT_MS = 2 * MAX_CLOCK_SKEW_MS
"""How long `copy --wait --roll` pauses before it archives a Kafka cluster. That does not count toward its timeout."""


class CommandOutcome(StrEnum):
    DONE = "done"
    PINNED = "pinned"
    """Some segments cannot be uploaded for now, for example because of an open transaction or a pause."""
    UNAVAILABLE = "unavailable"
    """The bucket is unreachable, or the claim is still pending."""
    LOST = "lost"
    """Fenced: another instance has claimed the bucket."""
    TIMEOUT = "timeout"
    FAILED = "failed"
    """For example, a local segment is corrupt or unreadable, or the local clock is wrong."""


@dataclass(frozen=True, slots=True)
class CommandProgress:
    segments_done: int
    segments: int
    bytes_done: int
    bytes: int


@dataclass(frozen=True, slots=True)
class UnfinishedPartition:
    """A partition for which the command left work undone, and the reason."""

    part: PartitionId
    topic: str
    copied_to: int | None
    waiting: Waiting


@dataclass(frozen=True, slots=True)
class PlannedRow:
    """The segments of a partition, covering offsets [start, stop), that a dry run would act on."""

    part: PartitionId
    topic: str
    start: int
    stop: int
    segments: int
    bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyUsage:
    """An encryption key and the amount of data that is encrypted with it."""

    key_id: str
    file: str | None
    """None if the key is not in the key ring."""
    active: bool
    """New segments are encrypted with this key."""
    segments: int
    bytes: int
    """The total size of the segments' `.log` objects."""
    complete: bool = True
    """False if the catalog may lack segments of the bucket: `segments` is then only a lower bound."""
    wal_objects: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandResult:
    outcome: CommandOutcome
    detail: str = ""
    segments: int = 0
    """The segments processed while the command ran, including those processed in the background."""
    bytes: int = 0
    left: tuple[UnfinishedPartition, ...] = ()
    planned: tuple[PlannedRow, ...] = ()
    """Set by a dry run, in which `segments` and `bytes` are the totals of these rows."""
    failures: tuple[Failure, ...] = ()
    """Set by `copy --wait`: all archiving failures at its end, including those that do not affect the outcome."""

    @property
    def awaits_bucket(self) -> bool:
        """Whether an outage of the bucket, if there is one, is the cause of `detail`."""
        unarchived = _first_unarchived(self.failures) if self.outcome is CommandOutcome.PINNED else None
        return self.outcome is CommandOutcome.UNAVAILABLE or (unarchived is not None and unarchived.awaits_bucket)


ProgressCallback = Callable[[CommandProgress], None]


def outcome_of(error: BaseException | None) -> CommandOutcome:
    return CommandOutcome.UNAVAILABLE if isinstance(error, RemoteUnavailable) else CommandOutcome.FAILED


def final_outcome(left: Sequence[UnfinishedPartition]) -> tuple[CommandOutcome, str]:
    """Return the outcome of a finished command, given the partitions with work *left*.

    It is not DONE if offsets are lost. A lost remote segment also prevents the eviction of local ones.
    """
    lost = next((row.waiting.detail for row in left if row.waiting.reason is WaitReason.LOST), None)
    return (CommandOutcome.DONE, "") if lost is None else (CommandOutcome.PINNED, lost)


def with_failures(result: CommandResult, failures: Sequence[Failure]) -> CommandResult:
    """Add *failures* to the result of `copy --wait`, which is not DONE while any partition is unarchived."""
    result = replace(result, failures=(*result.failures, *failures))
    unarchived = _first_unarchived(failures)
    if unarchived is None or result.outcome is not CommandOutcome.DONE:
        return result
    return replace(result, outcome=CommandOutcome.PINNED, detail=str(unarchived))


def _first_unarchived(failures: Sequence[Failure]) -> Failure | None:
    return next((failure for failure in failures if failure.operation is Operation.ARCHIVE), None)


def result_if_unclaimed(claim: Claim) -> CommandResult | None:
    """Return the result for a command that cannot run because the claim is not held, or None if it is held."""
    if claim.state is ClaimState.HELD:
        return None
    outcome = CommandOutcome.LOST if claim.state is ClaimState.LOST else CommandOutcome.UNAVAILABLE
    return CommandResult(outcome=outcome, detail=claim.detail)


# --- The missing ranges of a partition, and their rows in `tierd gaps`. No I/O.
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

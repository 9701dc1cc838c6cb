"""The outcome, progress and result types of admin commands such as `copy`, `evict`, `sweep` and `keys rotate`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.status.views import Claim, ClaimState, Waiting, WaitReason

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

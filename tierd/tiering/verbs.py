"""The outcome, progress and result types of admin commands such as `copy`, `evict`, `sweep` and `keys rotate`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.failures import Failure, Operation
from tierd.remote.view import Claim, ClaimState, Waiting


class Outcome(StrEnum):
    DONE = "done"
    PINNED = "pinned"
    """Something may not be copied now and will not be soon: an open transaction, copying switched off."""
    UNAVAILABLE = "unavailable"
    """The bucket does not answer, or this run's claim on it is still pending."""
    LOST = "lost"
    """Another run has the bucket."""
    TIMEOUT = "timeout"
    FAILED = "failed"
    """A local segment is broken or unreadable, or the clock is not to be trusted."""


@dataclass(frozen=True, slots=True)
class VerbProgress:
    segments_done: int
    segments: int
    bytes_done: int
    bytes: int


@dataclass(frozen=True, slots=True)
class VerbRow:
    """A partition that the verb left with work undone, and why."""

    part: PartitionId
    topic: str
    copied_to: int | None
    waiting: Waiting


@dataclass(frozen=True, slots=True)
class PlannedRow:
    """What the verb would do with a partition: segments over offsets [start, stop)."""

    part: PartitionId
    topic: str
    start: int
    stop: int
    segments: int
    bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyUse:
    """One key, and what is encrypted under it."""

    key_id: str
    file: str | None
    """None: the ring lacks it."""
    active: bool
    """New segments are encrypted under it."""
    segments: int
    bytes: int
    """Of their `.log` objects."""
    complete: bool = True
    """False if the catalog may lack segments of the bucket: `segments` is then only a lower bound."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VerbResult:
    outcome: Outcome
    detail: str = ""
    segments: int = 0
    """Done by this verb, or beside it while it ran."""
    bytes: int = 0
    left: tuple[VerbRow, ...] = ()
    planned: tuple[PlannedRow, ...] = ()
    """Of a dry run; `segments` and `bytes` are its sums then."""
    failures: tuple[Failure, ...] = ()
    """Of `copy --wait`: all archiving failures when it ended, including those that do not affect the outcome."""


Report = Callable[[VerbProgress], None]


def outcome_of(error: BaseException | None) -> Outcome:
    return Outcome.UNAVAILABLE if isinstance(error, RemoteUnavailable) else Outcome.FAILED


def with_failures(result: VerbResult, failures: Sequence[Failure]) -> VerbResult:
    """Add *failures* to the result of `copy --wait`, which is not DONE while any partition is unarchived."""
    result = replace(result, failures=(*result.failures, *failures))
    unarchived = next((failure for failure in failures if failure.operation is Operation.ARCHIVE), None)
    if unarchived is None or result.outcome is not Outcome.DONE:
        return result
    return replace(result, outcome=Outcome.PINNED, detail=str(unarchived))


def unclaimed(claim: Claim) -> VerbResult | None:
    """Why a verb must not write to the bucket; None while the claim is held."""
    if claim.state is ClaimState.HELD:
        return None
    outcome = Outcome.LOST if claim.state is ClaimState.LOST else Outcome.UNAVAILABLE
    return VerbResult(outcome=outcome, detail=claim.detail)

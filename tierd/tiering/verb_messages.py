"""What verbs want of the tierer, and its answers; parts of `messages`. `verb_answers` gives them."""

from dataclasses import dataclass

from tierd.base.ids import PartitionId
from tierd.remote.failures import Failure
from tierd.remote.keys import Series
from tierd.remote.nodes import NodeReport
from tierd.tiering.gaps import GapRow
from tierd.tiering.outlook import Outlook
from tierd.tiering.pausing import Pause, Paused
from tierd.tiering.refusals import RefusedDelete
from tierd.tiering.sweep import SweepResult
from tierd.tiering.usage import StoredRow, UsageRow
from tierd.tiering.why import Why


# --- what does something ---------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class SweepBucket:
    """The verb `sweep`; answered by Swept. *dry*: only what would go. *purge*: old versions, too."""

    call: int
    dry: bool
    purge: bool = False


@dataclass(frozen=True, slots=True)
class Swept:
    call: int
    result: SweepResult


@dataclass(frozen=True, slots=True)
class CheckTopicName:
    """Whether the object store accepts the keys of a topic with this name; answered by TopicNameChecked."""

    call: int
    topic: str


@dataclass(frozen=True, slots=True)
class TopicNameChecked:
    call: int
    problem: str | None


@dataclass(frozen=True, slots=True)
class LookInto:
    """Somebody found offsets [start, stop) damaged: read these segments, copy again what is. Answered by Looking."""

    call: int
    part: PartitionId
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Looking:
    """How many segments will be read."""

    call: int
    segments: int


@dataclass(frozen=True, slots=True)
class GetGaps:
    """Answered by GapsFound."""

    call: int


@dataclass(frozen=True, slots=True)
class AcceptGap:
    """Accept what is lost in [start, stop), all that the partition has lost without both. Answered by GapsFound."""

    call: int
    topic: str
    partition: int
    start: int | None
    stop: int | None
    who: str
    why: str
    dry: bool


@dataclass(frozen=True, slots=True)
class GapsFound:
    call: int
    gaps: tuple[GapRow, ...]


@dataclass(frozen=True, slots=True)
class KeepFile:
    """Write the next file of a series. Answered by FileKept without one."""

    call: int
    series: Series
    raw: bytes


@dataclass(frozen=True, slots=True)
class GetFile:
    """Answered by FileKept with the newest file, if there is any."""

    call: int
    series: Series


@dataclass(frozen=True, slots=True)
class FileKept:
    call: int
    raw: bytes | None


@dataclass(frozen=True, slots=True)
class SetPause:
    """`tierd pause`, or `resume` without one. Answered by PauseSet."""

    call: int
    pause: Pause | None
    dry: bool


@dataclass(frozen=True, slots=True)
class PauseSet:
    call: int
    paused: Paused


# --- what only asks --------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class GetOutlook:
    """`tierd retention --dry-run`: what goes up to *within_ms* from now, of one topic or of all. Answered by
    OutlookFound."""

    call: int
    within_ms: int
    topic: str | None


@dataclass(frozen=True, slots=True)
class OutlookFound:
    """Only partitions of which something goes or is held back."""

    call: int
    trouble: str | None
    """Why nothing goes now, in words."""
    outlooks: tuple[Outlook, ...]


@dataclass(frozen=True, slots=True)
class GetWhy:
    """`tierd why`; answered by WhyFound."""

    call: int
    part: PartitionId


@dataclass(frozen=True, slots=True)
class WhyFound:
    """Three answers; None where there is no segment to ask about."""

    call: int
    copy: Why | None
    """Why the next segment is not copied."""
    local: Why | None
    """Why the oldest on the disk is there."""
    remote: Why | None
    """Why the oldest in the bucket is there."""


@dataclass(frozen=True, slots=True)
class GetConditions:
    """`tierd status`: what is to be said of the bucket as a whole. Answered by ConditionsFound."""

    call: int


@dataclass(frozen=True, slots=True)
class ConditionsFound:
    call: int
    notes: tuple[str, ...]
    """What is set on the bucket, or missing there, in sentences."""
    refused: tuple[RefusedDelete, ...]


@dataclass(frozen=True, slots=True)
class GetFailures:
    """Requests all current archiving failures. The reply is FailuresFound."""

    call: int


@dataclass(frozen=True, slots=True)
class FailuresFound:
    call: int
    failures: tuple[Failure, ...]


@dataclass(frozen=True, slots=True)
class GetUsage:
    """`tierd cost`: what the bucket was used for in *month* (`2026-12`; None: this one); with *since_start* by this
    tierer. Answered by UsageFound."""

    call: int
    month: str | None
    since_start: bool


@dataclass(frozen=True, slots=True)
class UsageFound:
    call: int
    rows: tuple[UsageRow, ...]


@dataclass(frozen=True, slots=True)
class GetStored:
    """`tierd cost`: what each topic has in the bucket now. Answered by StoredFound."""

    call: int


@dataclass(frozen=True, slots=True)
class StoredFound:
    call: int
    rows: tuple[StoredRow, ...]


@dataclass(frozen=True, slots=True)
class GetFleet:
    """`tierd status`: what tierds beside a Kafka cluster say of themselves. Answered by FleetFound."""

    call: int


@dataclass(frozen=True, slots=True)
class FleetFound:
    call: int
    nodes: tuple[NodeReport, ...]
    owners: dict[str, int]
    """By the heads: for the name of each partition the broker beside which it was archived last."""


VerbMessage = (
    SetPause
    | PauseSet
    | SweepBucket
    | Swept
    | CheckTopicName
    | TopicNameChecked
    | LookInto
    | Looking
    | GetGaps
    | AcceptGap
    | GapsFound
    | KeepFile
    | GetFile
    | FileKept
    | GetOutlook
    | OutlookFound
    | GetWhy
    | WhyFound
    | GetConditions
    | ConditionsFound
    | GetFailures
    | FailuresFound
    | GetUsage
    | UsageFound
    | GetStored
    | StoredFound
    | GetFleet
    | FleetFound
)

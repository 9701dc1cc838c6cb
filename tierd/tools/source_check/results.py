"""The result of comparing an archive with its source. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from tierd.archive.verify.findings import Verdict, worst_verdict
from tierd.archive.verify.request_budget import Cost
from tierd.archive.wal.view.report import WalReport
from tierd.base.ids import Uuid
from tierd.remote.status.unverified import UnverifiedRange


class State(StrEnum):
    """How something of the source compares with the archive. The members are in ascending order of severity."""

    EQUAL = "equal"
    NOT_SELECTED = "not selected"
    REMOVED = "removed on purpose"
    BEHIND = "behind"
    UNKNOWN = "unknown"
    """It could not be compared, or the bucket does not show why it is absent."""
    DIFFERENT = "different"
    MISSING = "missing"


_ORDER = tuple(State)


def worst_state(states: Iterable[State]) -> State:
    return max(states, key=_ORDER.index, default=State.EQUAL)


@dataclass(frozen=True, slots=True)
class SourceFinding:
    """Why a part of a topic, partition or group is not equal. The field names are JSON keys."""

    state: State
    verdict: Verdict
    detail: str = ""
    start: int | None = None
    stop: int | None = None
    """The offsets [start, stop), if the finding concerns those of one partition."""
    behind_by: int = 0
    """A number of offsets."""
    since_ms: int | None = None
    """When the archive was last known to have all that the source had."""
    is_at_risk: bool = False
    """Whether the source has already deleted some of the offsets that are behind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result:
    findings: Sequence[SourceFinding] = ()

    @property
    def all_findings(self) -> Sequence[SourceFinding]:
        return self.findings

    @property
    def state(self) -> State:
        return worst_state(finding.state for finding in self.all_findings)

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(finding.verdict for finding in self.all_findings)

    @property
    def behind_by(self) -> int:
        return sum(finding.behind_by for finding in self.all_findings)

    @property
    def since_ms(self) -> int | None:
        return min((item.since_ms for item in self.all_findings if item.since_ms is not None), default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionResult(_Result):
    partition: int
    source: tuple[int, int] | None
    """From the log start offset to the high watermark. None if the source did not respond."""
    archive: tuple[int, int] | None
    """None if the archive does not have the topic."""
    compared_records: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicResult(_Result):
    """The result of checking one topic. Its own `findings` are those that concern no single partition."""

    topic: str
    topic_id: Uuid | None
    archived_as: str | None
    """The name by which to read the topic in the archive."""
    partitions: Sequence[PartitionResult]

    @property
    def all_findings(self) -> Sequence[SourceFinding]:
        return [*self.findings, *(finding for partition in self.partitions for finding in partition.findings)]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupResult(_Result):
    group: str
    offsets: int
    """The number of its committed offsets in the compared topics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessResult(_Result):
    kind: str
    """`acls`, `quotas` or `users`."""
    rows: int
    """Their number in the source. A user counts once for each SCRAM mechanism."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceReport:
    archive_id: Uuid | None
    cluster_id: str | None
    started_ms: int
    topics: Sequence[TopicResult]
    groups: Sequence[GroupResult]
    access: Sequence[AccessResult] = ()
    problems: Sequence[str]
    """The failures that concern no single topic or group."""
    notes: Sequence[str]
    """What limits the comparison."""
    unverified: Sequence[UnverifiedRange]
    is_complete: bool
    """False if the budget ran out."""
    cost: Cost
    wal: WalReport | None = None

    @property
    def verdict(self) -> Verdict:
        verdicts = [result.verdict for result in (*self.topics, *self.groups, *self.access)]
        verdicts += [Verdict.FAILURE] if self.problems else []
        verdicts += [Verdict.WARNING] if self.unverified else []
        return worst_verdict(verdicts)

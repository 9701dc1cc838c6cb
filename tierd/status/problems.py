"""The problems that `tierd status`, /health and the metrics report."""

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Protocol

from tierd.base.clock import format_utc
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span
from tierd.base.text import counted, format_topic_command
from tierd.config.model import RemoteSettings
from tierd.config.problems import Refusal
from tierd.remote.format.failures import Failure, Operation, describe_place

if TYPE_CHECKING:
    from tierd.status.document import ProblemRow


class ProblemKind(StrEnum):
    """The kinds of problem. Each needs a different remedy. The values appear in JSON and in metric labels."""

    OFFLINE = "offline"
    FAILED = "failed"
    WAITING = "waiting"
    UNREADABLE = "unreadable"
    FROZEN = "frozen"
    LOST = "lost"
    UNDECIDED = "undecided"
    LOST_IN_BUCKET = "lost in bucket"
    ROTTEN_HEAD = "rotten head"
    REFUSED = "refused"
    UNCLEANABLE = "uncleanable"
    UNIDENTIFIED = "unidentified"
    DISPLACED = "displaced"
    WAL = "wal"
    LOGIN = "login"
    SETTING = "setting"
    RECOVERY_POINT = "recovery point"
    UNARCHIVED = "unarchived"
    """This kind and the next come from archiving failures, which the daemon adds."""
    FAILING = "failing"
    NOT_FETCHED = "not fetched"
    """This kind and the following ones concern the source of a mirror."""
    STOPPED = "stopped"
    EXPIRING = "expiring"


@dataclass(frozen=True, slots=True)
class Problem:
    """One problem. Without a partition it concerns the whole topic, and without a topic the whole bucket."""

    kind: ProblemKind
    detail: str
    topic: str | None = field(default=None, kw_only=True)
    partition: int | None = field(default=None, kw_only=True)
    offsets: Span | None = field(default=None, kw_only=True)
    path: str | None = field(default=None, kw_only=True)
    """The directory or object key, if that identifies the problem better than the partition does."""
    operation: Operation | None = field(default=None, kw_only=True)
    """The bucket operation that is failing."""
    command: str | None = field(default=None, kw_only=True)
    """A complete shell command that gets the records back."""
    awaits_bucket: bool = field(default=False, kw_only=True)
    """See `Failure.awaits_bucket`."""

    @classmethod
    def of_partition(
        cls, kind: ProblemKind, name: TopicPartition, detail: str, offsets: Span | None = None, path: str | None = None
    ) -> Problem:
        return cls(kind, detail, topic=name.topic, partition=name.partition, offsets=offsets, path=path)

    @classmethod
    def of_failure(cls, failure: Failure) -> Problem:
        return cls(
            ProblemKind.UNARCHIVED if failure.operation is Operation.ARCHIVE else ProblemKind.FAILING,
            failure.detail,
            topic=failure.topic,
            partition=failure.partition,
            offsets=failure.offsets,
            operation=failure.operation,
            awaits_bucket=failure.awaits_bucket,
        )

    @classmethod
    def of_refusal(cls, refusal: Refusal) -> Problem:
        return cls(ProblemKind.SETTING, refusal.detail, path="settings")

    @classmethod
    def of_notice(cls, notice: OpenNotice, remote: RemoteSettings) -> Problem:
        return cls(
            ProblemKind.DISPLACED,
            str(notice),
            topic=notice.topic,
            partition=notice.partition,
            offsets=(notice.start, notice.stop),
            command=notice.format_restore_command(remote),
        )

    @property
    def where(self) -> str:
        return self.path or describe_place(self.topic, self.partition)

    def row(self, outage: Outage | None = None) -> ProblemRow:
        """Return the entry for `tierd status --json`."""
        return {
            "kind": str(self.kind),
            "where": self.where,
            "detail": describe_detail(self, outage),
            "topic": self.topic,
            "partition": self.partition,
            "offsets": None if self.offsets is None else list(self.offsets),
            "operation": None if self.operation is None else str(self.operation),
            "command": self.command,
        }

    def __str__(self) -> str:
        return f"{self.where}: {self.detail}"


# --- An outage of the bucket, which is reported once instead of through each operation and partition that it affects.
@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    endpoint: str
    since_ms: int
    cause: str
    is_reachable: bool = False
    """Whether the server responds, although only with errors."""
    waiting_partitions: int = 0

    def __str__(self) -> str:
        failed = f"cannot {'use' if self.is_reachable else 'reach'} {self.endpoint} since {format_utc(self.since_ms)}"
        count = self.waiting_partitions
        waiting = f"; {counted(count, 'partition waits', 'partitions wait')}" if count else ""
        return f"{failed}: {self.cause}{waiting}; retrying"


class Condition(Protocol):
    """A failure, problem or wait that an outage may cause. The place that catches the error sets `awaits_bucket`."""

    @property
    def detail(self) -> str: ...

    @property
    def awaits_bucket(self) -> bool: ...


def describe_detail(condition: Condition, outage: Outage | None) -> str:
    """Return the `detail` for JSON output. It is the outage for each of its effects, which the text output omits."""
    return str(outage) if outage is not None and condition.awaits_bucket else condition.detail


def build_failure_row(failure: Failure, outage: Outage | None) -> dict[str, object]:
    return failure.row() | {"detail": describe_detail(failure, outage)}


# --- Groups problems and blocked uploads by their cause.
_ATTEMPTS = re.compile(r" \(\d+ attempts\)")
_VARIABLE = re.compile(r"[\d/]")


@dataclass(frozen=True, slots=True)
class StatusFinding:
    """A problem or a blocked upload."""

    where: str | None
    """A partition, topic or path. None if the finding concerns the whole daemon."""
    detail: str
    topic: str | None = None
    is_partition: bool = False

    def __str__(self) -> str:
        return self.detail if self.where is None else f"{self.where}: {self.detail}"


@dataclass(slots=True)
class Cause:
    """Findings whose messages differ only in numbers, paths and object keys."""

    findings: list[StatusFinding] = field(default_factory=list)
    partitions: set[str | None] = field(default_factory=set)

    def add(self, finding: StatusFinding) -> None:
        self.findings.append(finding)
        if finding.is_partition:
            self.partitions.add(finding.where)

    @property
    def count(self) -> str | None:
        """How many partitions or findings have this cause, or None if there is only one finding."""
        if len(self.findings) == 1:
            return None
        return f"{len(self.partitions)} partitions" if len(self.partitions) > 1 else f"{len(self.findings)} times"

    def __str__(self) -> str:
        return str(self.findings[0]) if self.count is None else f"{self.count}, such as {self.findings[0]}"


def group_findings(findings: Iterable[StatusFinding]) -> list[Cause]:
    causes: dict[object, Cause] = {}
    for finding in findings:
        add_finding(causes, "", finding)
    return list(causes.values())


def add_finding(causes: dict[object, Cause], kind: str, finding: StatusFinding) -> None:
    words = _ATTEMPTS.sub("", finding.detail).split()
    key = (kind, *(word for word in words if not _VARIABLE.search(word)))
    if key not in causes:
        causes[key] = Cause()
    causes[key].add(finding)


# --- A notice as `tierd status` reports it, with the command that gets its records back. No I/O.
@dataclass(frozen=True, slots=True, kw_only=True)
class OpenNotice:
    """Archived records at the offsets [start, stop) that a truncation in Kafka displaced, and that are unacknowledged.

    It is stored in the catalog, so the field names are a format.
    """

    topic: str
    topic_id: str
    partition: int
    notice_id: str
    start: int
    stop: int
    kept_as: str
    """The name under which commands read the records."""
    kept_to: int
    """Less than `stop` until the copy is complete."""
    url: str
    is_reuse: bool = False
    """Whether these are instead new records to which Kafka gave erased offsets after a truncation."""

    def format_restore_command(self, remote: RemoteSettings) -> str:
        """Return a command that needs no configuration file, only the credentials of the bucket."""
        settings = {
            "remote.s3.endpoint": remote.s3.endpoint,
            "remote.s3.region": remote.s3.region,
            "remote.s3.ca.bundle": remote.s3.ca_bundle,
            "remote.azure.account.url": remote.azure.account_url,
            "remote.encryption.key.files": ",".join(map(str, remote.encryption.key_files)),
        }
        options = [word for name, value in settings.items() if value for word in ("--set", f"{name}={value}")]
        target = [f"--topic={self.kept_as}", "--to", f"./{self.kept_as}"]
        return shlex.join(["tierd", "restore", "--remote", self.url, *options, *target])

    def __str__(self) -> str:
        state = "they are kept" if self.kept_to >= self.stop else f"those below {self.kept_to} are kept so far"
        event = "written new records at the erased" if self.is_reuse else "truncated the archived"
        acknowledge = format_topic_command("gaps acknowledge", self.topic, {"--why": "TEXT"})
        return (
            f"Kafka has {event} offsets {self.start} to {self.stop - 1}; {state} as topic "
            f"{self.kept_as}; restore or replay it, then run {acknowledge}"
        )

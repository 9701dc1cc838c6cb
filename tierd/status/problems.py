"""The problems that `tierd status`, /health and the metrics report."""

from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span
from tierd.config.model import RemoteSettings
from tierd.config.problems import Refusal
from tierd.remote.status.failures import Failure, Operation, describe_place
from tierd.remote.status.notices import OpenNotice
from tierd.status.document import ProblemRow
from tierd.status.outage import Outage, describe_detail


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

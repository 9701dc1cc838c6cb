"""The result of an import or of its dry run."""

from dataclasses import dataclass, field

from tierd.base.ids import TopicPartition
from tierd.tiering.model.command_results import CommandOutcome
from tierd.tools.importing.partition_plan import PartitionImportPlan
from tierd.tools.importing.source_logs import Notice, SourceLog
from tierd.tools.importing.staging import Upload


@dataclass(slots=True)
class ImportReport:
    outcome: CommandOutcome = CommandOutcome.DONE
    """The result of the transfer. It can be DONE although there are `errors` in the source."""
    detail: str = ""
    segments: int = 0
    size_bytes: int = 0
    replaced: int = 0
    """How many of the segments replace an archived one."""
    active_segments: int = 0
    active_bytes: int = 0
    groups: int = 0
    """The consumer groups whose offsets in the bucket are now those of the source."""
    group_offsets: int = 0
    errors: list[Notice] = field(default_factory=list)
    """Records that are not archived and need the user's attention."""
    deferred: list[Notice] = field(default_factory=list)
    """Records that a later import may find ready."""
    warnings: list[Notice] = field(default_factory=list)
    undeleted: str | None = None
    """Why superseded objects remain in the bucket. This is not a failure."""
    planned: dict[TopicPartition, list[Upload]] = field(default_factory=dict)
    """Only in a dry run."""

    def add_plan(self, name: TopicPartition, log: SourceLog, plan: PartitionImportPlan) -> None:
        self.errors += (Notice(name, reason) for reason in plan.errors)
        self.deferred += (Notice(name, reason) for reason in plan.deferred)
        self.warnings += (Notice(name, reason) for reason in plan.warnings)
        self.active_segments += bool(log.active_bytes)
        self.active_bytes += log.active_bytes
        if plan.blocked_by_transaction and self.outcome is CommandOutcome.DONE:
            self.outcome, self.detail = CommandOutcome.PINNED, f"{name}: {plan.deferred[-1]}"

    def fail(self, outcome: CommandOutcome, detail: str) -> None:
        """Record a failed transfer; the first one is kept."""
        if self.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            self.outcome, self.detail = outcome, detail

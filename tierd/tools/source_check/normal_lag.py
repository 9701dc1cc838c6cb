"""Decides whether what is behind is within the intervals of the archive's settings, and so no warning. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from tierd.archive.verify.findings import Verdict
from tierd.remote.metadata.commit_coverage import find_covered_ms
from tierd.remote.metadata.expected_lag import find_max_group_lag_ms, find_max_record_lag_ms
from tierd.remote.metadata.node_reports import NodeReport, is_stale
from tierd.tools.source_check.results import GroupResult, SourceFinding, State, TopicResult


@dataclass(frozen=True, slots=True)
class NormalLag:
    """The lag that the archive's settings allow, and that is therefore no warning.

    Without a current node report, no lag is normal, because nothing shows that the archive will catch up.
    """

    now_ms: int
    max_record_lag_ms: int | None
    max_group_lag_ms: int | None
    commits_covered_ms: int | None
    """Snapshots are written only after a change, so an old one may still have been current at this time."""

    @classmethod
    def of_reports(cls, reports: Sequence[NodeReport], now_ms: int) -> NormalLag:
        intervals = [report.intervals for report in reports if not is_stale(report, now_ms)]
        covered_ms = find_covered_ms(report.commit_history for report in reports)
        return cls(now_ms, find_max_record_lag_ms(intervals), find_max_group_lag_ms(intervals), covered_ms)

    def judge_topic(self, topic: TopicResult) -> TopicResult:
        def judge(finding: SourceFinding) -> SourceFinding:
            return self._judge(finding, finding.since_ms, self.max_record_lag_ms)

        partitions = [replace(item, findings=list(map(judge, item.findings))) for item in topic.partitions]
        return replace(topic, partitions=partitions)

    def judge_group(self, group: GroupResult) -> GroupResult:
        def judge(finding: SourceFinding) -> SourceFinding:
            complete_ms = max(filter(None, [finding.since_ms, self.commits_covered_ms]), default=None)
            return self._judge(finding, complete_ms, self.max_group_lag_ms)

        return replace(group, findings=list(map(judge, group.findings)))

    def _judge(self, finding: SourceFinding, complete_ms: int | None, limit_ms: int | None) -> SourceFinding:
        if finding.state is not State.BEHIND or finding.is_at_risk or complete_ms is None or limit_ms is None:
            return finding
        return replace(finding, verdict=Verdict.OK) if self.now_ms - complete_ms <= limit_ms else finding

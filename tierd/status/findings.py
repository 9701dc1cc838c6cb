"""Groups problems and blocked uploads by their cause."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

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

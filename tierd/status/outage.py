"""An outage of the bucket, which is reported once instead of through each operation and partition that it affects."""

from dataclasses import dataclass
from typing import Protocol

from tierd.base.clock import format_utc
from tierd.base.text import counted
from tierd.remote.status.failures import Failure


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

"""Decides whether the recovery point of a Kafka cluster's archive is a problem. No I/O."""

from tierd.status.problems import Problem, ProblemKind
from tierd.status.recovery_point import RecoveryState, RecoveryStatus, describe_hold
from tierd.status.text import age

_PLACE = "recovery point"


def find_recovery_problem(status: RecoveryStatus, now_ms: int) -> Problem | None:
    if (detail := _describe_fault(status, now_ms)) is None:
        return None
    return Problem(
        ProblemKind.RECOVERY_POINT,
        detail,
        topic=status.topic,
        partition=status.partition,
        path=_PLACE,
    )


def _describe_fault(status: RecoveryStatus, now_ms: int) -> str | None:
    hold = describe_hold(status.row(now_ms))
    cause = "" if hold is None else f"; {hold}"
    match status.state:
        case RecoveryState.UNKNOWN:
            return f"cannot be determined: {status.error}"
        case RecoveryState.REFUSED if not status.awaits_first_point(now_ms):
            return f"a consistent recovery of all topics is refused{cause}"
        case RecoveryState.AVAILABLE if status.time_ms is not None and status.max_age_ms is not None:
            if (age_ms := now_ms - status.time_ms) > status.max_age_ms:
                return f"{age(age_ms)} old, although the settings explain at most {age(status.max_age_ms)}{cause}"
    return None

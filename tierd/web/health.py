"""The health of the daemon, as /health and `tierd status` report it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class HealthState(StrEnum):
    OK = "ok"
    DEGRADED = "degraded"
    """Clients are served, but something needs attention, such as an unreachable bucket or a restarting tierer."""
    FAILING = "failing"
    """Writes are rejected (fenced, or a full disk in own mode) or tierd is shutting down. The HTTP status is 503."""


@dataclass(frozen=True, slots=True)
class Health:
    state: HealthState
    reasons: tuple[str, ...] = ()
    """Why the state is not ok, one sentence per cause."""
    details: Mapping[str, object] = field(default_factory=dict)
    """Further fields of the JSON response: version, epoch and claim."""

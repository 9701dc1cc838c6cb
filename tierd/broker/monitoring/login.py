"""What the health needs of the daemon's monitor of its Kafka credentials."""

from typing import Protocol

from tierd.status.problems import Problem


class LoginState(Protocol):
    @property
    def problem(self) -> Problem | None:
        """Why new connections to the archived cluster fail, or would after a restart."""

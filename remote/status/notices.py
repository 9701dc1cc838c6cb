"""A notice as `tierd status` reports it, with the command that gets its records back. No I/O."""

import shlex
from dataclasses import dataclass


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

    @property
    def restore_command(self) -> str:
        return shlex.join(
            ["tierd", "restore", "--remote", self.url, f"--topic={self.kept_as}", "--to", f"./{self.kept_as}"]
        )

    def __str__(self) -> str:
        state = "they are kept" if self.kept_to >= self.stop else f"those below {self.kept_to} are kept so far"
        return (
            f"Kafka has truncated the archived offsets {self.start} to {self.stop - 1}; {state} as topic "
            f"{self.kept_as}; restore or replay it, then run `tierd gaps acknowledge {self.topic} --why TEXT`"
        )

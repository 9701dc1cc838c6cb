"""A notice as `tierd status` reports it, with the command that gets its records back. No I/O."""

import shlex
from dataclasses import dataclass

from tierd.base.shell_command import format_topic_command
from tierd.config.model import RemoteSettings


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

"""Runs `tierd serve --mode watch` for one broker of a real Kafka."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from kit.servers.daemon import Daemon
from kit.servers.kafka import Kafka

START_S = 180
"""Generous, because several brokers and tierds compete for the CPU."""


@dataclass
class WatchDaemon(Daemon):
    """A watch mode process. `data` only determines where its log is written; `state` is required."""

    kafka_config: Path = field(default_factory=Path)
    launcher: Sequence[str] = ()
    """A command prefix, placed before `python`."""

    def start(self, *, timeout_s: float = START_S) -> WatchDaemon:
        super().start(timeout_s=timeout_s)
        return self

    def command(self) -> list[str]:
        assert self.state is not None
        assert self.remote is not None
        listener = self.choose_listener_args()
        words = [sys.executable, *self.program, "serve", "--mode", "watch", "--kafka-config", str(self.kafka_config)]
        return [*self.launcher, *words, *self.location_args, "--remote", self.remote, *listener, *self.extra]

    @property
    def location_args(self) -> list[str]:
        return ["--state", str(self.state)]


def as_another_user(*capabilities: str) -> list[str]:
    """Return a launcher with which root runs tierd as an unprivileged user.

    That user can read everything, because Python may be installed anywhere, but cannot write to other users' files.
    """
    kept = ",".join(f"+{name}" for name in ("dac_read_search", *capabilities))
    return ["setpriv", "--reuid=4242", "--regid=4242", "--clear-groups", f"--inh-caps={kept}", f"--ambient-caps={kept}"]


@contextmanager
def watching(
    kafka: Kafka, home: Path, *sets: str, launcher: Sequence[str] = (), has_listener: bool = True
) -> Iterator[WatchDaemon]:
    """Run watch mode with a directory bucket. *sets* are KEY=VALUE settings."""
    (home / "bucket").mkdir(parents=True, exist_ok=True)
    extra = [f"--set={one}" for one in ("remote.refresh.interval.ms=1s", "remote.head.interval.ms=1s", *sets)]
    started = WatchDaemon(
        home / "tierd", f"file:{home / 'bucket'}", home / "state", extra,
        kafka_config=kafka.configuration, launcher=launcher, has_listener=has_listener,
    )  # fmt: skip
    try:
        yield started.start()
    finally:
        started.stop()

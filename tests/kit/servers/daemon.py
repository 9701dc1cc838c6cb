"""Runs `tierd serve` as a separate process, as users do, and runs commands against it."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, Queue
from typing import Any

from kit.paths import KIT
from kit.ports import free_ports
from kit.servers import fork_server
from tierd.cli.common.control_client import NotRunning, RequestFailed, send_request

READY = "tierd ready on "
READY_WITHOUT_LISTENER = "tierd ready without a listener"
START_S = 60
LEAN = KIT / "lean"
WITHOUT_WAL = "--set=remote.wal.interval.ms=0"
"""For a test that must lose records, which the write-ahead log would bring back."""
ANONYMOUS = "--set=listener.allow.anonymous=true"
"""For a test that reads the records of a secured source without a login."""
UNCOMPRESSED = "--set=remote.compression=none"
"""For a test that depends on the bytes or the size of a segment in the bucket."""


class StartupFailed(AssertionError):
    """tierd exited or timed out before its ready line. Holds the exit code and the log output."""

    def __init__(self, exit_code: int | None, output: str) -> None:
        super().__init__(f"exit {exit_code}\n{output}")
        self.exit_code = exit_code
        self.output = output

    @property
    def is_refusal(self) -> bool:
        """Whether it has the exit code of a refused start. That is 1 if a disk may still be mounted."""
        error = self.output.rstrip().rpartition("\n")[2]
        return self.exit_code == (
            1 if re.search("(no data directory can be used:|holds no archive,) .*mount", error) else 4
        )


def _environment(added: Mapping[str, str]) -> dict[str, str]:
    given = {**os.environ, **added}
    return given | {"PYTHONPATH": os.pathsep.join(filter(None, [str(LEAN), given.get("PYTHONPATH")]))}


def run_tierd(*words: str, env: Mapping[str, str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Run `tierd WORDS` as a separate process, with *env* added to its environment, and capture its output."""
    command = [sys.executable, "-m", "tierd", *words]
    if fork_server.can_start(command, env):
        return fork_server.run(command, env=_environment(env), timeout_s=timeout_s)
    return subprocess.run(
        command, capture_output=True, text=True, timeout=timeout_s, check=False, env=_environment(env)
    )


@dataclass
class Daemon:
    """`tierd serve` on a data directory; `start` may be called again after `stop` or `kill`."""

    data: Path
    remote: str | None = None
    state: Path | None = None
    extra: Sequence[str] = ()
    env: dict[str, str] = field(default_factory=dict)
    address: str = ""
    program: Sequence[str] = ("-m", "tierd")
    """What `python` runs as tierd."""
    warm: bool = False
    """Start through the fork server although `program` or `env` is not the default."""
    has_listener: bool = field(default=True, kw_only=True)
    """Whether it gets `--listen`. A mirror or a watch mode node has no listener without that."""
    _process: subprocess.Popen[str] | fork_server.ForkedProcess | None = None

    @property
    def control(self) -> Path:
        """The path of the control socket."""
        return (self.state or self.data.with_name(self.data.name + ".tierd")) / "control.sock"

    @property
    def environment(self) -> dict[str, str]:
        return _environment(self.env)

    def forget_runtime_files(self) -> None:
        """Start with an empty runtime directory from now on, as after a reboot or in a new container."""
        empty = tempfile.mkdtemp(dir=os.environ["RUNTIME_DIRECTORY"])
        self.env = {**self.env, "RUNTIME_DIRECTORY": empty}

    @property
    def log(self) -> Path:
        return self.data.with_name(self.data.name + ".daemon.log")

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def choose_listener_args(self) -> list[str]:
        """The port is from our own block, so that a restart can reuse it."""
        return ["--listen", self.address or f"127.0.0.1:{free_ports(1)[0]}"] if self.has_listener else []

    def command(self) -> list[str]:
        words = [sys.executable, *self.program, "serve", "--data", str(self.data), *self.choose_listener_args()]
        words += ["--state", str(self.state)] if self.state else []
        words += ["--remote", self.remote] if self.remote else []
        return [*words, *self.extra]

    def start(self, *, timeout_s: float = START_S) -> Daemon:
        """Start tierd and wait for its ready line. Raises StartupFailed if it exits or times out first."""
        command = self.command()
        with self.log.open("a") as log:
            if self.warm or fork_server.can_start(command, self.env):
                self._process = fork_server.popen(command, stderr=log, env=self.environment)
            else:
                self._process = subprocess.Popen(
                    command, stdout=subprocess.PIPE, stderr=log, text=True, env=self.environment
                )
        lines: Queue[str] = Queue()
        threading.Thread(target=self._pump, args=(lines,), daemon=True).start()
        try:
            while not (line := lines.get(timeout=timeout_s)).startswith((READY, READY_WITHOUT_LISTENER)):
                if line == "":
                    raise StartupFailed(self._process.wait(60), self.log.read_text())
        except Empty:
            self.kill()
            raise StartupFailed(None, self.log.read_text()) from None
        self.address = line.removeprefix(READY).strip() if line.startswith(READY) else ""
        return self

    def _pump(self, lines: Queue[str]) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        with self._process.stdout as out:
            for line in out:
                lines.put(line)
        lines.put("")

    def tierer_pids(self) -> list[int]:
        """Pids of the children of the broker process that run the tierer."""
        return [
            pid for pid, words in self._children().items() if b"--fd" in words and b"tierd.broker.worker" not in words
        ]

    def worker_pids(self) -> list[int]:
        """Pids of the children of the broker process that run a worker."""
        return [pid for pid, words in self._children().items() if b"tierd.broker.worker" in words]

    def _children(self) -> dict[int, bytes]:
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        return {int(child): Path(f"/proc/{child}/cmdline").read_bytes() for child in children}

    def stop(self, *, timeout_s: float = 30) -> int:
        """Send SIGTERM, wait, and return the exit code."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(timeout_s)

    def kill(self) -> None:
        """SIGKILL the broker process (the tierer ends by itself when its socket closes)."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(60)

    def wait(self, timeout_s: float) -> int:
        assert self._process is not None
        return self._process.wait(timeout_s)

    @property
    def location_args(self) -> list[str]:
        """The arguments with which a command finds this daemon."""
        return ["--data", str(self.data), *(["--state", str(self.state)] if self.state else [])]

    def run_command(
        self, *words: str, expect: int | None = 0, timeout_s: float = 120
    ) -> subprocess.CompletedProcess[str]:
        """Run `tierd WORDS --data ...`; fails the test unless it ends with *expect* (None: any)."""
        done = run_tierd(*words, *self.location_args, env=self.env, timeout_s=timeout_s)
        assert expect is None or done.returncode == expect, (words, done.returncode, done.stdout, done.stderr)
        return done

    def status(self) -> dict[str, Any]:
        """Return the document of `tierd status --json`. Uses the control socket directly while the daemon is
        running."""
        answer: dict[str, Any]
        try:
            answer = send_request(self.control, "status").result
        except NotRunning, RequestFailed:  # the daemon of another release understands only that release's command
            answer = json.loads(self.run_command("status", "--json").stdout)
        return answer

    def partition(self, topic: str, partition: int = 0) -> dict[str, Any]:
        """One row of `tierd status --json`."""
        rows: list[dict[str, Any]] = self.status()["partitions"]
        return next(r for r in rows if r["topic"] == topic and r["partition"] == partition)


@contextmanager
def running(
    data: Path,
    remote: str | None = None,
    *extra: str,
    state: Path | None = None,
    env: dict[str, str] | None = None,
) -> Iterator[Daemon]:
    """A started daemon, killed at the end if the test did not stop it."""
    daemon = Daemon(data, remote, state, extra, env or {})
    try:
        yield daemon.start()
    finally:
        daemon.kill()

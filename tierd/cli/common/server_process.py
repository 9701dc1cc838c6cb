"""A server that runs as a child process, for `tierd demo` and `tierd.testing`."""

import os
import selectors
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path

from tierd.base.errors import TierdError

STOP_TIMEOUT_S = 30
_LOG_TAIL_LINES = 10


class ServerStartFailed(TierdError):
    """The server exited or timed out before it was ready. The message includes the end of its log."""


class ServerProcess:
    """Starts the command at once, and appends its stderr to *log*. Call `stop`, also if the start failed."""

    def __init__(
        self, name: str, command: Sequence[str], *, log: Path, env: Mapping[str, str], capture_stdout: bool = True
    ) -> None:
        """*capture_stdout* is required for `wait_for_line`; without it, stdout goes to the log too."""
        self._name = name
        self._log = log
        log.touch(0o600)
        with log.open("ab") as output:
            self._process = subprocess.Popen(  # noqa: S603 (no shell; the caller chooses the program)
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if capture_stdout else output,
                stderr=output,
                env=env,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """None while the process is running."""
        return self._process.poll()

    def wait_for_line(self, prefix: str, timeout_s: float) -> str:
        """Return the rest of the first line on stdout that starts with *prefix*. Raise ServerStartFailed."""
        assert self._process.stdout is not None
        deadline_s, pending = time.monotonic() + timeout_s, b""
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while selector.select(max(deadline_s - time.monotonic(), 0)):
                chunk = os.read(self._process.stdout.fileno(), 4096)
                if not chunk:
                    self.stop()  # so that the log is complete
                    raise ServerStartFailed(self.describe_failure("did not start"))
                *lines, pending = (pending + chunk).split(b"\n")
                for line in lines:
                    if line.startswith(prefix.encode()):
                        return line.decode().removeprefix(prefix).strip()
        raise ServerStartFailed(self.describe_failure(f"was not ready within {timeout_s:g} s"))

    def describe_failure(self, what: str) -> str:
        """Return a message that says *what* the server did, followed by the end of its log."""
        with self._log.open(errors="replace") as log:
            return f"{self._name} {what}:\n{''.join(deque(log, _LOG_TAIL_LINES))}".rstrip()

    def stop(self, *, kill: bool = False) -> int:
        """Send SIGTERM, or SIGKILL if *kill* is set or the process does not exit in time. Return its exit code."""
        if not kill:
            self._process.terminate()
        try:
            self._process.wait(0 if kill else STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            pass
        finally:
            self._process.kill()
            if self._process.stdout is not None:
                self._process.stdout.close()
        return self._process.wait()


def start_daemon(
    arguments: Sequence[str], *, log: Path, env: Mapping[str, str], timeout_s: float
) -> tuple[ServerProcess, str]:
    """Run `tierd serve` with *arguments*, and return it with its address once it is ready. Raise ServerStartFailed.

    The address is empty if it has no listener.
    """
    process = ServerProcess("tierd", [sys.executable, "-m", "tierd", "serve", *arguments], log=log, env=env)
    try:
        return process, process.wait_for_line("tierd ready ", timeout_s).partition("on ")[2]
    except BaseException:
        process.stop(kill=True)
        raise


def environment_without(*prefixes: str) -> dict[str, str]:
    """Return this process's environment without the variables whose names start with one of *prefixes*."""
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}

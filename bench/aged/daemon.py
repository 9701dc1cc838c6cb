"""Runs a daemon as a process that can be measured from its launch on."""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from bench.archive.usage import ProcessTreeMonitor


class DaemonProcess:
    """A daemon and its children, which share a process group. All its output is in the file *log*."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], log: Path) -> None:
        self.log = log
        with log.open("w") as file:
            self._process = subprocess.Popen(
                command, stdout=file, stderr=file, env={**os.environ, **environment}, process_group=0
            )
        self.pid = self._process.pid
        self._monitor = ProcessTreeMonitor(self.pid)

    def read_usage(self) -> tuple[float, float]:
        """Return the CPU seconds since the launch, and the peak memory in MiB since the previous call."""
        self._monitor.sample()
        peak_mib, self._monitor.peak_mib = self._monitor.peak_mib, 0
        return self._monitor.lifetime_cpu_s, peak_mib

    def count_logged(self, text: str) -> int:
        self.check_running()
        return self.log.read_text().count(text)

    def check_running(self) -> None:
        if (code := self._process.poll()) is not None:
            raise RuntimeError(f"the daemon exited with {code}: {self.log.read_text()[-2000:]}")

    def stop(self, timeout_s: float) -> None:
        """Shut the daemon down, and raise unless it exits with 0."""
        self._process.terminate()
        if self._process.wait(timeout_s):
            self.check_running()

    def kill(self) -> None:
        self._monitor.close()
        if self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self._process.wait()

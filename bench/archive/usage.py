"""Measures the CPU time and peak memory of process trees, and attaches a profiler to them."""

import shlex
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.measure import child_pids, cpu_seconds

_SAMPLE_INTERVAL_S = 0.05


class ProcessTreeMonitor:
    """Samples a process and its descendants in a thread, from construction until `close`."""

    def __init__(self, pid: int) -> None:
        self.peak_mib = 0.0
        """The largest sum of resident anonymous memory, which excludes shared libraries and the page cache."""
        self._root = pid
        self._cpu_s: dict[int, float] = {}
        self.sample()
        self._initial_cpu_s = sum(self._cpu_s.values())
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._sample_until_closed, daemon=True)
        self._thread.start()

    @property
    def cpu_s(self) -> float:
        """The CPU time since construction. A process that exited counts up to its last sample."""
        return self.lifetime_cpu_s - self._initial_cpu_s

    @property
    def lifetime_cpu_s(self) -> float:
        """The CPU time since the processes started."""
        return sum(self._cpu_s.values())

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self.sample()

    def _sample_until_closed(self) -> None:
        while not self._closed.wait(_SAMPLE_INTERVAL_S):
            self.sample()

    def sample(self) -> None:
        total_kib, pending = 0, [self._root]
        while pending:
            pid = pending.pop()
            with suppress(OSError, IndexError):  # the process has exited
                self._cpu_s[pid] = cpu_seconds(pid)
                total_kib += int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0])
                pending += child_pids(pid)
        self.peak_mib = max(self.peak_mib, total_kib / 1024)


@contextmanager
def attach_profiler(template: str | None, row: str, pid: int) -> Iterator[None]:
    """Run the command *template*, with `{row}` and `{pid}` replaced, and interrupt it when the block ends."""
    if template is None:
        yield
        return
    command = shlex.split(template.replace("{row}", row).replace("{pid}", str(pid)))
    with subprocess.Popen(command, stdout=2) as profiler:
        try:
            yield
        finally:
            profiler.send_signal(signal.SIGINT)

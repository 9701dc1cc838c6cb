"""Runs a function in a child process that crashes before its n-th durable step, by SIGKILL or a simulated power cut.

For a kill, the steps are the kill points on disk, in the databases and in the bucket. For a power cut, they are those
of a PowerCutDisk.
"""

import os
import pickle
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from kit.fakes.power_cut_disk import PowerCutDisk
from kit.fault_injection.kill_point import TIERER, KillPoint, StepInterceptor, instrument_durable_steps
from kit.servers import fork_server
from tierd.base.files import Disk
from tierd.storage.fs.posix_disk import PosixDisk

Work = Callable[[Disk, Callable[[], None]], None]
"""Receives the disk to use, and a function to call when steps should start to count. It must be picklable."""

_HANG_S = 120
_CHANGING = "^(?!fsync)"
"""A kill before an fsync has the same result as a kill after it."""


def crashes_at_step(work: Work, step: int, work_dir: Path, *, power_cut_dir: Path | None = None) -> bool:
    """Return whether *work* crashed, or False if it has fewer than *step* steps.

    Unsynced data under *power_cut_dir* is lost in either case. *work_dir* is a directory for temporary files.
    """
    order = work_dir / "order"
    order.write_bytes(pickle.dumps((work, step, power_cut_dir)))
    env = os.environ | {"TMPDIR": str(work_dir)}
    with (work_dir / "output").open("w") as output:
        fds = dict.fromkeys(range(3), output.fileno())
        child = fork_server.ForkedProcess(fork_server.shared_server().spawn([__name__, str(order)], env, fds))
    try:
        code = child.wait(_HANG_S)
    finally:
        child.kill()
    assert code in (0, -signal.SIGKILL), (work_dir / "output").read_text()
    return code != 0


def _killed(work: Work, step: int, file: Path) -> None:
    instrument_durable_steps(StepInterceptor(TIERER, file))
    work(
        PosixDisk(), lambda: KillPoint(role=TIERER, step=_CHANGING, nth=step, after=False, victims=(TIERER,)).arm(file)
    )


def _cut(work: Work, step: int, folder: Path) -> None:
    def off() -> None:
        disk.lose_unsynced()
        os.kill(os.getpid(), signal.SIGKILL)

    # A directory bucket creates its lock files without the disk, and other threads may do so during `lose_unsynced`.
    disk = PowerCutDisk(folder, foreign=lambda path: path.parent.name == "locks")
    work(disk, lambda: disk.power_on(step, off))
    disk.lose_unsynced()


def main(order: Path) -> None:
    work, step, power_cut_dir = pickle.loads(order.read_bytes())
    if power_cut_dir is None:
        _killed(work, step, order.with_name("kill-point"))
    else:
        _cut(work, step, power_cut_dir)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

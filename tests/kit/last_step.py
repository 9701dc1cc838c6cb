"""Work in a process of its own, which a SIGKILL ends before its n-th durable step; on request the power goes with it.

Steps of a kill are those of `kit.mined`: disk, databases, bucket. Those of a power cut are a ModelDisk's.
"""

import os
import pickle
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from kit import nursery
from kit.mined import TIERER, Mine, Sapper, lay_wires
from kit.model_disk import ModelDisk
from tierd.base.disk import Disk
from tierd.storage.fs.posix_disk import PosixDisk

Work = Callable[[Disk, Callable[[], None]], None]
"""Gets the disk to use, and what to call where its steps begin to count. It is pickled."""

_HANG_S = 120
_CHANGING = "^(?!fsync)"
"""A kill before an fsync leaves the same as one behind it."""


def dies(work: Work, step: int, place: Path, *, power_of: Path | None = None) -> bool:
    """False when *work* has fewer steps. Below *power_of* what was not fsynced is lost, in that case too.

    *place*: a folder for the order and for temporary files.
    """
    order = place / "order"
    order.write_bytes(pickle.dumps((work, step, power_of)))
    env = os.environ | {"TMPDIR": str(place)}
    with (place / "said").open("w") as said:
        fds = dict.fromkeys(range(3), said.fileno())
        child = nursery.Born(nursery.of_tests().bear([__name__, str(order)], env, fds))
    try:
        code = child.wait(_HANG_S)
    finally:
        child.kill()
    assert code in (0, -signal.SIGKILL), (place / "said").read_text()
    return code != 0


def _killed(work: Work, step: int, file: Path) -> None:
    lay_wires(Sapper(TIERER, file))
    work(PosixDisk(), lambda: Mine(role=TIERER, step=_CHANGING, nth=step, after=False, victims=(TIERER,)).lay(file))


def _cut(work: Work, step: int, folder: Path) -> None:
    def off() -> None:
        disk.lose_unsynced()
        os.kill(os.getpid(), signal.SIGKILL)

    disk = ModelDisk(folder)
    work(disk, lambda: disk.power_on(step, off))
    disk.lose_unsynced()


def main(order: Path) -> None:
    work, step, power_of = pickle.loads(order.read_bytes())
    if power_of is None:
        _killed(work, step, order.with_name("mine"))
    else:
        _cut(work, step, power_of)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

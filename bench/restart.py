"""`python -m bench.restart`: the time of an ordinary restart in own mode, relative to release 0.3.0.

Each daemon has a `file:` bucket, the write-ahead log, and 200 partitions. A transaction writes to all of them before
each shutdown or kill. The time runs from the launch to the ready line.
"""

import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click

from bench.measure import Sample, interleaved
from bench.release import CURRENT, RELEASE, RELEASE_0_3_0, check_out
from kit.clients import transactions
from kit.servers.daemon import Daemon

_PARTITIONS = 200
_ENDINGS: dict[str, Callable[[Daemon], object]] = {"shutdown": Daemon.stop, "kill": Daemon.kill}


def _create_daemon(root: Path, source: Path) -> Daemon:
    root.mkdir()
    return Daemon(
        root / "data",
        f"file:{root / 'bucket'}",
        extra=["--set", "remote.wal.interval.ms=5s"],
        env={"PYTHONPATH": str(source)},
        program=("-P", "-m", "tierd"),  # without the working directory in the module path
    )


def _restart(daemon: Daemon, end: Callable[[Daemon], object]) -> Sample:
    values = [bytes(500)] * _PARTITIONS
    transactions.write(transactions.producer(daemon.address, "bench"), "t", values, commit=True, partitions=_PARTITIONS)
    end(daemon)
    started_s = time.perf_counter()
    daemon.start()
    return Sample(0, time.perf_counter() - started_s, {})


@click.command(help=__doc__)
@click.option("--rounds", default=7, show_default=True)
def main(rounds: int) -> None:
    with check_out(RELEASE_0_3_0) as sources, tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        daemons = {name: _create_daemon(Path(root, name), source) for name, source in sources.items()}
        for daemon in daemons.values():
            stack.callback(daemon.start().stop)
            daemon.run_command("topics", "create", "t", "--partitions", str(_PARTITIONS))
        for ending, end in _ENDINGS.items():
            runs = {name: partial(_restart, daemon, end) for name, daemon in daemons.items()}
            samples = interleaved(runs, rounds, partial(click.echo, err=True), lambda sample: f"{sample.wall_s:.2f} s")
            median_s = {name: statistics.median(sample.wall_s for sample in found) for name, found in samples.items()}
            ratio = median_s[CURRENT] / median_s[RELEASE]
            click.echo(f"restart after a {ending}: {median_s[CURRENT]:.2f} s, {ratio:.2f} times that of 0.3.0")


if __name__ == "__main__":
    main()

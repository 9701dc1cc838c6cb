"""`python -m bench.restart`: the time of an ordinary restart in own mode.

The daemon has a `file:` bucket, the write-ahead log, and 200 partitions. A transaction writes to all of them before
each shutdown or kill. The time runs from the launch to the ready line.
"""

import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from bench.measure import Sample, describe_machine, interleaved, spread
from kit.clients import transactions
from kit.servers.daemon import Daemon

_PARTITIONS = 200
_ENDINGS: dict[str, Callable[[Daemon], object]] = {"shutdown": Daemon.stop, "kill": Daemon.kill}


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
    click.echo(describe_machine())
    with tempfile.TemporaryDirectory(prefix="tierd-bench-") as root:
        daemon = Daemon(Path(root, "data"), f"file:{root}/bucket")
        try:
            daemon.start().run_command("topics", "create", "t", "--partitions", str(_PARTITIONS))
            runs = {ending: partial(_restart, daemon, end) for ending, end in _ENDINGS.items()}
            samples = interleaved(runs, rounds, partial(click.echo, err=True), lambda sample: f"{sample.wall_s:.2f} s")
            daemon.stop()
        finally:
            daemon.kill()
    for ending, found in samples.items():
        click.echo(f"restart after a {ending}: {spread(sample.wall_s for sample in found)} s")


if __name__ == "__main__":
    main()

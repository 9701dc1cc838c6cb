"""`python -m bench.wal [ROW...]`: measures the write-ahead log at cloud latency."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import click

from bench.archive.proxy import CLOUD
from bench.archive.results import Result
from bench.archive.run import json_option, profile_option, rows_command, run_jobs
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, Testbed, open_testbed
from bench.archive.workload import Shape
from bench.wal import recovery_rows, write_rows

_ROWS: dict[str, Callable[[Testbed, float], Iterator[Result]]] = {
    "loss": recovery_rows.measure_loss,
    "requests": write_rows.measure_requests,
    "produce": write_rows.measure_produce,
    "mirror": write_rows.measure_mirror,
    "latency": write_rows.measure_latency,
    "recovery": recovery_rows.measure_recovery,
}


@rows_command(_ROWS)
@click.option("--scale", default=1.0, type=click.FloatRange(0.02), help="Share of the records and durations.")
@profile_option
@json_option
def main(*, rows: Sequence[str], scale: float, profile: str | None, json_file: Path | None) -> None:
    scenario = Scenario(shape=Shape.parse("1x1MiB"), network=CLOUD)

    def run(row: str) -> Iterator[Result]:
        with open_testbed(scenario, RunOptions(profiler=profile)) as testbed:
            yield from _ROWS[row](testbed, scale)

    run_jobs([(f"{row} failed", partial(run, row)) for row in rows or _ROWS], CLOUD, 1, json_file)


if __name__ == "__main__":
    main()

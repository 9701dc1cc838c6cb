"""`python -m bench.remote_reads [ROW...]`: measures remote reads at a low rate."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench.archive.proxy import Network
from bench.archive.results import Result
from bench.archive.run import rows_command, run_jobs, run_options, settings_option
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, Testbed, open_testbed
from bench.archive.workload import Payload, Shape
from bench.remote_reads import slow_rows

_SHAPES = {"slow": "16x6MiB", "slow-chunks": "16x6MiB", "live": "52x3MiB"}
"""Each row with its default shape."""


@rows_command(_SHAPES)
@click.option("--seconds", default=30, type=click.IntRange(3), help="Duration of a slow read; a third for `live`.")
@settings_option
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    seconds: int,
    settings: tuple[str, ...],
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    measures: dict[str, Callable[[Testbed], Iterator[Result]]] = {
        "slow": partial(slow_rows.measure_rate, row="slow", clients=slow_rows.CLIENTS, seconds=seconds),
        "slow-chunks": partial(slow_rows.measure_rate, row="slow-chunks", clients=["librdkafka"], seconds=seconds),
        "live": partial(slow_rows.measure_live_delay, seconds=seconds // 3),
    }
    jobs = []
    for row in rows or _SHAPES:
        for shape in shapes or [Shape.parse(_SHAPES[row])]:
            scenario = Scenario(shape=shape, network=network, payload=Payload.RANDOM_50_KB, settings=settings)
            if row == "slow-chunks":
                chunked = ("remote.compression=zstd", *settings)
                scenario = replace(scenario, encrypted=True, settings=chunked, variant="zstd-encrypted")
            jobs.append((f"{row} failed for {scenario}", partial(_measure, measures[row], scenario, options)))
    run_jobs(jobs, network, rounds, json_file)


def _measure(
    measure: Callable[[Testbed], Iterator[Result]], scenario: Scenario, options: RunOptions
) -> Iterator[Result]:
    with open_testbed(scenario, options) as testbed:
        yield from measure(testbed)


if __name__ == "__main__":
    main()

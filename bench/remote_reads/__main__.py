"""`python -m bench.remote_reads [ROW...]`: measures remote reads at a low rate, and against a release."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench.archive.plan import TRANSFER_SHAPES
from bench.archive.proxy import Network
from bench.archive.results import Result
from bench.archive.run import run_jobs, run_options
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, Testbed, open_testbed
from bench.archive.workload import Payload, Shape
from bench.release import RELEASE_0_2_0
from bench.remote_reads import release_rows, slow_rows

ROWS = ("slow", "slow-chunks", "live", "release")
_SHAPES = {"slow": ["16x6MiB"], "slow-chunks": ["16x6MiB"], "live": ["52x3MiB"], "release": TRANSFER_SHAPES}


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(ROWS))
@click.option("--seconds", default=30, type=click.IntRange(3), help="Duration of a slow read; a third for `live`.")
@click.option("--runs", default=7, type=click.IntRange(1), help="Runs of each version in `release`.")
@click.option("--release", default=RELEASE_0_2_0, help="The commit that `release` compares with.")
@click.option("--set", "settings", metavar="KEY=VALUE", multiple=True, help="A tierd setting; may be repeated.")
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    seconds: int,
    runs: int,
    release: str,
    settings: tuple[str, ...],
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    """Run the given rows, or all of them. Results are printed as they come; bold ones miss their target.

    Exits with 1 if a row failed. The other rows still run.
    """
    measures: dict[str, Callable[[Testbed], Iterator[Result]]] = {
        "slow": partial(slow_rows.measure_rate, row="slow", clients=slow_rows.CLIENTS, seconds=seconds),
        "slow-chunks": partial(slow_rows.measure_rate, row="slow-chunks", clients=["librdkafka"], seconds=seconds),
        "live": partial(slow_rows.measure_live_delay, seconds=seconds // 3),
        "release": partial(release_rows.measure_against_release, commit=release, runs=runs),
    }
    jobs = []
    for row in rows or ROWS:
        for shape in shapes or map(Shape.parse, _SHAPES[row]):
            payload = Payload.RANDOM if row == "release" else Payload.RANDOM_50_KB
            scenario = Scenario(shape=shape, network=network, payload=payload, settings=settings)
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

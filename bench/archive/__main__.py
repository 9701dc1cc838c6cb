"""`python -m bench.archive [ROW...]`: measures tierd and baseline scripts against a store with cloud latency."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench.archive.plan import ROWS, Job, plan_jobs
from bench.archive.proxy import Network
from bench.archive.results import Result
from bench.archive.run import rows_command, run_jobs, run_options, settings_option
from bench.archive.scenario import VARIANTS, Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape

_DEFAULTS = RunOptions()


@rows_command(ROWS)
@click.option("--variant", "variants", multiple=True, type=click.Choice(list(VARIANTS)), help="May be repeated.")
@click.option("--samples", default=_DEFAULTS.samples, type=click.IntRange(1), help="Fetches behind each percentile.")
@click.option("--idle-seconds", default=float(_DEFAULTS.idle_s), help="Duration of the idle rows.")
@settings_option
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    variants: Sequence[str],
    samples: int,
    idle_seconds: float,
    settings: tuple[str, ...],
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    options = replace(options, samples=samples, idle_s=idle_seconds)
    jobs = plan_jobs(rows, shapes, variants, lambda shape: Scenario(shape=shape, network=network, settings=settings))
    named = [(f"{', '.join(job.rows)} failed for {job.scenario}", partial(_measure, job, options)) for job in jobs]
    run_jobs(named, network, rounds, json_file)


def _measure(job: Job, options: RunOptions) -> Iterator[Result]:
    with open_testbed(job.scenario, options) as testbed:
        yield from job.measure(testbed)


if __name__ == "__main__":
    main()

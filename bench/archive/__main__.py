"""`python -m bench.archive [ROW...]`: measures tierd and baseline scripts against a store with cloud latency."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench.archive.plan import ROWS, Job, plan_jobs
from bench.archive.proxy import Network
from bench.archive.results import Result
from bench.archive.run import run_jobs, run_options
from bench.archive.scenario import VARIANTS, Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape

_DEFAULTS = RunOptions()


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(ROWS))
@click.option("--variant", "variants", multiple=True, type=click.Choice(list(VARIANTS)), help="May be repeated.")
@click.option("--samples", default=_DEFAULTS.samples, type=click.IntRange(1), help="Fetches behind each percentile.")
@click.option("--idle-seconds", default=float(_DEFAULTS.idle_s), help="Duration of the idle rows.")
@click.option("--set", "settings", metavar="KEY=VALUE", multiple=True, help="A tierd setting; may be repeated.")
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
    """Run the given rows, or all of them. Results are printed as they come; bold ones miss their target.

    Exits with 1 if a row failed. The other rows still run.
    """
    options = replace(options, samples=samples, idle_s=idle_seconds)
    jobs = plan_jobs(rows, shapes, variants, lambda shape: Scenario(shape=shape, network=network, settings=settings))
    named = [(f"{', '.join(job.rows)} failed for {job.scenario}", partial(_measure, job, options)) for job in jobs]
    run_jobs(named, network, rounds, json_file)


def _measure(job: Job, options: RunOptions) -> Iterator[Result]:
    with open_testbed(job.scenario, options) as testbed:
        yield from job.measure(testbed)


if __name__ == "__main__":
    main()

"""`python -m bench.archive [ROW...]`: measures tierd and baseline scripts against a store with cloud latency."""

import json
import signal
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import click

from bench.archive.plan import ROWS, Job, plan_jobs
from bench.archive.proxy import CLOUD, Network
from bench.archive.results import Result, TablePrinter
from bench.archive.scenario import VARIANTS, Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape
from bench.measure import BackgroundLoad, describe_machine

_DEFAULTS = RunOptions()


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(ROWS))
@click.option(
    "--shape",
    "shapes",
    metavar="SHAPE",
    multiple=True,
    type=Shape.parse,
    help="PARTITIONSxSIZE or PARTITIONSxSEGMENTSxSIZE, such as 48x16MiB; may be repeated.",
)
@click.option("--variant", "variants", multiple=True, type=click.Choice(list(VARIANTS)), help="May be repeated.")
@click.option("--latency-ms", default=float(CLOUD.latency_ms), help="Delay of each request.")
@click.option("--rate", default=float(CLOUD.mb_per_s), help="MB/s per connection; 0: unlimited.")
@click.option("--rounds", default=1, type=click.IntRange(1), help="Repeat each row and print its median round.")
@click.option("--samples", default=_DEFAULTS.samples, type=click.IntRange(1), help="Fetches behind each percentile.")
@click.option("--idle-seconds", default=float(_DEFAULTS.idle_s), help="Duration of the idle row.")
@click.option("--set", "settings", metavar="KEY=VALUE", multiple=True, help="A tierd setting; may be repeated.")
@click.option("--python", metavar="FILE", help="Measure the tierd that is installed for this interpreter.")
@click.option(
    "--profile",
    metavar="COMMAND",
    help="Run this during each measurement, and end it with SIGINT. {pid} is the broker or the command, {row} the row.",
)
@click.option("--json", "json_file", type=click.Path(dir_okay=False, path_type=Path), help="Write the results here.")
@click.option("--place", type=click.Path(file_okay=False, path_type=Path), help="Data directory. Default: /tmp.")
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    variants: Sequence[str],
    latency_ms: float,
    rate: float,
    rounds: int,
    samples: int,
    idle_seconds: float,
    settings: tuple[str, ...],
    python: str | None,
    profile: str | None,
    json_file: Path | None,
    place: Path | None,
) -> None:
    """Run the given rows, or the complete benchmark. Results are printed as they come; bold ones miss their target.

    Exits with 1 if a row failed. The other rows still run.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    network = Network(latency_ms=latency_ms, mb_per_s=rate)
    options = RunOptions(
        python=python or sys.executable, profiler=profile, place=place, samples=samples, idle_s=idle_seconds
    )
    jobs = plan_jobs(rows, shapes, variants, lambda shape: Scenario(shape=shape, network=network, settings=settings))
    machine = f"{describe_machine()}; {latency_ms:g} ms per request, {rate:g} MB/s per connection."
    click.echo(machine)
    background, printer, results, failed = BackgroundLoad(), TablePrinter(), [], False
    for job in jobs:
        try:
            for result in _run_rounds(job, options, rounds):
                click.echo(printer.format(result))
                results.append(asdict(result) | {"value": result.value})
                if json_file is not None:
                    json_file.write_text(json.dumps({"machine": machine, "results": results}, indent=1) + "\n")
        except Exception:  # noqa: BLE001 - the other rows still run
            click.echo(f"{', '.join(job.rows)} failed for {job.scenario}:\n{traceback.format_exc()}", err=True)
            failed = True
    click.echo(f"\nOther processes used {background.percent():.0f}% of the CPU.")
    sys.exit(failed)


def _run_rounds(job: Job, options: RunOptions, rounds: int) -> Iterator[Result]:
    """Run *job* on a new testbed for each round, and yield the median of each result during the last one."""
    history: dict[int, list[Result]] = defaultdict(list)
    for _ in range(rounds):
        with open_testbed(job.scenario, options) as testbed, closing(job.measure(testbed)) as results:
            for position, result in enumerate(results):
                history[position].append(result)
                if len(history[position]) == rounds:
                    yield sorted(history[position], key=lambda candidate: candidate.value)[rounds // 2]


if __name__ == "__main__":
    main()

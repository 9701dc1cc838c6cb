"""The options and the main loop that the benchmark packages share."""

import json
import signal
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from dataclasses import asdict
from functools import wraps
from pathlib import Path
from typing import Any

import click

from bench.archive.proxy import CLOUD, Network
from bench.archive.results import Result, TablePrinter
from bench.archive.testbed import RunOptions
from bench.archive.workload import Shape
from bench.measure import BackgroundLoad, describe_machine

_HELP = """Run the given rows, or all of them. Results are printed as they come; bold ones miss their target.

Exits with 1 if a row failed. The other rows still run.
"""

profile_option = click.option(
    "--profile",
    metavar="COMMAND",
    help="Run this during each measurement, and end it with SIGINT. {pid} is the broker or the command, {row} the row.",
)
json_option = click.option(
    "--json", "json_file", type=click.Path(dir_okay=False, path_type=Path), help="Write the results here."
)
settings_option = click.option(
    "--set", "settings", metavar="KEY=VALUE", multiple=True, help="A tierd setting; may be repeated."
)
keep_option = click.option(
    "--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep the generated archives here, and reuse them."
)


def rows_command(names: Collection[str]) -> Callable[[Callable[..., None]], click.Command]:
    """Make a function a command whose arguments, *rows*, are any of *names*."""
    command = click.command(help=_HELP, context_settings={"show_default": True}, epilog=f"Rows: {', '.join(names)}.")
    argument = click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(list(names)))
    return lambda function: command(argument(function))


def run_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that *command* receives as *shapes*, *network*, *options*, *rounds* and *json_file*."""

    @click.option(
        "--shape",
        "shapes",
        metavar="SHAPE",
        multiple=True,
        type=Shape.parse,
        help="PARTITIONSxSIZE or PARTITIONSxSEGMENTSxSIZE, such as 48x16MiB; may be repeated.",
    )
    @click.option("--latency-ms", default=float(CLOUD.latency_ms), help="Delay of each request.")
    @click.option("--rate", default=float(CLOUD.mb_per_s), help="MB/s per connection; 0: unlimited.")
    @click.option("--rounds", default=1, type=click.IntRange(1), help="Repeat each row and print its median round.")
    @click.option("--python", metavar="FILE", help="Measure the tierd that is installed for this interpreter.")
    @profile_option
    @json_option
    @click.option("--place", type=click.Path(file_okay=False, path_type=Path), help="Data directory. Default: /tmp.")
    @wraps(command)
    def wrapper(
        latency_ms: float, rate: float, python: str | None, profile: str | None, place: Path | None, **values: Any
    ) -> None:
        options = RunOptions(python=python or sys.executable, profiler=profile, place=place)
        command(network=Network(latency_ms=latency_ms, mb_per_s=rate), options=options, **values)

    return wrapper


def run_jobs(
    jobs: Iterable[tuple[str, Callable[[], Iterator[Result]]]], network: Network, rounds: int, json_file: Path | None
) -> None:
    """Print the results of each job as they come, and exit. A job is its failure message and a generator function."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    machine = f"{describe_machine()}; {network.latency_ms:g} ms per request, {network.mb_per_s:g} MB/s per connection."
    click.echo(machine)
    background, printer, results, failed = BackgroundLoad(), TablePrinter(), [], False
    for failure, measure in jobs:
        try:
            for result in _run_rounds(measure, rounds):
                click.echo(printer.format(result))
                results.append(asdict(result) | {"value": result.value})
                if json_file is not None:
                    json_file.write_text(json.dumps({"machine": machine, "results": results}, indent=1) + "\n")
        except Exception:  # noqa: BLE001 - the other rows still run
            click.echo(f"{failure}:\n{traceback.format_exc()}", err=True)
            failed = True
    click.echo(f"\nOther processes used {background.percent():.0f}% of the CPU.")
    sys.exit(failed)


def _run_rounds(measure: Callable[[], Iterator[Result]], rounds: int) -> Iterator[Result]:
    """Call *measure* for each round, and yield the median of each result during the last one."""
    history: dict[int, list[Result]] = defaultdict(list)
    for _ in range(rounds):
        with closing(measure()) as results:
            for position, result in enumerate(results):
                history[position].append(result)
                if len(history[position]) == rounds:
                    yield sorted(history[position], key=lambda candidate: candidate.value)[rounds // 2]

"""`python -m bench.aged [ROW]...`: measures tierd on an old archive, and on one of a tenth of that age."""

import json
import signal
import sys
import traceback
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from bench.aged.options import archive_options
from bench.aged.plan import MODES, ROWS, SIZE_RATIO, plan_jobs
from bench.aged.results import format_tables
from bench.aged.session import Setup, open_session
from bench.aged.starts import StartFailed
from bench.archive.proxy import Network
from bench.archive.run import json_option
from bench.archive.testbed import RunOptions
from bench.measure import BackgroundLoad, describe_machine

_MIN_HOURS = 10 * SIZE_RATIO


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(ROWS))
@click.option("--mode", "modes", multiple=True, type=click.Choice(MODES), help="May be repeated. Default: all.")
@archive_options
@click.option("--limit-s", default=900.0, help="Time after which a step is given up.")
@click.option("--idle-s", default=120.0, help="How long the idle daemon is observed.")
@click.option("--python", default=sys.executable, show_default=False, help="The interpreter whose tierd is measured.")
@click.option("--place", type=click.Path(exists=True, file_okay=False, path_type=Path), help="For temporary files.")
@json_option
def main(
    *,
    rows: Sequence[str],
    modes: Sequence[str],
    partitions: int,
    segments: int,
    totals: bool,
    latency_ms: float,
    archives: Path,
    limit_s: float,
    idle_s: float,
    python: str,
    place: Path | None,
    json_file: Path | None,
) -> None:
    """Run the given rows, or all of them. Steps go to stderr as they end, and then the tables to stdout.

    Bold figures miss their target. Exits with 1 if a step failed or took too long. The other steps still run.
    """
    if partitions < 2 or segments < partitions * _MIN_HOURS:
        raise click.UsageError(f"the archive needs at least 2 partitions, and {_MIN_HOURS} segments in each")
    setup = Setup(
        options=RunOptions(python=python, place=place, idle_s=idle_s),
        network=Network(latency_ms=latency_ms),
        archives=archives,
        has_totals=totals,
        limit_s=limit_s,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    load, aborted = BackgroundLoad(), []
    for job in plan_jobs(rows or ROWS, modes or MODES, partitions, segments // partitions):
        try:
            with open_session(job.mode, job.partitions, job.hours, setup, is_encrypted=job.is_encrypted) as session:
                job.run(session, job.rows)
        except Exception as error:  # noqa: BLE001 - the other jobs still run
            aborted.append(f"Steps of {job.mode} mode with {job.partitions * job.hours:,} segments did not run.")
            if not isinstance(error, StartFailed):
                traceback.print_exc()
    conditions = f"{partitions:,} partitions, {latency_ms:g} ms per request"
    header = f"{describe_machine()}; {conditions}; other processes used {load.percent():.0f}% of the CPU"
    click.echo("\n\n".join([header, format_tables(setup.results), *aborted]))
    if json_file:
        json_file.write_text(json.dumps({"results": [asdict(result) for result in setup.results]}, indent=1))
    if aborted or any(result.failure for result in setup.results):
        sys.exit(1)


if __name__ == "__main__":
    main()

"""`python -m bench.live [ROW...]`: compares what live clients see with release 0.3.0 and with Kafka."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click

from bench.archive.proxy import CLOUD
from bench.archive.results import Figure
from bench.archive.run import run_jobs
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape
from bench.live import core_job_row, partition_rows, saturated_row, session_rows, transfer_row
from bench.live.brokers import Brokers
from bench.release import CURRENT, RELEASE_0_3_0, check_out

_ROWS: dict[str, Callable[[Brokers, float], Iterator[Figure]]] = {
    "wal": partition_rows.measure_wal,
    "busy": partition_rows.measure_busy,
    "transfers": transfer_row.measure_transfers,
    "session": session_rows.measure_session,
    "java": session_rows.measure_java,
    "saturated": saturated_row.measure_saturated,
    "core": core_job_row.measure_core_job,
}


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(_ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(list(_ROWS)))
@click.option("--scale", default=1.0, type=click.FloatRange(0.02), help="Share of the durations.")
@click.option("--runs", default=3, type=click.IntRange(1), help="Runs of each broker.")
@click.option("--release", default=RELEASE_0_3_0, help="The commit to compare with.")
@click.option("--current-only", is_flag=True, help="Leave out the release and Kafka, for example to profile.")
@click.option("--profile", metavar="COMMAND", help="As in bench.archive.")
@click.option("--json", "json_file", type=click.Path(dir_okay=False, path_type=Path), help="Write the results here.")
def main(
    *,
    rows: Sequence[str],
    scale: float,
    runs: int,
    release: str,
    current_only: bool,
    profile: str | None,
    json_file: Path | None,
) -> None:
    """Run the given rows, or all of them. Results are printed as they come; bold ones miss their target.

    Exits with 1 if a row failed. The other rows still run.
    """
    scenario = Scenario(shape=Shape.parse("1x1MiB"), network=CLOUD)

    def run(row: str) -> Iterator[Figure]:
        with open_testbed(scenario, RunOptions(profiler=profile)) as testbed, ExitStack() as stack:
            yield from _ROWS[row](Brokers(testbed, sources, runs, stack), scale)

    with check_out(release) as checkouts:
        sources = {CURRENT: checkouts[CURRENT]} if current_only else checkouts
        run_jobs([(f"{row} failed", partial(run, row)) for row in rows or _ROWS], CLOUD, 1, json_file)


if __name__ == "__main__":
    main()

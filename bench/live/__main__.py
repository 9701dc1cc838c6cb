"""`python -m bench.live [ROW...]`: compares what live clients see with Kafka, an idle daemon or one without the WAL."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click

from bench.archive.proxy import CLOUD
from bench.archive.results import Figure
from bench.archive.run import json_option, profile_option, rows_command, run_jobs
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape
from bench.live import core_job_row, durable_rows, partition_rows, saturated_row, session_rows, transfer_row
from bench.live.brokers import Brokers

_ROWS: dict[str, Callable[..., Iterator[Figure]]] = {
    "wal": partition_rows.measure_wal,
    "busy": partition_rows.measure_busy,
    "transfers": transfer_row.measure_transfers,
    "session": session_rows.measure_session,
    "saturated": saturated_row.measure_saturated,
    "core": core_job_row.measure_core_job,
    "durable": durable_rows.measure_durable,
    "slow-flush": durable_rows.measure_slow_flush,
    "large": durable_rows.measure_large,
}
_ROWS_WITH_PARTITION_COUNTS = "durable", "slow-flush"


@rows_command(_ROWS)
@click.option("--scale", default=1.0, type=click.FloatRange(0.02), help="Share of the durations and sizes.")
@click.option("--runs", default=3, type=click.IntRange(1), help="Runs of each broker.")
@click.option("--kafka/--no-kafka", "with_kafka", default=True, help="Also measure Kafka.")
@click.option(
    "--partitions",
    "partition_counts",
    multiple=True,
    type=click.IntRange(1),
    help=f"Replaces the partition counts of {' and '.join(_ROWS_WITH_PARTITION_COUNTS)}; may be repeated.",
)
@profile_option
@json_option
def main(
    *,
    rows: Sequence[str],
    scale: float,
    runs: int,
    with_kafka: bool,
    partition_counts: Sequence[int],
    profile: str | None,
    json_file: Path | None,
) -> None:
    scenario = Scenario(shape=Shape.parse("1x1MiB"), network=CLOUD)

    def run(row: str) -> Iterator[Figure]:
        arguments = [partition_counts] if partition_counts and row in _ROWS_WITH_PARTITION_COUNTS else []
        with open_testbed(scenario, RunOptions(profiler=profile)) as testbed, ExitStack() as stack:
            yield from _ROWS[row](Brokers(testbed, with_kafka, runs, stack), scale, *arguments)

    run_jobs([(f"{row} failed", partial(run, row)) for row in rows or _ROWS], CLOUD, 1, json_file)


if __name__ == "__main__":
    main()

"""`python -m bench [ROW...]`: measures tierd, the baselines and Kafka in one interleaved run."""

import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import click

from bench import compaction, connections, produce_fetch, remote_storage, report, servers, startup
from bench.measure import MIB, BackgroundLoad
from bench.produce_fetch import RunOptions, ThroughputResult
from bench.servers import Server

LocalBenchmark = Callable[[list[Server], RunOptions], ThroughputResult]
StandaloneBenchmark = Callable[[RunOptions], report.Result | Sequence[report.Result]]

LOCAL: dict[str, LocalBenchmark] = {
    "produce-64k": lambda targets, run: produce_fetch.produce(targets, run, 64 * 1024),
    "produce-1m": lambda targets, run: produce_fetch.produce(targets, run, MIB),
    "librdkafka-64k": lambda targets, run: produce_fetch.produce_librdkafka(targets, run, 64 * 1024),
    "librdkafka-1m": lambda targets, run: produce_fetch.produce_librdkafka(targets, run, MIB),
    "fetch-1m": lambda targets, run: produce_fetch.local_fetch(targets, run, MIB),
    "fetch-8m": lambda targets, run: produce_fetch.local_fetch(targets, run, 8 * MIB),
    "fetch-50m": lambda targets, run: produce_fetch.local_fetch(targets, run, 50 * MIB),
}
STANDALONE: dict[str, StandaloneBenchmark] = {
    "recovery": startup.recovery,
    "start": startup.many_segments,
    "compaction-100": lambda run: compaction.compaction(run, 100),
    "compaction-1k": lambda run: compaction.compaction(run, 1024),
    "upload": remote_storage.upload,
    "cold": remote_storage.cold_sequential,
    "first": remote_storage.cold_first_record,
    "crowd-produce": lambda run: connections.measure_connections(run, "produce"),
    "crowd-fetch": lambda run: connections.measure_connections(run, "fetch"),
    "crowd-produce-tls": lambda run: connections.measure_connections(run, "produce", tls=True),
    "crowd-fetch-tls": lambda run: connections.measure_connections(run, "fetch", tls=True),
}
"""Benchmarks that start their own servers."""
NAMES = [*LOCAL, *STANDALONE]


@click.command()
@click.argument("names", metavar="[ROW]...", nargs=-1, type=click.Choice(NAMES))
@click.option("--rounds", default=3, show_default=True, help="Measured rounds, after one warm-up round.")
@click.option("--mib", default=512, show_default=True, help="MiB transferred per server and round.")
@click.option("--kafka/--no-kafka", default=True, help="Also measure Kafka (needs Java 17 and Maven). Default: on.")
@click.option("--cold", is_flag=True, help="Drop the logs from the page cache before recovery.")
@click.option("--segments", default=10_000, show_default=True, help="Closed segments in the `start` benchmark.")
@click.option(
    "--json", "json_file", type=click.Path(dir_okay=False, path_type=Path), help="Write the results to this file."
)
@click.option("--place", type=click.Path(file_okay=False, path_type=Path), help="Data directory. Default: /tmp.")
def main(
    names: Sequence[str],
    rounds: int,
    mib: int,
    kafka: bool,
    cold: bool,
    segments: int,
    json_file: Path | None,
    place: Path | None,
) -> None:
    """Run the given benchmarks, or all of them. Progress goes to stderr and the tables to stdout."""
    selected = [name for name in NAMES if name in names or not names]
    background = BackgroundLoad()
    folder = Path(tempfile.mkdtemp(prefix="tierd-bench-", dir=place))
    run = RunOptions(folder, mib * MIB, rounds, lambda text: click.echo(text, err=True), kafka, cold, segments)
    try:
        measured: list[report.Result] = [*_run_local(selected, run)]
        for name in selected:
            if name in STANDALONE:
                result = STANDALONE[name](run)
                measured += result if isinstance(result, Sequence) else [result]
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    machine = (
        f"{servers.machine()}. {rounds} rounds of {mib} MiB; other processes used {background.percent():.0f} % of the "
        "CPU."
    )
    click.echo(f"{machine}\n\n{report.markdown(measured)}")
    if json_file is not None:
        json_file.write_text(report.as_json(measured, machine) + "\n")


def _run_local(selected: Sequence[str], run: RunOptions) -> list[ThroughputResult]:
    """Run the selected local benchmarks, which share one tierd without a bucket and one Kafka."""
    selected = [name for name in selected if name in LOCAL]
    if not selected:
        return []
    with ExitStack() as stack:
        targets = [stack.enter_context(servers.tierd(run.directory / "local"))]
        kafka = stack.enter_context(servers.kafka(run.directory / "kafka")) if run.with_kafka else None
        if kafka is not None:
            run.report("warming up Kafka with 1 GiB")
            produce_fetch.warm_up(kafka)
            targets.append(kafka)
        elif run.with_kafka:
            run.report("skipping Kafka: Java 17 or Maven is missing")
        return [LOCAL[name](targets, run) for name in selected]


if __name__ == "__main__":
    main()

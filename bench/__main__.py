"""`python -m bench [ROW...]`: measures tierd, the baselines and Kafka in one interleaved run."""

import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from bench import compaction, connections, produce_fetch, report, servers, startup
from bench.measure import MIB, BackgroundLoad, describe_machine
from bench.produce_fetch import RunOptions, ThroughputResult
from bench.servers import Server

LocalBenchmark = Callable[[list[Server], RunOptions], ThroughputResult]
StandaloneBenchmark = Callable[[RunOptions], report.Result | Sequence[report.Result]]

LOCAL: dict[str, LocalBenchmark] = {
    "produce-64k": lambda targets, run: produce_fetch.produce(targets, run, 64 * 1024),
    "produce-1m": lambda targets, run: produce_fetch.produce(targets, run, MIB),
    "fetch-1m": lambda targets, run: produce_fetch.local_fetch(targets, run, MIB),
    "fetch-8m": lambda targets, run: produce_fetch.local_fetch(targets, run, 8 * MIB),
}
STANDALONE: dict[str, StandaloneBenchmark] = {
    "recovery": startup.recovery,
    "start": startup.many_segments,
    "compaction-100": lambda run: compaction.compaction(run, 100),
    "compaction-1k": lambda run: compaction.compaction(run, 1024),
    "crowd-produce": lambda run: connections.measure_connections(run, "produce"),
    "crowd-fetch": lambda run: connections.measure_connections(run, "fetch"),
    "crowd-produce-tls": lambda run: connections.measure_connections(run, "produce", tls=True),
}
"""Benchmarks that start their own servers."""
NAMES = [*LOCAL, *STANDALONE]


@click.command()
@click.argument("names", metavar="[ROW]...", nargs=-1, type=click.Choice(NAMES))
@click.option("--rounds", default=3, show_default=True, help="Measured rounds, after a warm-up.")
@click.option("--mib", default=256, show_default=True, help="MiB transferred per server and round.")
@click.option("--kafka/--no-kafka", default=True, help="Also measure Kafka (needs Java 25 and Maven). Default: on.")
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
    """Run the given benchmarks, or all of them. Progress goes to stderr, and each row's table to stdout when it ends.

    Exits with 1 if a row failed. The other rows still run.
    """
    selected = [name for name in NAMES if name in names or not names]
    background, machine = BackgroundLoad(), f"{describe_machine()}; {rounds} rounds of {mib} MiB."
    click.echo(machine)
    results = _ResultLog(machine, json_file)
    folder = Path(tempfile.mkdtemp(prefix="tierd-bench-", dir=place))
    run = RunOptions(folder, mib * MIB, rounds, lambda text: click.echo(text, err=True), kafka, cold, segments)
    try:
        if local := [name for name in selected if name in LOCAL]:
            with results.catch_failure("the local servers"), _start_local_servers(run) as targets:
                for name in local:
                    with results.catch_failure(name):
                        results.add(LOCAL[name](targets, run))
        for name in selected:
            if name in STANDALONE:
                with results.catch_failure(name):
                    results.add(STANDALONE[name](run))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    click.echo(f"\nOther processes used {background.percent():.0f}% of the CPU.")
    sys.exit(results.failed)


class _ResultLog:
    """Prints and saves each result as soon as it exists, so that a later failure does not lose it."""

    def __init__(self, machine: str, json_file: Path | None) -> None:
        self.failed = False
        self._machine, self._json_file = machine, json_file
        self._results: list[report.Result] = []

    def add(self, result: report.Result | Sequence[report.Result]) -> None:
        added = result if isinstance(result, Sequence) else [result]
        self._results += added
        click.echo(f"\n{report.markdown(added)}")
        if self._json_file is not None:
            self._json_file.write_text(report.as_json(self._results, self._machine) + "\n")

    @contextmanager
    def catch_failure(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception:  # noqa: BLE001 - the other rows still run
            click.echo(f"{name} failed:\n{traceback.format_exc()}", err=True)
            self.failed = True


@contextmanager
def _start_local_servers(run: RunOptions) -> Iterator[list[Server]]:
    """Run the tierd without a bucket and the Kafka that the local benchmarks share.

    tierd does not flush before it acknowledges, because neither Kafka nor the baseline server does.
    """
    with ExitStack() as stack:
        targets = [stack.enter_context(servers.tierd(run.directory / "local", "tierd.acks.durability=cache"))]
        kafka = stack.enter_context(servers.kafka(run.directory / "kafka")) if run.with_kafka else None
        if kafka is not None:
            run.report("warming up Kafka with 1 GiB")
            produce_fetch.warm_up(kafka)
            targets.append(kafka)
        elif run.with_kafka:
            run.report("skipping Kafka: Java 25 or Maven is missing")
        yield targets


if __name__ == "__main__":
    main()

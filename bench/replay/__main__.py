"""`python -m bench.replay [ROW...]`: measures `tierd replay` into a real Kafka against its targets."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from bench import servers
from bench.archive.proxy import Network
from bench.archive.results import Figure
from bench.archive.run import keep_option, rows_command, run_jobs, run_options
from bench.archive.testbed import RunOptions
from bench.archive.workload import Shape
from bench.reading.served_archive import ServedArchive, Setup, serve_archive
from bench.reading.topic import Topic
from bench.replay.rows import Target, measure_batches, measure_memory
from kit.servers.kafka import Kafka


@dataclass(frozen=True, slots=True)
class _Row:
    measure: Callable[[ServedArchive, Target], Iterator[Figure]]
    partitions: int
    records: int

    def size_topic(self, scale: float) -> Topic:
        """Return a topic with *scale* times the records, and with fewer partitions if they would be nearly empty."""
        records = self.records * scale
        partitions = max(1, min(self.partitions, int(records // 1000)))
        sample = Topic(Shape.parse("1x1MiB"))
        segment_kib = max(1, round(records / partitions * sample.stored_record_bytes / 1024))
        return Topic(Shape(partitions, 1, segment_kib * 1024))


_ROWS = {
    "batches": _Row(measure_batches, 12, 1_200_000),
    "memory": _Row(measure_memory, 1000, 6_000_000),
}


@rows_command(_ROWS)
@click.option("--scale", default=1.0, type=click.FloatRange(0, min_open=True), help="Multiplies the records of a row.")
@click.option("--runs", default=3, type=click.IntRange(1), help="Runs behind each median, after the warm-up.")
@keep_option
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    scale: float,
    runs: int,
    keep: Path | None,
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    if not servers.has_kafka():
        raise click.ClickException("a real Kafka needs Java 25 and Maven")
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tierd-bench-", dir=options.place)))
        kafka = Kafka(home / "kafka", flags=servers.KAFKA_JVM)
        stack.callback(kafka.kill)  # a clean shutdown would flush a thousand partitions
        server = servers.Server(servers.KAFKA, kafka.start().address, {"kafka": kafka.pid}, data=kafka.data)
        target = Target(server, runs)
        setup, jobs = Setup(options, network, keep or home / "archives"), []
        for name in rows or _ROWS:
            row = _ROWS[name]
            topics = [Topic(shape) for shape in shapes] or [row.size_topic(scale)]
            jobs += [(f"{name} failed for {topic}", partial(_measure, row, topic, setup, target)) for topic in topics]
        run_jobs(jobs, network, rounds, json_file)


def _measure(row: _Row, topic: Topic, setup: Setup, target: Target) -> Iterator[Figure]:
    with serve_archive(topic, setup) as archive:
        yield from row.measure(archive, target)


if __name__ == "__main__":
    main()

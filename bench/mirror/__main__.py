"""`python -m bench.mirror [ROW...]`: measures mirror mode against its targets."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench import servers
from bench.archive.proxy import Network
from bench.archive.results import Result
from bench.archive.run import rows_command, run_jobs, run_options, settings_option
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, Testbed, open_testbed
from bench.archive.workload import Shape
from bench.mirror import rows as mirror_rows
from bench.mirror import verify_rows
from bench.mirror.source import RecentTopic
from bench.reading.topic import Topic
from tierd.storage.format.compression import Codec

_Measure = Callable[[Testbed, str, Topic], Iterator[Result]]
_ROWS: dict[str, tuple[_Measure, str, tuple[str, ...]]] = {
    "catch-up": (mirror_rows.measure_catch_up, "8x48MiB", ("zstd", "lz4")),
    "delay": (mirror_rows.measure_delay, "8x1KiB", ("zstd",)),
    "memory": (mirror_rows.measure_memory, "8x16MiB", ("lz4",)),
    "verify": (verify_rows.measure_offsets, "1000x1KiB", ("zstd",)),
    "verify-deep": (verify_rows.measure_records, "8x48MiB", ("zstd",)),
    "idle": (mirror_rows.measure_idle, "5000x1KiB", ("zstd",)),
}
"""Each row with its default shape and codecs."""


@rows_command(_ROWS)
@click.option("--codec", "codecs", multiple=True, type=click.Choice(["zstd", "lz4"]), help="May be repeated.")
@click.option("--samples", default=20_000, type=click.IntRange(1), help="Records of the delay row.")
@click.option("--idle-seconds", default=60.0, help="Duration of the idle row.")
@click.option("--bootstrap", metavar="HOST:PORT", help="Create the topics on this single broker. Default: a new Kafka.")
@settings_option
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    codecs: Sequence[str],
    samples: int,
    idle_seconds: float,
    bootstrap: str | None,
    settings: tuple[str, ...],
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    options = replace(options, samples=samples, idle_s=idle_seconds)
    with ExitStack() as stack:
        address, jobs = bootstrap or _start_kafka(stack, options.place), []
        for row in rows or _ROWS:
            measure, default_shape, default_codecs = _ROWS[row]
            for shape in shapes or [Shape.parse(default_shape)]:
                for codec in codecs or default_codecs:
                    topic = RecentTopic(shape, Codec[codec.upper()])
                    scenario = Scenario(shape=shape, network=network, settings=settings)
                    jobs.append(
                        (f"{row} failed for {topic}", partial(_run, measure, scenario, options, address, topic))
                    )
        run_jobs(jobs, network, rounds, json_file)


def _start_kafka(stack: ExitStack, place: Path | None) -> str:
    if not servers.has_kafka():
        raise click.ClickException("a real Kafka needs Java 25 and Maven; or use --bootstrap")
    return servers.prepare_kafka(stack, {"log.segment.delete.delay.ms": "1000"}, place).start().address


def _run(measure: _Measure, scenario: Scenario, options: RunOptions, address: str, topic: Topic) -> Iterator[Result]:
    with open_testbed(scenario, options) as testbed:
        testbed.case = str(topic)
        yield from measure(testbed, address, topic)


if __name__ == "__main__":
    main()

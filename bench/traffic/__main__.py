"""`python -m bench.traffic [ROW...]`: measures a mirror and a replay on the traffic of a real Kafka."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click

from bench import servers
from bench.archive.proxy import Network
from bench.archive.results import Figure
from bench.archive.run import json_option, profile_option, rows_command, run_jobs
from bench.archive.scenario import Scenario
from bench.archive.testbed import RunOptions, open_testbed
from bench.archive.workload import Shape
from bench.traffic import backlog_rows
from bench.traffic.distance_row import measure_distance
from bench.traffic.follow_row import measure_follow
from bench.traffic.link import FAR_HOST, open_link
from bench.traffic.runner import TrafficRunner
from kit.servers.kafka import jars

_LOOPBACK_ROWS = {
    "launch": backlog_rows.measure_launch,
    "small": backlog_rows.measure_small,
    "large": backlog_rows.measure_large,
    "follow": measure_follow,
}
_ROWS = (*_LOOPBACK_ROWS, "distance")
_FAR_ADDRESS = f"{FAR_HOST}:9094"
_FAR_LISTENERS = {
    "listeners": f"PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093,FAR://{_FAR_ADDRESS}",
    "advertised.listeners": f"PLAINTEXT://127.0.0.1:9092,FAR://{_FAR_ADDRESS}",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,FAR:PLAINTEXT",
}
"""The ports are free, because the namespace is new."""


@rows_command(_ROWS)
@click.option("--scale", default=1.0, type=click.FloatRange(0.01), help="Share of the records.")
@click.option("--runs", default=3, type=click.IntRange(1), help="Runs behind each median.")
@click.option("--round-trip-ms", default=20.0, help="To the broker, in `distance`.")
@click.option("--latency-ms", default=0.0, help="Delay of each request to the bucket.")
@click.option("--bootstrap", metavar="HOST:PORT", help="Use this single broker, except in `distance`.")
@profile_option
@json_option
def main(
    *,
    rows: Sequence[str],
    scale: float,
    runs: int,
    round_trip_ms: float,
    latency_ms: float,
    bootstrap: str | None,
    profile: str | None,
    json_file: Path | None,
) -> None:
    scenario = Scenario(shape=Shape.parse("1x1MiB"), network=Network(latency_ms=latency_ms))
    options = RunOptions(profiler=profile)

    def run_on_loopback(measure: Callable[[TrafficRunner, float], Iterator[Figure]]) -> Iterator[Figure]:
        with ExitStack() as stack:
            address = bootstrap or servers.prepare_kafka(stack, {}).start().address
            testbed = stack.enter_context(open_testbed(scenario, options))
            yield from measure(TrafficRunner(testbed, address, runs), scale)

    def run_at_distance() -> Iterator[Figure]:
        jars()  # a namespace cannot download them
        with open_link(round_trip_ms) as (near, far), ExitStack() as stack:
            kafka = servers.prepare_kafka(stack, _FAR_LISTENERS)
            kafka.port, kafka.controller_port = 9092, 9093
            far.run(kafka.start)
            testbed = near.run(stack.enter_context, open_testbed(scenario, options))
            figures = measure_distance(TrafficRunner(testbed, _FAR_ADDRESS, runs), scale, far, kafka.address)
            while figure := near.run(next, figures, None):
                yield figure

    jobs = {row: partial(run_on_loopback, measure) for row, measure in _LOOPBACK_ROWS.items()}
    jobs["distance"] = run_at_distance
    run_jobs([(f"{row} failed", jobs[row]) for row in rows or _ROWS], scenario.network, 1, json_file)


if __name__ == "__main__":
    main()

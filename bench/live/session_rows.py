"""The CPU time and latency of consumers whose fetch session has many partitions."""

from collections.abc import Iterator

from bench.archive.results import Figure
from bench.live import raw_clients
from bench.live.brokers import KAFKA, TIERD, WITHOUT_WAL, Brokers
from bench.mirror import source

_CYCLES = 1_500
_KAFKA_WARM_UP_RUNS = 2


def measure_session(brokers: Brokers, scale: float) -> Iterator[Figure]:
    """The WAL is off, because its cost depends on the time and not on the cycles."""
    testbed, cycles = brokers.testbed, round(_CYCLES * scale)
    shapes = (100, 20), (100, 2), (1_000, 2)

    def run_cycles(name: str) -> list[float]:
        results_us = []
        with brokers.open(name, WITHOUT_WAL) as broker:
            for partitions, changed in shapes:
                with source.create_topics(broker.address, [partitions]) as (topic,):
                    arguments = *broker, topic, partitions, changed, cycles
                    with testbed.measure(f"session-{changed}-of-{partitions}", broker.pid):
                        results_us.append(testbed.run_client(raw_clients.cycle_session, *arguments))
        return results_us

    for _ in range(_KAFKA_WARM_UP_RUNS if brokers.with_kafka else 0):
        run_cycles(KAFKA)
    by_shape = {name: list(zip(*runs, strict=True)) for name, runs in brokers.take_turns(run_cycles).items()}
    for at, (partitions, changed) in enumerate(shapes):
        testbed.case = f"{changed} of {partitions:,} partitions change"
        yield brokers.report_median("session", "CPU µs", by_shape[TIERD][at])
        if brokers.with_kafka:
            yield brokers.report_ratio("session", "CPU µs / Kafka", by_shape[TIERD][at], by_shape[KAFKA][at])
    for name, results_us in by_shape.items():
        target = 1.5 if name == TIERD else None
        yield brokers.report_ratio("session", f"{name}: CPU µs / 2 of 100", results_us[2], results_us[1], target)

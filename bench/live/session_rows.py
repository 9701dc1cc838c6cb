"""The CPU time and latency of consumers whose fetch session has many partitions."""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from bench.archive.results import Figure
from bench.live import java_clients, raw_clients
from bench.live.brokers import KAFKA, TIERD, WITHOUT_WAL, Brokers
from bench.mirror import source

_CYCLES = 1_500
_KAFKA_WARM_UP_RUNS = 2
_JAVA_PARTITIONS = 100
_JAVA_WARM_UP_S, _JAVA_DURATION_S = 10, 20
_KAFKA_WARM_UP_S = 60


class _JavaRun(NamedTuple):
    median_ms: float
    p99_ms: float
    cores: float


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


def measure_java(brokers: Brokers, scale: float) -> Iterator[Figure]:
    brokers.testbed.case = f"{java_clients.STEADY_RECORDS_PER_S:,} records/s, {_JAVA_PARTITIONS} partitions"
    if brokers.with_kafka:
        _run_java(brokers, _KAFKA_WARM_UP_S * scale, KAFKA)
    measured = brokers.take_turns(partial(_run_java, brokers, _JAVA_DURATION_S * scale))
    for measure, field in (("p99 ms", "p99_ms"), ("cores", "cores")):
        values = {name: [getattr(run, field) for run in runs] for name, runs in measured.items()}
        yield brokers.report_median("java", measure, values[TIERD])
        if brokers.with_kafka:
            yield brokers.report_ratio("java", f"{measure} / Kafka", values[TIERD], values[KAFKA], 1)


def _run_java(brokers: Brokers, duration_s: float, name: str) -> _JavaRun:
    with (
        brokers.open(name) as broker,
        source.create_topics(broker.address, [_JAVA_PARTITIONS]) as (topic,),
        java_clients.run_jvm() as jvm,
        jvm.connect(broker.address, topic),
    ):
        jvm.send_steadily(_JAVA_WARM_UP_S)
        with brokers.testbed.measure("java", broker.pid, syncs=False) as used:
            delivery = jvm.send_steadily(duration_s)
    return _JavaRun(delivery.median_ms, delivery.p99_ms, used.cpu_s / used.seconds)

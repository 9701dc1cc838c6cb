"""The rows for `tierd replay`, and for a seek of `tierd cat`. `bench.reading` has the other reads without a broker."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import click
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from bench import servers
from bench.archive import record_scripts, topics
from bench.archive.results import Comparison, Figure, Measurement, format_requests
from bench.archive.scale_rows import FACTOR
from bench.archive.testbed import STEP_TIMEOUT_S, Testbed, open_testbed
from bench.archive.topics import PREFIX, check_equal
from bench.archive.workload import TOPIC
from bench.measure import MIB

MEMORY_TARGET_MIB = 400
MEMORY_GROWTH_TARGET = 1.25
_CAT_RECORDS = 10
_CAT_TARGET_MIB = 16
_CAT_POSITIONS = (0.1, 0.5, 0.9)


@dataclass(frozen=True, slots=True)
class _Baseline:
    startup_s: float
    """From the launch of `tierd archive` until it listens."""
    script_s: float


def measure_replay(testbed: Testbed) -> Iterator[Comparison | Figure]:
    """Compare `tierd replay` with its baseline, and then with the baseline's script alone."""
    row = "replay-to-kafka"
    for measurement, baseline in _replay_to_kafka(testbed):
        baseline_s = None if baseline is None else baseline.startup_s + baseline.script_s
        yield replace(testbed.compare(row, measurement, baseline_s, target=1), memory_target_mib=MEMORY_TARGET_MIB)
        if baseline is not None:
            ratio, details = measurement.seconds / baseline.script_s, f"script {baseline.script_s:.2f} s"
            yield testbed.figure(row, "ratio to the script alone", ratio, None, details)


def _replay_to_kafka(testbed: Testbed) -> list[tuple[Measurement, _Baseline | None]]:
    """Return one result, or none if there is no Kafka."""
    with servers.kafka(testbed.directory / "kafka") as kafka:
        if kafka is None:
            click.echo("skipping tierd replay: a real Kafka needs Java 17 and Maven", err=True)
            return []
        _archive_topic(testbed)
        return [_measure_replay(testbed, kafka.address)]


def measure_replay_memory(testbed: Testbed) -> Iterator[Figure]:
    """Compare the peak memory of `tierd replay` with that for `FACTOR` times the segments."""
    shape = replace(testbed.scenario.shape, segments=testbed.scenario.shape.segments * FACTOR)
    for small, _ in _replay_to_kafka(testbed):
        with open_testbed(replace(testbed.scenario, shape=shape), testbed.options) as large:
            peak_mib = _replay_to_kafka(large)[0][0].peak_mib
        details = f"{small.peak_mib:.0f} to {peak_mib:.0f} MiB"
        yield large.figure("replay-memory", "peak MiB", peak_mib, MEMORY_TARGET_MIB)
        yield large.figure("replay-memory", "growth", peak_mib / small.peak_mib, MEMORY_GROWTH_TARGET, details)


def measure_cat(testbed: Testbed) -> Iterator[Figure]:
    """Print a few records from several times in the first partition, and return the largest download."""
    _archive_topic(testbed)
    workload, measurements = testbed.workload, []
    for position in _CAT_POSITIONS:
        batch = int(position * workload.partition_batches)
        since = str(workload.timestamp_ms(batch))
        measurement, output = _run(testbed, "cat-since", "cat", "--since", since, "--limit", str(_CAT_RECORDS))
        offsets, first = [json.loads(line)["offset"] for line in output.splitlines()], batch * workload.batch_records
        if offsets != list(range(first, first + _CAT_RECORDS)):
            raise RuntimeError(f"cat printed offsets {offsets}, expected {_CAT_RECORDS} from {first}")
        measurements.append(measurement)
    worst = max(measurements, key=lambda item: item.traffic.downloaded_bytes)
    details = f"{worst.seconds:.2f} s, {format_requests(worst.traffic)}"
    yield testbed.figure("cat-since", "MiB downloaded", worst.traffic.downloaded_bytes / MIB, _CAT_TARGET_MIB, details)


def _archive_topic(testbed: Testbed) -> None:
    with topics.serve_evicted(testbed):
        topics.list_segment_objects(testbed, PREFIX)


def _measure_replay(testbed: Testbed, address: str) -> tuple[Measurement, _Baseline | None]:
    """The script runs twice, because its first run warms up Kafka's JVM and transaction coordinator."""
    workload, admin = testbed.workload, AdminClient({"bootstrap.servers": address, "log_level": 3})
    baseline = None
    if testbed.scenario.with_baseline:
        for target in ("warm-up", "script"):
            with _target_topic(admin, testbed, target):
                baseline = _run_script(testbed, record_scripts.replay, address, target, f"{target}-progress")
    with _target_topic(admin, testbed, "command"):
        measurement, output = _run(
            testbed, "replay-to-kafka", "replay", "--bootstrap", address, "--to-topic", "command"
        )
    check_equal("replayed records", json.loads(output)["records"], workload.total_records)
    return measurement, baseline


@contextmanager
def _target_topic(admin: AdminClient, testbed: Testbed, name: str) -> Iterator[None]:
    """Create a topic and one for the script's progress. Afterwards, check that each partition was filled."""
    partitions = testbed.workload.shape.partitions
    for created in admin.create_topics([NewTopic(name, partitions, 1), NewTopic(f"{name}-progress", 1, 1)]).values():
        created.result(STEP_TIMEOUT_S)
    yield
    query: dict[TopicPartition, Any] = {TopicPartition(name, n): OffsetSpec.latest() for n in range(partitions)}
    ends = [found.result(STEP_TIMEOUT_S).offset for found in admin.list_offsets(query).values()]
    check_equal(
        f"full partitions of {name}", sum(end >= testbed.workload.partition_records for end in ends), partitions
    )


def _run_script(testbed: Testbed, script: Callable[..., float], *arguments: Any) -> _Baseline:
    workload = testbed.workload
    with testbed.measure("baseline", None):
        launched_s = time.perf_counter()
        with testbed.serve_archive(PREFIX) as daemon:
            startup_s = time.perf_counter() - launched_s
            source = record_scripts.Source(daemon.address, TOPIC, workload.shape.partitions, workload.total_records)
            return _Baseline(startup_s, testbed.run_client(script, source, *arguments))


def _run(testbed: Testbed, row: str, command: str, *arguments: str) -> tuple[Measurement, str]:
    words = [command, TOPIC, "--remote", testbed.store.url(PREFIX), *testbed.set_arguments, "--json", *arguments]
    with testbed.measure(row, None) as measurement:
        return measurement, testbed.run_command(measurement, *words, profile_as=row)

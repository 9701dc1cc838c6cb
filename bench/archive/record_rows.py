"""The memory of `tierd replay`, and a seek of `tierd cat`. See also `bench.replay` and `bench.reading`."""

import json
from collections.abc import Iterator
from dataclasses import replace

import click

from bench import servers
from bench.archive import topics
from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.scale_rows import FACTOR
from bench.archive.testbed import Testbed, open_testbed
from bench.archive.topics import PREFIX, check_equal
from bench.archive.workload import TOPIC
from bench.measure import MIB

MEMORY_TARGET_MIB = 400
MEMORY_GROWTH_TARGET = 1.25
_CAT_RECORDS = 10
_CAT_TARGET_MIB = 16
_CAT_POSITIONS = (0.1, 0.5, 0.9)


def measure_replay_memory(testbed: Testbed) -> Iterator[Figure]:
    """Compare the peak memory of `tierd replay` with that for `FACTOR` times the segments."""
    shape = replace(testbed.scenario.shape, segments=testbed.scenario.shape.segments * FACTOR)
    if not servers.has_kafka():
        click.echo("skipping tierd replay: a real Kafka needs Java 25 and Maven", err=True)
        return
    small_mib = _measure_replay(testbed).peak_mib
    with open_testbed(replace(testbed.scenario, shape=shape), testbed.options) as large:
        peak_mib = _measure_replay(large).peak_mib
    details = f"{small_mib:.0f} to {peak_mib:.0f} MiB"
    yield large.figure("replay-memory", "peak MiB", peak_mib, MEMORY_TARGET_MIB)
    yield large.figure("replay-memory", "growth", peak_mib / small_mib, MEMORY_GROWTH_TARGET, details)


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


def _measure_replay(testbed: Testbed) -> Measurement:
    _archive_topic(testbed)
    with servers.kafka(testbed.directory / "kafka") as kafka:
        assert kafka is not None
        measurement, output = _run(testbed, "replay-memory", "replay", "--bootstrap", kafka.address)
    check_equal("replayed records", json.loads(output)["records"], testbed.workload.total_records)
    return measurement


def _run(testbed: Testbed, row: str, command: str, *arguments: str) -> tuple[Measurement, str]:
    words = [command, TOPIC, "--remote", testbed.store.url(PREFIX), *testbed.set_arguments, "--json", *arguments]
    with testbed.measure(row, None) as measurement:
        return measurement, testbed.run_command(measurement, *words, profile_as=row)

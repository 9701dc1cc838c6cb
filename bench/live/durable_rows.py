"""The rate and latency of writes that are flushed before they are acknowledged, compared with Kafka and the disk."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.archive.results import Figure
from bench.archive.testbed import Testbed
from bench.live import java_clients, raw_clients
from bench.live.brokers import FLUSHING_KAFKA, KAFKA, TIERD, Brokers, list_values
from bench.live.java_clients import JavaClients
from bench.measure import GIB, alternate
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S

_WARM_UP_S = INTERVAL_S
"""The first WAL object of a partition also makes its new files durable."""
_STEADY_S = INTERVAL_S
_RECORDS, _UNTHROTTLED_LIMIT_S = 1_500_000, 10
_KAFKA_WARM_UP_RUNS = 2
_FLUSH_DELAY_US = 1_000
_LARGE_BATCH_BYTES, _LARGE_TOTAL_BYTES = 256 << 10, 2 * GIB
_DISK = "disk"


class _DurableRun(NamedTuple):
    median_ms: float
    p99_ms: float
    cores: float
    records_per_s: int


class _SlowFlushRun(NamedTuple):
    median_ms: float
    p99_ms: float
    flushes_per_s: float


def measure_durable(
    brokers: Brokers, scale: float, partition_counts: Sequence[int] = (1, 100, 1_000)
) -> Iterator[Figure]:
    names = [TIERD, KAFKA, FLUSHING_KAFKA] if brokers.with_kafka else [TIERD]
    with _run_warm_jvm(brokers.testbed, scale) as jvm:
        for _ in range(_KAFKA_WARM_UP_RUNS if brokers.with_kafka else 0):
            _run_durable(brokers, jvm, KAFKA, 100, scale)
        for partitions in partition_counts:
            brokers.testbed.case = f"{partitions:,} partitions"
            steps = {name: partial(_run_durable, brokers, jvm, name, partitions, scale) for name in names}
            yield from _report_durable(brokers, partitions, alternate(steps, brokers.runs))


def _report_durable(brokers: Brokers, partitions: int, measured: Mapping[str, list[_DurableRun]]) -> Iterator[Figure]:
    for measure, field, targets in (
        ("p50 ms", "median_ms", {}),
        ("p99 ms", "p99_ms", {KAFKA: 1.5}),
        ("cores", "cores", {}),
        ("records/s", "records_per_s", {KAFKA: 1, FLUSHING_KAFKA: 3 if partitions >= 100 else None}),
    ):
        values = {name: [getattr(run, field) for run in runs] for name, runs in measured.items()}
        ours, is_rate = values.pop(TIERD), field == "records_per_s"
        yield brokers.report_median("durable", measure, ours)
        for name, theirs in values.items():
            target = targets.get(name)
            yield brokers.report_ratio("durable", f"{measure} / {name}", ours, theirs, target, is_minimum=is_rate)


def _run_durable(brokers: Brokers, jvm: JavaClients, name: str, partitions: int, scale: float) -> _DurableRun:
    testbed, label = brokers.testbed, f"durable-{name.replace(' ', '-')}-{partitions}"
    with brokers.open_topic(name, partitions) as (broker, topic), jvm.connect(broker.address, topic):
        os.sync()
        jvm.send_steadily(_WARM_UP_S * min(scale, 1))
        with testbed.measure(f"{label}-steady", broker.pid, syncs=False) as used:
            steady = jvm.send_steadily(_STEADY_S * scale)
        with testbed.measure(f"{label}-unthrottled", broker.pid):
            unthrottled = jvm.send_unthrottled(round(_RECORDS * scale), _UNTHROTTLED_LIMIT_S * scale)
    return _DurableRun(steady.median_ms, steady.p99_ms, used.cpu_s / used.seconds, unthrottled.records_per_s)


@contextmanager
def _run_warm_jvm(testbed: Testbed, scale: float) -> Iterator[JavaClients]:
    """The warm-up has a daemon of its own, because a measured one would still be uploading these records."""
    with java_clients.run_jvm() as jvm:
        with testbed.serve("warm-up", "--set=tierd.acks.durability=cache", remote=False) as daemon:
            clients.create_topic(daemon.address, 10)
            with jvm.connect(daemon.address, clients.TOPIC):
                jvm.send_unthrottled(round(_RECORDS * min(scale, 1)), _UNTHROTTLED_LIMIT_S)
        shutil.rmtree(daemon.data)
        yield jvm


def measure_slow_flush(
    brokers: Brokers, scale: float, partition_counts: Sequence[int] = (100, 1_000)
) -> Iterator[Figure]:
    testbed = brokers.testbed
    with _run_warm_jvm(testbed, scale) as jvm:
        for partitions in partition_counts:
            testbed.case = f"{partitions:,} partitions, {_FLUSH_DELAY_US / 1000:g} ms more per flush"
            run = partial(_run_slow_flush, brokers, jvm, partitions, scale)
            measured = alternate({"slow": partial(run, _FLUSH_DELAY_US), "normal": partial(run, 0)}, brokers.runs)
            for measure, field, target in (("p50", "median_ms", None), ("p99", "p99_ms", 3)):
                slow, normal = ([getattr(run, field) for run in runs] for runs in measured.values())
                details = f"{list_values(slow)} against {list_values(normal)}"
                yield testbed.figure(
                    "slow-flush", f"added {measure} ms", median(slow) - median(normal), target, details
                )
            slow, normal = ([run.flushes_per_s for run in runs] for runs in measured.values())
            details = f"{list_values(slow)}; {list_values(normal)} without the delay"
            yield testbed.figure("slow-flush", "flushes/s", median(slow), 1_000, details)


def _run_slow_flush(brokers: Brokers, jvm: JavaClients, partitions: int, scale: float, delay_us: int) -> _SlowFlushRun:
    directory = Path(tempfile.mkdtemp(dir=brokers.testbed.directory))
    library, source = directory / "slow_flush.so", Path(__file__).with_name("slow_flush.c")
    macros = f"-DDELAY_US={delay_us}", f'-DCOUNTS_DIRECTORY="{directory}"'
    subprocess.run(["gcc", "-O2", "-shared", "-fPIC", *macros, "-o", library, source], check=True)

    def count_flushes() -> int:
        return int.from_bytes((directory / str(broker.pid)).read_bytes(), sys.byteorder)

    with (
        brokers.open_topic(TIERD, partitions, {"LD_PRELOAD": str(library)}) as (broker, topic),
        jvm.connect(broker.address, topic),
    ):
        os.sync()
        jvm.send_steadily(_WARM_UP_S * min(scale, 1))
        with brokers.testbed.measure(f"slow-flush-{delay_us}us-{partitions}", broker.pid, syncs=False) as used:
            before = count_flushes()
            steady = jvm.send_steadily(_STEADY_S * scale)
            flushes = count_flushes() - before
    return _SlowFlushRun(steady.median_ms, steady.p99_ms, flushes / used.seconds)


def measure_large(brokers: Brokers, scale: float) -> Iterator[Figure]:
    """It is enough to meet one of the two targets."""
    testbed, batches = brokers.testbed, round(_LARGE_TOTAL_BYTES * scale / _LARGE_BATCH_BYTES)
    testbed.case = f"batches of {_LARGE_BATCH_BYTES >> 10} KiB"

    def produce(name: str) -> float:
        with brokers.open_topic(name, 1) as (broker, topic), testbed.measure(f"large-{name}", broker.pid):
            return testbed.run_client(raw_clients.produce_batches, broker.address, topic, _LARGE_BATCH_BYTES, batches)

    steps = {TIERD: partial(produce, TIERD), _DISK: partial(_append_and_flush, testbed.directory, batches)}
    if brokers.with_kafka:
        steps[KAFKA] = partial(produce, KAFKA)
        for _ in range(_KAFKA_WARM_UP_RUNS):
            produce(KAFKA)
    rates = alternate(steps, brokers.runs)
    yield brokers.report_median("large", "MB/s", rates[TIERD])
    for name, target in ((KAFKA, 1.5), (_DISK, 0.8)):
        if name in rates:
            yield brokers.report_ratio("large", f"MB/s / {name}", rates[TIERD], rates[name], target, is_minimum=True)


def _append_and_flush(directory: Path, writes: int) -> float:
    """Append to a new file with a flush after each write, and return the rate in MB/s."""
    batch = os.urandom(_LARGE_BATCH_BYTES)
    os.sync()
    with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as file:
        start_s = time.monotonic()
        for _ in range(writes):
            file.write(batch)
            os.fdatasync(file)
        return writes * len(batch) / 1e6 / (time.monotonic() - start_s)

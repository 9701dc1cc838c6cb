"""Consumers with default settings read evicted partitions at 1 MiB/s, from a rate limit or from a slow bucket."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import median

from confluent_kafka import Consumer, TopicPartition

from bench.archive.results import Figure
from bench.archive.testbed import Testbed
from bench.archive.topics import PREFIX
from bench.archive.workload import TOPIC
from bench.measure import MIB
from bench.remote_reads import cold_cache
from kit.clients import java_consumer
from kit.clients.java_consumer import Consumption, Received
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon

CLIENTS = ("librdkafka", "Java")
RATE_BYTES_PER_S = MIB
_CAUSES = ("limit", "slow bucket")
_LIVE = "live"
_MIN_RATE_PERCENT = 80
_MAX_PAUSE_S = 10
_MAX_LIVE_DELAY_MS = 250


@dataclass(slots=True)
class _SlowRun:
    daemon: Daemon
    errors: int = 0
    """Failed remote reads, plus the seconds in which the daemon reported a problem. Clients retry both silently."""


def measure_rate(testbed: Testbed, row: str, clients: Sequence[str], seconds: int) -> Iterator[Figure]:
    """The rate counts whole batches, from the consumer's first fetch to its last record."""
    workload = testbed.workload
    cold_cache.archive_and_evict(testbed, PREFIX)
    for cause in _CAUSES:
        for client in clients:
            with _serve_slowly(testbed, cause) as run:
                start_ms, records = _consume(testbed, client, run.daemon, [TOPIC], seconds)
            times_ms = [start_ms, *(record.time_ms for record in records)]
            size_bytes = len(records) * workload.batch_bytes / workload.batch_records
            percent = 100 * size_bytes * 1000 / max(1, times_ms[-1] - start_ms) / RATE_BYTES_PER_S
            if len(records) < workload.total_records:
                times_ms.append(start_ms + 1000 * seconds)
            pause_s = max(after - before for before, after in pairwise(times_ms)) / 1000
            case, partitions = f"{cause}, {client}", len({record.partition for record in records})
            rate = testbed.figure(row, f"{case}: % of the rate", percent, _MIN_RATE_PERCENT, f"{partitions} partitions")
            yield replace(rate, is_minimum=True)
            yield testbed.figure(row, f"{case}: longest pause, s", pause_s, _MAX_PAUSE_S)
            yield testbed.figure(row, f"{case}: errors", run.errors, 0)


def measure_live_delay(testbed: Testbed, seconds: int) -> Iterator[Figure]:
    """One consumer reads the evicted partitions and a local one, which gets a record every 10 ms.

    The first local record is reported separately, because its delay includes the startup of the client.
    """
    cold_cache.archive_and_evict(testbed, PREFIX)
    for number, (cause, client) in enumerate((cause, client) for cause in _CAUSES for client in CLIENTS):
        topic = f"{_LIVE}{number}"
        with _serve_slowly(testbed, cause) as run:
            daemon_ops.create(run.daemon, topic)
            with java_consumer.keep_busy(run.daemon.address, topic):
                start_ms, records = _consume(testbed, client, run.daemon, [TOPIC, topic], seconds)
        live = [record for record in records if record.topic == topic]
        end_ms = start_ms + 1000 * seconds
        first_ms, last_ms = (live[0].time_ms, live[-1].time_ms) if live else (end_ms, start_ms)
        delays_ms = [record.time_ms - record.timestamp_ms for record in live if record.timestamp_ms >= first_ms]
        longest_ms = max([*delays_ms, end_ms - last_ms])
        details = (
            f"median {median(delays_ms or [longest_ms]):.0f} ms; first record after {first_ms - start_ms} ms; "
            f"{len(records) - len(live)} remote records"
        )
        case = f"{cause}, {client}"
        yield testbed.figure("live", f"{case}: longest local delay, ms", longest_ms, _MAX_LIVE_DELAY_MS, details)
        yield testbed.figure("live", f"{case}: errors", run.errors, 0)


@contextmanager
def _serve_slowly(testbed: Testbed, cause: str) -> Iterator[_SlowRun]:
    if cause == "limit":
        arguments, network = ["--set", f"remote.download.bytes.per.second={RATE_BYTES_PER_S}"], testbed.network
    else:
        arguments, network = [], replace(testbed.network, total_download_mb_per_s=RATE_BYTES_PER_S / 1e6)
    with cold_cache.serve(testbed, PREFIX, *arguments) as daemon, testbed.measure("slow", None, network):
        run, stopped = _SlowRun(daemon), threading.Event()

        def watch_health() -> None:
            while not stopped.wait(1):
                run.errors += daemon.status()["health"]["status"] != "ok"

        thread = threading.Thread(target=watch_health)
        thread.start()
        try:
            yield run
        finally:
            stopped.set()
            thread.join()
        run.errors += daemon.log.read_text().count("remote read failed")
    daemon.log.unlink()


def _consume(testbed: Testbed, client: str, daemon: Daemon, topics: Sequence[str], seconds: int) -> Consumption:
    if client == "Java":
        return java_consumer.consume(daemon.address, topics, seconds)
    return testbed.run_client(_consume_with_librdkafka, daemon.address, topics, seconds)


def _consume_with_librdkafka(address: str, topics: Sequence[str], seconds: int) -> Consumption:
    with closing(
        Consumer({"bootstrap.servers": address, "group.id": "bench", "enable.auto.commit": False})
    ) as consumer:
        known = consumer.list_topics(timeout=60).topics
        assignment = [TopicPartition(topic, index, 0) for topic in topics for index in known[topic].partitions]
        start_ms, records = _now_ms(), []
        consumer.assign(assignment)
        while _now_ms() < start_ms + 1000 * seconds:
            if (message := consumer.poll(0.1)) is None:
                continue
            if message.error() is not None:
                raise RuntimeError(f"the consumer received an error: {message.error()}")
            place = str(message.topic()), message.partition() or 0, message.offset() or 0
            records.append(Received(_now_ms(), *place, message.timestamp()[1], len(message), 0))
        return Consumption(start_ms, records)


def _now_ms() -> int:
    return time.time_ns() // 10**6

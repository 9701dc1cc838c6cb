"""Runs and measures the steps that the rows share: a catch-up, a replay, and their baselines."""

import json
import shutil
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from statistics import median

from bench.archive import consumer
from bench.archive.results import MEMORY_TARGET_MIB, Figure, Measurement, format_requests
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.archive.usage import ProcessTreeMonitor, attach_profiler
from bench.mirror import source
from bench.traffic.orders import Orders
from kit.servers.daemon import Daemon


@dataclass(frozen=True)
class TrafficRunner:
    testbed: Testbed
    address: str
    """Of the Kafka broker."""
    runs: int

    @contextmanager
    def serve(self, topic: str, *settings: str) -> Iterator[Daemon]:
        """Run a new mirror of *topic*. The name of its data directory is also its prefix in the bucket."""
        options = ["--mode", "mirror", "--bootstrap", self.address, f"--set=mirror.topics.include={topic}"]
        with self.testbed.serve(uuid.uuid4().hex[:8], *options, *(f"--set={text}" for text in settings)) as daemon:
            yield daemon
        shutil.rmtree(daemon.data)

    def catch_up(self, topic: str, orders: Orders, *settings: str) -> tuple[Measurement, str]:
        """Measure from the launch of a mirror until `copy --wait --roll` returns. Also return the archive's prefix."""
        with self.testbed.measure("catch-up", None) as used:
            started_s = time.perf_counter()
            with self.serve(topic, *settings) as daemon:
                with (
                    attach_profiler(self.testbed.options.profiler, "catch-up", daemon.pid),
                    closing(ProcessTreeMonitor(daemon.pid)) as monitor,
                ):
                    self.testbed.run_command(used, "copy", "--wait", "--roll", *daemon.location_args)
                    used.seconds = time.perf_counter() - started_s
                uploaded = sum(row["copied_to"] for row in daemon.status()["partitions"])
        check_equal("uploaded records", uploaded, orders.records)
        used.cpu_s += monitor.lifetime_cpu_s
        used.peak_mib = monitor.peak_mib
        return used, daemon.data.name

    def replay(self, prefix: str, topic: str, orders: Orders) -> Measurement:
        """Measure `tierd replay`, with its launch, into an empty topic."""
        with source.create_topics(self.address, [orders.partitions]) as (target,):
            words = "replay", topic, "--bootstrap", self.address, "--to-topic", target, "--json"
            used, output = self.read_archive(prefix, *words)
        check_equal("replayed records", json.loads(output)["records"], orders.records)
        return used

    def consume(self, topic: str, orders: Orders) -> Measurement:
        """Measure a confluent-kafka consumer that only reads the records."""
        arguments = self.address, topic, orders.partitions, orders.partition_records
        return Measurement(seconds=self.testbed.run_client(consumer.replay, *arguments))

    def produce(self, orders: Orders) -> Measurement:
        """Measure a loop that sends the batches from memory into an empty topic."""
        with (
            source.create_topics(self.address, [orders.partitions]) as (target,),
            self.testbed.measure("baseline", None) as used,
        ):
            orders.fill(self.address, target)
        return used

    def read_archive(self, prefix: str, *words: str) -> tuple[Measurement, str]:
        location = "--remote", self.testbed.store.url(prefix), *self.testbed.set_arguments
        with self.testbed.measure(words[0], None) as used:
            output = self.testbed.run_command(used, *words, *location, profile_as=words[0])
        return used, output

    def report_seconds(self, row: str, measure: str, runs: Sequence[Measurement]) -> Figure:
        details = f"{median(run.cpu_s for run in runs):.2f} CPU s, {format_requests(runs[-1].traffic)}"
        return self.testbed.figure(row, f"{measure}, seconds", median_seconds(runs), None, details)

    def report_memory(self, row: str, measure: str, runs: Sequence[Measurement]) -> Figure:
        return self.testbed.figure(row, f"{measure}, peak MiB", max(run.peak_mib for run in runs), MEMORY_TARGET_MIB)


def median_seconds(runs: Sequence[Measurement]) -> float:
    return median(run.seconds for run in runs)

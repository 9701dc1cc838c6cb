"""Runs the same step with the current source and with the release, in turns, and compares the medians."""

import json
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import click

from bench.archive.results import MEMORY_TARGET_MIB, Figure, Measurement, format_requests
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.archive.usage import ProcessTreeMonitor, attach_profiler
from bench.mirror import source
from bench.release import CURRENT, RELEASE, select_source
from bench.traffic.orders import Orders
from kit.servers.daemon import Daemon

Runs = Mapping[str, Sequence[Measurement]]
"""The runs of CURRENT and of RELEASE."""


@dataclass(frozen=True)
class Versions:
    testbed: Testbed
    address: str
    """Of the Kafka broker."""
    sources: Mapping[str, Path]
    runs: int

    def alternate(self, step: Callable[[str], Measurement]) -> Runs:
        """Call *step* with the name of each version in turn, while that version is selected."""
        measured: dict[str, list[Measurement]] = {version: [] for version in self.sources}
        for _ in range(self.runs):
            for version, directory in self.sources.items():
                select_source(self.testbed, directory)
                used = step(version)
                click.echo(f"{version}: {used.seconds:.2f} s, {used.cpu_s:.2f} CPU s", err=True)
                measured[version].append(used)
        return measured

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

    def read_archive(self, prefix: str, *words: str) -> tuple[Measurement, str]:
        location = "--remote", self.testbed.store.url(prefix), *self.testbed.set_arguments
        with self.testbed.measure(words[0], None) as used:
            output = self.testbed.run_command(used, *words, *location, profile_as=words[0])
        return used, output

    def compare_times(self, row: str, measure: str, runs: Runs, target: float | None) -> Figure:
        current_s, release_s = median_seconds(runs[CURRENT]), median_seconds(runs[RELEASE])
        details = " against ".join(_describe(runs[version]) for version in (CURRENT, RELEASE))
        return self.testbed.figure(row, f"{measure}, time / release", current_s / release_s, target, details)

    def report_memory(self, row: str, measure: str, runs: Runs) -> Figure:
        current_mib, release_mib = (max(run.peak_mib for run in runs[version]) for version in (CURRENT, RELEASE))
        details = f"release {release_mib:.0f}"
        return self.testbed.figure(row, f"{measure}, peak MiB", current_mib, MEMORY_TARGET_MIB, details)


def median_seconds(runs: Sequence[Measurement]) -> float:
    return median(run.seconds for run in runs)


def _describe(runs: Sequence[Measurement]) -> str:
    cpu_s = median(run.cpu_s for run in runs)
    return f"{median_seconds(runs):.2f} s ({cpu_s:.2f} CPU s, {format_requests(runs[-1].traffic)})"

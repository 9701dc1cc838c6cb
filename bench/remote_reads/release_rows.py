"""Startup and unthrottled remote reads, as ratios to a release that is taken from the git history.

Each version writes its own data. Their runs alternate, and the figures are medians.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from statistics import median

from bench.archive import consumer
from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.testbed import Testbed
from bench.archive.workload import TOPIC
from bench.release import check_out, select_source
from bench.remote_reads import cold_cache

TARGET_RATIO = 1.1


def measure_against_release(testbed: Testbed, commit: str, runs: int) -> Iterator[Figure]:
    workload = testbed.workload
    starts_s: dict[str, list[float]] = defaultdict(list)
    reads: dict[str, list[Measurement]] = defaultdict(list)
    with check_out(commit) as sources:
        for name, source in sources.items():
            select_source(testbed, source)
            cold_cache.archive_and_evict(testbed, name)
        for _ in range(runs):
            for name, source in sources.items():
                select_source(testbed, source)
                testbed.store.reset(testbed.network)
                started_s = time.perf_counter()
                with cold_cache.serve(testbed, name) as daemon:
                    starts_s[name].append(time.perf_counter() - started_s)
                    with testbed.measure("release", daemon.pid) as read:
                        arguments = daemon.address, TOPIC, workload.shape.partitions, workload.partition_records
                        read.seconds = testbed.run_client(consumer.replay, *arguments)
                    reads[name].append(read)

    def compare(measure: str, current_s: float, release_s: float, target: float | None, note: str = "") -> Figure:
        details = f"{current_s:.2f} s against {release_s:.2f} s{note}"
        return testbed.figure("release", f"{measure}, ratio to {commit}", current_s / release_s, target, details)

    requests = "; " + " against ".join(format_requests(reads[name][-1].traffic) for name in sources)
    current_s, release_s = (median(read.seconds for read in reads[name]) for name in sources)
    yield compare("Remote read", current_s, release_s, TARGET_RATIO, requests)
    current_s, release_s = (median(read.cpu_s for read in reads[name]) for name in sources)
    yield compare("Its CPU time", current_s, release_s, None)
    yield compare("Startup", median(starts_s["current"]), median(starts_s["release"]), TARGET_RATIO)

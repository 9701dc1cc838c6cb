"""The rows that rewrite a topic in the bucket: merge, compact and quiet."""

import json
import time
from collections.abc import Iterator
from itertools import batched

from bench import raw_client
from bench.archive import baseline, topics
from bench.archive.results import Comparison, Figure, Measurement
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC, Workload
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.crc import crc32c

_PREFIX = "rewritten"
_TARGET_RATIO = 1.5
_QUIET_HOURS = 365 * 24


def measure_merge(testbed: Testbed) -> Iterator[Comparison]:
    with testbed.serve(_PREFIX) as daemon:
        topics.create_topic(daemon, testbed.workload)
        testbed.workload.produce(daemon.address)
        yield _measure_rewrite(testbed, daemon, "merge", removed_records=0)


def measure_compaction(testbed: Testbed) -> Iterator[Comparison]:
    """Compact a topic that has two values of each key, which is when the default dirty ratio does."""
    workload = testbed.workload
    with testbed.serve(_PREFIX) as daemon:
        topics.create_topic(daemon, workload)
        daemon_ops.alter(daemon, TOPIC, cleanup_policy="compact", min_cleanable_dirty_ratio="1")
        raw_client.send_produce_frames(daemon.address, TOPIC, _iter_updates(workload))
        superseded = workload.partition_batches // 2 * workload.batch_records * workload.shape.partitions
        yield _measure_rewrite(testbed, daemon, "compact", removed_records=superseded)


def measure_quiet_year(testbed: Testbed) -> Iterator[Figure]:
    """Read a year of hourly segments with a consumer, before and after they are merged."""
    first_ms = time.time_ns() // 10**6 - _QUIET_HOURS * HOUR_MS
    sent = [traffic.Message(hour, b"key", bytes(100), first_ms + hour * HOUR_MS) for hour in range(_QUIET_HOURS)]

    def read_all() -> float:
        with testbed.measure("quiet", None) as measurement:
            daemon_ops.read_back(daemon, TOPIC, sent)
        return measurement.seconds

    with testbed.serve(_PREFIX) as daemon:
        daemon_ops.create(daemon, TOPIC, segment_ms=str(HOUR_MS // 2))
        for days in batched(sent, 5 * 24, strict=True):
            traffic.produce_confluent(daemon.address, TOPIC, days, **{"batch.num.messages": 1})
            daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        before_s = read_all()
        output = testbed.run_command(Measurement(), "compact", "--json", *daemon.location_args)
        (result,) = json.loads(output)["partitions"]
        after_s = read_all()
    details = f"{result['segments_before']} segments in {before_s:.1f} s, {result['segments_after']} in {after_s:.1f} s"
    yield testbed.figure("quiet", "read time after merging, over that before", after_s / before_s, 0.1, details)


def _iter_updates(workload: Workload) -> Iterator[bytes]:
    for number in range(workload.partition_batches):
        batch = workload.batch(number).replace(b"key-0000", b"%08d" % (number // 2))
        batch[17:21] = crc32c(memoryview(batch)[21:]).to_bytes(4)
        for partition in range(workload.shape.partitions):
            yield raw_client.produce_frame(TOPIC, bytes(batch), partition)


def _measure_rewrite(testbed: Testbed, daemon: Daemon, row: str, *, removed_records: int) -> Comparison:
    """The baseline downloads the old objects, uploads the new bytes, and downloads those."""
    daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)
    old = topics.list_segment_objects(testbed, _PREFIX)
    with testbed.measure(row, daemon.pid) as measurement:
        result = json.loads(testbed.run_command(measurement, "compact", "--json", *daemon.location_args))
    check_equal("removed records", sum(item["removed_records"] for item in result["partitions"]), removed_records)
    check_equal("rewritten partitions", len(result["partitions"]), testbed.workload.shape.partitions)

    new = {key: size for key, size in testbed.store.list_sizes(_PREFIX).items() if "AAAgen" in key}
    files = testbed.directory / "downloads"
    files.mkdir()
    logs = {key: size for key, size in new.items() if key.endswith(".log")}
    testbed.run_client(baseline.download, testbed.store.bucket, logs, files)
    steps = ((baseline.download, old), (baseline.upload, sorted(files.iterdir())), (baseline.download, new))
    baseline_s = sum(testbed.run_baseline(*step) or 0 for step in steps) + testbed.measure_launch_s("compact")
    return testbed.compare(row, measurement, baseline_s, _TARGET_RATIO)

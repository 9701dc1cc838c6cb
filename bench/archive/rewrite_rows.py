"""The rows that rewrite a topic in the bucket: merge and compact."""

import json
from collections.abc import Iterator

from bench import raw_client
from bench.archive import baseline, topics
from bench.archive.results import Comparison
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC, Workload
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon
from tierd.remote.crc import crc32c

_PREFIX = "rewritten"
_TARGET_RATIO = 1.5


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

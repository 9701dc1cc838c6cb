"""The rows that move a whole topic: copy, evict, replay, verify, restore and import."""

import json
from collections.abc import Collection, Iterator

from bench.archive import baseline, consumer, topics
from bench.archive.results import Comparison, Measurement
from bench.archive.testbed import TARGET_RATIO, Testbed
from bench.archive.topics import PREFIX, check_equal
from bench.archive.workload import TOPIC, Shape
from bench.measure import MIB
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon

LIFECYCLE_ROWS = ("copy", "evict", "replay", "verify", "restore")


def upload_target(shape: Shape) -> float:
    """Return the target ratio of an upload. A small segment needs a fourth request, for its partition's head."""
    return 1.6 if shape.segment_bytes < MIB else TARGET_RATIO


def measure_lifecycle(testbed: Testbed, rows: Collection[str]) -> Iterator[Comparison]:
    """Take one topic through `LIFECYCLE_ROWS`. A step that is not in *rows* runs only if a later one needs it."""
    workload = testbed.workload
    with testbed.serve(PREFIX) as daemon:
        topics.create_topic(daemon, workload)
        if "copy" in rows and workload.shape.segments > 1:
            topics.pause_uploads(daemon)
        workload.produce(daemon.address)
        local_replay_s = _replay(testbed, daemon) if "replay" in rows else 0
        if "copy" in rows:
            yield _measure_copy(testbed, daemon)
        else:
            daemon_ops.copy(daemon, roll=True)
        objects = topics.list_segment_objects(testbed, PREFIX)
        if "evict" in rows:
            yield _measure_evict(testbed, daemon, objects)
        elif "replay" in rows:
            daemon_ops.evict(daemon)
        if "replay" in rows:
            yield _measure_replay(testbed, daemon, objects, local_replay_s)
    if "verify" in rows:
        yield _measure_verify(testbed, objects)
    if "restore" in rows:
        yield _measure_restore(testbed, objects)


def measure_import(testbed: Testbed) -> Iterator[Comparison]:
    """Import the log directory of a broker that was shut down cleanly."""
    with testbed.serve("source", remote=False) as daemon:
        topics.create_topic(daemon, testbed.workload)
        testbed.workload.produce(daemon.address)
        topics.stop_cleanly(daemon)
    baseline_s = testbed.run_baseline(
        baseline.upload, topics.list_segments(daemon.data), plus_s=testbed.measure_launch_s("import")
    )
    state = testbed.directory / "import-state"
    measurement, _ = _measure_offline(testbed, "import", "imported", "--from", str(daemon.data), "--state", str(state))
    topics.list_segment_objects(testbed, "imported")
    yield testbed.compare("import", measurement, baseline_s, upload_target(testbed.workload.shape))


def _measure_copy(testbed: Testbed, daemon: Daemon) -> Comparison:
    # With several segments, the daemon was paused. It would upload while the command loads, so none is launched.
    paused = testbed.workload.shape.segments > 1
    launch_s = 0 if paused else testbed.measure_launch_s("copy")
    baseline_s = testbed.run_baseline(baseline.upload, topics.list_segments(daemon.data), plus_s=launch_s)
    with testbed.measure("copy", daemon.pid) as measurement:
        if paused:
            topics.resume_and_copy(daemon)
        else:
            testbed.run_command(measurement, "copy", "--wait", "--roll", *daemon.location_args)
    topics.check_offsets(daemon, testbed.workload, "copied_to")
    return testbed.compare("copy", measurement, baseline_s, upload_target(testbed.workload.shape))


def _measure_evict(testbed: Testbed, daemon: Daemon, objects: dict[str, int]) -> Comparison:
    prefixes = sorted({key.rpartition("/")[0] + "/" for key in objects})
    baseline_s = testbed.run_baseline(baseline.list_prefixes, prefixes, plus_s=testbed.measure_launch_s("evict"))
    with testbed.measure("evict", daemon.pid) as measurement:
        testbed.run_command(measurement, "evict", *daemon.location_args)
    topics.check_offsets(daemon, testbed.workload, "local_start")
    return testbed.compare("evict", measurement, baseline_s)


def _measure_replay(testbed: Testbed, daemon: Daemon, objects: dict[str, int], local_replay_s: float) -> Comparison:
    topics.check_offsets(daemon, testbed.workload, "local_start")
    baseline_s = testbed.run_baseline(baseline.download, objects, plus_s=local_replay_s)
    with testbed.measure("replay", daemon.pid) as measurement:
        measurement.seconds = _replay(testbed, daemon)
    return testbed.compare("replay", measurement, baseline_s)


def _measure_verify(testbed: Testbed, objects: dict[str, int]) -> Comparison:
    baseline_s = testbed.run_baseline(baseline.download, objects, plus_s=testbed.measure_launch_s("verify"))
    measurement, output = _measure_offline(testbed, "verify", PREFIX, "--deep")
    report, shape = json.loads(output), testbed.workload.shape
    checked_segments = sum(partition["looked_into"] for partition in report["partitions"])
    check_equal("verified segments", checked_segments, shape.partitions * shape.segments)
    if report["bytes"] < sum(size for key, size in objects.items() if key.endswith(".log")):
        raise RuntimeError(f"verify read only {report['bytes']} bytes")
    return testbed.compare("verify", measurement, baseline_s)


def _measure_restore(testbed: Testbed, objects: dict[str, int]) -> Comparison:
    downloads, restored = testbed.directory / "downloads", testbed.directory / "restored"
    downloads.mkdir()
    baseline_s = testbed.run_baseline(baseline.download, objects, downloads, plus_s=testbed.measure_launch_s("restore"))
    measurement, _ = _measure_offline(testbed, "restore", PREFIX, "--to", str(restored))
    restored_bytes = sum(path.stat().st_size for path in topics.list_segments(restored))
    check_equal("restored bytes", restored_bytes, testbed.workload.total_bytes)
    return testbed.compare("restore", measurement, baseline_s)


def _measure_offline(testbed: Testbed, command: str, prefix: str, *arguments: str) -> tuple[Measurement, str]:
    """Measure a command that accesses the bucket itself, and return its JSON output too."""
    words = [command, "--remote", testbed.store.url(prefix), *testbed.set_arguments, "--json", *arguments]
    with testbed.measure(command, None) as measurement:
        return measurement, testbed.run_command(measurement, *words, profile_as=command)


def _replay(testbed: Testbed, daemon: Daemon) -> float:
    workload = testbed.workload
    return testbed.run_client(
        consumer.replay, daemon.address, TOPIC, workload.shape.partitions, workload.partition_records
    )

"""Steps and checks that several rows share."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic

from bench.archive.testbed import STEP_TIMEOUT_S, Testbed
from bench.archive.workload import TOPIC, Workload
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon
from tierd.cli.common.control_client import send_request

PREFIX = "data"
"""The name of the daemon's data directory, and its prefix in the bucket."""


def create_topic(daemon: Daemon, workload: Workload, topic: str = TOPIC) -> None:
    """Create an empty topic, and wait until its metadata is in the bucket."""
    new_topic = NewTopic(topic, workload.shape.partitions, 1, config=workload.topic_config)
    admin = AdminClient({"bootstrap.servers": daemon.address, "log_level": 3, "socket.timeout.ms": 300_000})
    admin.create_topics([new_topic], operation_timeout=300)[topic].result(STEP_TIMEOUT_S)
    if daemon.remote is not None:
        daemon_ops.copy(daemon)


@contextmanager
def serve_evicted(testbed: Testbed) -> Iterator[Daemon]:
    """Run a daemon that has the whole workload in the bucket, and nothing on disk or in its cache."""
    with testbed.serve(PREFIX) as daemon:
        create_topic(daemon, testbed.workload)
        testbed.workload.produce(daemon.address)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        check_offsets(daemon, testbed.workload, "local_start")
        yield daemon
        stop_cleanly(daemon)


def stop_cleanly(daemon: Daemon) -> None:
    check_equal("exit code of the daemon", daemon.stop(timeout_s=STEP_TIMEOUT_S), 0)


def pause_uploads(daemon: Daemon) -> None:
    send_request(daemon.control, "pause", why="benchmark setup", since_ms=0)


def resume_and_copy(daemon: Daemon) -> None:
    """End a pause, and wait until all records are in the bucket."""
    send_request(daemon.control, "resume")
    daemon_ops.copy(daemon, roll=True)


def list_segments(log_dir: Path) -> list[Path]:
    """Return the topic's segment files that contain records."""
    return [path for path in sorted(log_dir.glob(f"{TOPIC}-*/*.log")) if path.stat().st_size]


def list_segment_objects(testbed: Testbed, prefix: str) -> dict[str, int]:
    """Return the sizes of the topic's objects. Raise unless each segment of the workload has its three."""
    sizes = {key: size for key, size in testbed.store.list_sizes(prefix).items() if key.startswith(f"{prefix}/{TOPIC}")}
    shape = testbed.workload.shape
    check_equal("segment objects in the bucket", len(sizes), 3 * shape.partitions * shape.segments)
    return sizes


def check_offsets(daemon: Daemon, workload: Workload, field: str, topic: str = TOPIC) -> None:
    """Raise unless *field* of `tierd status` is the end offset in every partition."""
    offsets = [row[field] for row in daemon.status()["partitions"] if row["topic"] == topic]
    check_equal(
        f"partitions whose {field} is the end", offsets.count(workload.partition_records), workload.shape.partitions
    )


def check_equal(what: str, found: int, expected: int) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: expected {expected}, found {found}")

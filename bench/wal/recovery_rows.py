"""What is lost with the host, and how long a recovery from the WAL takes."""

import shutil
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from bench.archive import baseline
from bench.archive.results import Comparison, Figure, Measurement
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.archive.usage import ProcessTreeMonitor
from bench.traffic.orders import LARGE_BATCHES, SMALL_BATCHES, Orders
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S, WITH_WAL
from kit.servers.daemon import Daemon

_RECOVER = "--recover", "--take-over"
_PARTITIONS = 12
_OBJECTS_PER_HOUR = 3_600 // INTERVAL_S
_UPLOAD_ON_DEMAND = "--set=remote.wal.interval.ms=1h", "--set=remote.wal.acks.interval.ms=10"
"""The producer starts each upload, so the objects do not depend on the speed of the machine."""


def measure_loss(testbed: Testbed, scale: float) -> Iterator[Figure]:
    """The kills are spread over an interval."""
    rounds = max(round(5 * scale), 1)
    for durability, target_s in (("disk", INTERVAL_S + 5), ("bucket", 0)):
        testbed.case = f"tierd.acks.durability={durability}"
        lost_s = [_lose_host(testbed, durability, INTERVAL_S * (1 + number / rounds)) for number in range(rounds)]
        details = ", ".join(f"{seconds:.1f}" for seconds in lost_s)
        yield testbed.figure("loss", "oldest lost acknowledgment, s", max(lost_s), target_s, details)


def measure_recovery(testbed: Testbed, scale: float) -> Iterator[Comparison]:
    for orders in (Orders(12, round(400_000 * scale), LARGE_BATCHES), Orders(300, round(2_500 * scale), SMALL_BATCHES)):
        name = _write_wal(testbed, orders, round(scale * _OBJECTS_PER_HOUR))
        objects = testbed.store.list_sizes(f"{name}/tierd/wal")
        testbed.case = f"{len(objects)} objects, {sum(objects.values()) / 1e6:.0f} MB, {orders}"
        target = testbed.directory / f"{name}-restored"
        target.mkdir()
        baseline_s = testbed.run_baseline(
            baseline.download, objects, target, plus_s=testbed.measure_launch_s("restore")
        )
        shutil.rmtree(target)
        location = "--remote", testbed.store.url(name), *testbed.set_arguments
        with testbed.measure("restore", None) as used:
            testbed.run_command(used, "restore", "--to", str(target), *location, profile_as="restore")
        restored_bytes = sum(path.stat().st_size for path in target.glob(f"{clients.TOPIC}-*/*.log"))
        check_equal("restored bytes", restored_bytes, round(orders.size_mb * 1e6))
        shutil.rmtree(target)
        yield testbed.compare("restore", used, baseline_s, 2)
        yield testbed.compare("serve --recover", _time_takeover(testbed, name, orders), baseline_s, 2)


def _lose_host(testbed: Testbed, durability: str, duration_s: float) -> float:
    """Return the seconds between the first acknowledgment of a lost record and the kill."""
    name = uuid.uuid4().hex[:8]
    with testbed.serve(name, *WITH_WAL) as daemon, testbed.measure("loss", None):
        testbed.run_client(clients.create_topic, daemon.address, _PARTITIONS, durability)
        pids = *daemon.tierer_pids(), daemon.pid
        times = testbed.run_client(clients.time_records, daemon.address, _PARTITIONS, duration_s, pids)
    shutil.rmtree(daemon.data)
    shutil.rmtree(daemon.control.parent)
    with testbed.serve(name, *WITH_WAL, *_RECOVER) as daemon:
        ends = _read_ends(daemon)
    lost = (age_s for (partition, offset), (_, age_s) in times.items() if offset >= ends.get(partition, 0))
    return max(map(abs, lost), default=0.0)


def _write_wal(testbed: Testbed, orders: Orders, objects: int) -> str:
    """Return the prefix of an archive whose host is lost, and whose records are only in the WAL."""
    name = uuid.uuid4().hex[:8]
    with testbed.serve(name, *_UPLOAD_ON_DEMAND) as daemon:
        testbed.run_client(clients.create_topic, daemon.address, orders.partitions)
        testbed.run_client(clients.produce_objects, daemon.address, orders, objects)
    check_equal("segments", sum(key.endswith(".log") for key in testbed.store.list_sizes(name)), 0)
    shutil.rmtree(daemon.data)
    shutil.rmtree(daemon.control.parent)
    return name


def _time_takeover(testbed: Testbed, name: str, orders: Orders) -> Measurement:
    """Measure from the launch until the daemon serves."""
    with testbed.measure("recover", None) as used:
        started_s = time.perf_counter()
        with testbed.serve(name, *_RECOVER) as daemon:
            used.seconds = time.perf_counter() - started_s
            with closing(ProcessTreeMonitor(daemon.pid)) as monitor:
                used.cpu_s = monitor.lifetime_cpu_s
            used.peak_mib = sum(map(_read_peak_mib, [daemon.pid, *daemon.tierer_pids()]))
            check_equal("recovered records", sum(_read_ends(daemon).values()), orders.records)
    return used


def _read_peak_mib(pid: int) -> float:
    """Return the peak resident memory of a process, without its shared libraries."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return (int(fields["VmHWM"].split()[0]) - int(fields["RssFile"].split()[0])) / 1024


def _read_ends(daemon: Daemon) -> dict[int, int]:
    rows = daemon.status()["partitions"]
    return {row["partition"]: row["copied_to"] or 0 for row in rows if row["topic"] == clients.TOPIC}

"""Watchers on every broker of a real Kafka cluster archive it together, through leader changes and kills."""

import os
import random
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kit.fault_injection import tcp_proxy
from kit.harnesses.bucket import in_s3
from kit.harnesses.daemon_ops import until
from kit.servers import watch_fleet
from kit.workloads import cluster_workload
from kit.workloads.cluster_faults import ClusterFaults
from kit.workloads.cluster_workload import SMALL, WAIT_S, ClusterWorkload
from tierd.base.ids import PartitionId

if TYPE_CHECKING:
    from kit.servers.seaweedfs import SeaweedServer

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3]

MINUTES = float(os.environ.get("STORM_MINUTES", "60"))
SEED = int(os.environ.get("STORM_SEED", "1"))
SETTINGS = {"remote.retry.max.ms": "3s", "tierd.archive.max.age.ms": "2s"}


@pytest.fixture
def faults(tmp_path: Path, weed_server: SeaweedServer) -> Iterator[ClusterFaults]:
    direct = in_s3(weed_server, f"watched-{os.urandom(4).hex()}")
    with tcp_proxy.tcp_proxy_to(weed_server.endpoint) as s3_link:
        remote_bucket = replace(direct, settings=direct.settings | {"remote.s3.endpoint": s3_link.endpoint})
        with (
            watch_fleet.running(tmp_path, remote_bucket, SETTINGS) as running,
            ClusterWorkload(running) as clients,
        ):
            clients.wait_for_records(1_000)
            yield ClusterFaults(running, clients, s3_link, random.Random(SEED))


def check_archive(faults: ClusterFaults, place: Path) -> int:
    """Check that every watcher, the bucket alone and a new Kafka match the cluster; return the record count."""
    running, clients = faults.fleet, faults.clients
    clients.finish()
    for tierd in running.tierds.values():
        clients.compare(tierd.address)
    live = [faults.quiet, faults.unclean]
    for topic in live:
        topic.write(1)
    for topic in (*live, *faults.deleted):
        topic.wait_until_archived()
        topic.wait_until_served()
    until("nothing is pinned any more", lambda: not list(place.glob("node-*/*.tierd-pins/*/*/*.log")), timeout_s=WAIT_S)
    check_segments(faults)
    owned = [name for node in running.tierds[1].status()["fleet"] for name in node["owns"]]
    parts = [*clients.parts, *((topic.name, 0) for topic in (*live, *faults.deleted))]
    assert sorted(owned) == sorted(f"{topic}-{number}" for topic, number in parts)
    for tierd in running.tierds.values():
        assert not [row for row in tierd.status()["failures"] if row["operation"] in ("archive", "upload")]
        assert tierd.stop() == 0
        assert not re.findall(r".*(?:Traceback| critical ).*", tierd.log.read_text())
    running.kafka.kill()
    cluster_workload.verify(running.remote_bucket)
    with cluster_workload.archive(place, running.remote_bucket) as alone:
        clients.compare(alone.address)
        for topic in (*live, *faults.deleted):
            assert topic.is_served_by(alone.address), topic.name
    with cluster_workload.restored(place, running.remote_bucket) as restored:
        for topic in live:
            assert topic.read_log(restored.data) == topic.log, topic.name
            assert topic.is_served_by(restored.address), topic.name
        return clients.compare(restored.address)


def check_segments(faults: ClusterFaults) -> None:
    """Check that the archived segments have no gap or overlap, and that active segments were uploaded in parts."""
    running, clients = faults.fleet, faults.clients
    busy = [running.segments(PartitionId(clients.ids[topic], number)) for topic, number in clients.parts]
    quiet = running.segments(faults.quiet.part)
    for segments in (*busy, quiet, running.segments(faults.unclean.part)):
        assert [segment.base for segment in segments] == [0, *(segment.next_base for segment in segments[:-1])]
    assert len(list(running.kafka.nodes[1].data.glob("quiet-0/*.log"))) == 1 < len(quiet)
    sizes = [segment.size_bytes for segments in busy for segment in segments]
    partial = sum(size < SMALL["internal_segment_bytes"] * 0.8 for size in sizes)  # Kafka closes none this small
    print(f"{partial} of {len(sizes)} segments of the busy topics are partial")
    assert partial


@pytest.mark.timeout(900)
@pytest.mark.full
def test_archive_has_every_record_exactly_once(
    faults: ClusterFaults, tmp_path: Path, report_figure: Callable[[str], None]
) -> None:
    faults.tierd_and_bucket_outage()
    faults.reassign_replica()
    faults.elect_unclean()
    report_figure(
        f"watch mode: {check_archive(faults, tmp_path)} records of a cluster of three, through kills and an outage"
    )


@pytest.mark.chaos
@pytest.mark.run_first
@pytest.mark.timeout(0)
def test_archive_survives_an_hour_of_random_faults(
    faults: ClusterFaults, tmp_path: Path, report_figure: Callable[[str], None]
) -> None:
    end_s = time.monotonic() + 60 * MINUTES
    while time.monotonic() < end_s:
        faults.inject_random()
    report_figure(
        f"watch mode: {check_archive(faults, tmp_path)} records in {MINUTES:g} min through {dict(faults.injected)}; "
        f"elections discarded {faults.discarded} archived records"
    )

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
from kit.workloads.cluster_workload import WAIT_S, ClusterWorkload

if TYPE_CHECKING:
    from kit.servers.seaweedfs import SeaweedServer

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3]

MINUTES = float(os.environ.get("STORM_MINUTES", "60"))
SEED = int(os.environ.get("STORM_SEED", "1"))


@pytest.fixture
def faults(tmp_path: Path, weed_server: "SeaweedServer") -> Iterator[ClusterFaults]:
    direct = in_s3(weed_server, f"watched-{os.urandom(4).hex()}")
    with tcp_proxy.tcp_proxy_to(weed_server.endpoint) as s3_link:
        remote_bucket = replace(direct, settings=direct.settings | {"remote.s3.endpoint": s3_link.endpoint})
        with (
            watch_fleet.running(tmp_path, remote_bucket, {"remote.retry.max.ms": "3s"}) as running,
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
    until("nothing is pinned any more", lambda: not list(place.glob("node-*/*.tierd-pins/*/*/*.log")), timeout_s=WAIT_S)
    owned = [name for node in running.tierds[1].status()["fleet"] for name in node["owns"]]
    assert sorted(owned) == sorted(f"{topic}-{number}" for topic, number in clients.parts)
    for tierd in running.tierds.values():
        assert tierd.stop() == 0
        assert not re.findall(r".*(?:Traceback| critical ).*", tierd.log.read_text())
    running.kafka.kill()
    cluster_workload.verify(running.remote_bucket)
    with cluster_workload.archive(place, running.remote_bucket) as alone:
        clients.compare(alone.address)
    with cluster_workload.restored(place, running.remote_bucket) as restored:
        return clients.compare(restored.address)


@pytest.mark.timeout(900)
def test_archive_has_every_record_exactly_once(
    faults: ClusterFaults, tmp_path: Path, report_figure: Callable[[str], None]
) -> None:
    faults.tierd_and_bucket_outage()
    faults.reassign_replica()
    faults.kill_broker()
    report_figure(
        f"watch mode: {check_archive(faults, tmp_path)} records of a cluster of three, through kills and an outage"
    )


@pytest.mark.chaos
@pytest.mark.timeout(0)
def test_archive_survives_an_hour_of_random_faults(
    faults: ClusterFaults, tmp_path: Path, report_figure: Callable[[str], None]
) -> None:
    end_s = time.monotonic() + 60 * MINUTES
    while time.monotonic() < end_s:
        faults.inject_random()
    report_figure(
        f"watch mode: {check_archive(faults, tmp_path)} records in {MINUTES:g} min through {dict(faults.injected)}"
    )

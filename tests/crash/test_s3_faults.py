"""Under injected S3 faults, no acknowledged record is lost or duplicated, every response is correct, no object is
orphaned, and `verify --deep` passes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kit.fault_injection.s3_fault_plan import Fault, FaultPlan
from kit.servers import seaweedfs
from kit.servers.seaweedfs import SeaweedServer
from kit.workloads.s3_fault_run import LARGE, S3FaultRun

pytestmark = pytest.mark.s3


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("count", "share"), [(200, 0.3), pytest.param(1_000, 0.6, marks=pytest.mark.full)])
def test_random_faults_lose_nothing(
    tmp_path: Path, weed_server: SeaweedServer, count: int, share: float, report_figure: Callable[[str], None]
) -> None:
    """With a share of 0.6, claiming the bucket takes minutes, and so does uploading the backlog."""
    plan = FaultPlan(seed=1, share=share, max_faults=count)
    days = S3FaultRun(tmp_path, weed_server, plan, print).run()
    assert set(plan.done) == set(Fault), "a fault never happened"
    assert all(ledger.acknowledged for ledger in days.ledgers.values())
    report_figure(plan.summary())


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("seed", range(10))
def test_ten_thousand_faults_lose_nothing(tmp_path: Path, seed: int) -> None:
    """With even seeds, segments are large enough for multipart uploads."""
    large = {} if seed % 2 else {"internal.segment.bytes": "5500KiB", "topics.bad-0.internal.segment.bytes": "32KiB"}
    with seaweedfs.running() as server:
        plan = FaultPlan(seed=100 + seed, share=0.3 + seed / 30, max_faults=1_000)
        days = S3FaultRun(tmp_path, server, plan, print, settings=large).run()
        assert len(days.ledgers[LARGE].acknowledged) > 1_000

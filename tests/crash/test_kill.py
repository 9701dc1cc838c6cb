"""`kill -9` under load: no acknowledged record is lost or duplicated, and no object is orphaned."""

from pathlib import Path

import pytest

from kit.fault_injection.killable_operations import LONG, OPERATIONS
from kit.harnesses.bucket import in_s3
from kit.servers import seaweedfs
from kit.workloads.random_kills import kill_rounds


@pytest.mark.e2e
@pytest.mark.timeout(600)
def test_thirty_kills_lose_nothing(tmp_path: Path) -> None:
    rounds = kill_rounds(tmp_path, rounds=30, seed=1, report=print)
    assert set(OPERATIONS) <= set(rounds.kills), "an operation was never interrupted"
    assert len(rounds.ledgers[LONG].acknowledged) > 5_000
    assert rounds.ledgers[LONG].committed > 1_000


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("seed", range(20))
def test_a_thousand_kills_lose_nothing(tmp_path: Path, seed: int) -> None:
    """With odd seeds, segments are large enough for multipart uploads."""
    large = {"segment.bytes": "7424KiB", "remote.part.bytes": "5MiB"} if seed % 2 else {}
    kill_rounds(tmp_path, rounds=50, seed=100 + seed, report=print, settings=large)


@pytest.mark.chaos
@pytest.mark.s3
@pytest.mark.timeout(0)
@pytest.mark.parametrize("seed", range(4))
def test_kills_over_s3_lose_nothing(tmp_path: Path, seed: int) -> None:
    with seaweedfs.running() as server:
        settings = {"segment.bytes": "7424KiB", "remote.part.bytes": "5MiB", "remote.request.timeout.ms": "2s"}
        there = in_s3(server, "kills")
        kill_rounds(tmp_path, rounds=50, seed=200 + seed, report=print, remote_bucket=there, settings=settings)

"""A mirror on a small disk is throttled by the same rule as producers."""

import os
from types import SimpleNamespace

import pytest

from mirror.fake_source import FakeSource
from mirror.running_mirror import RunningMirror
from tierd.config.mode_defaults import apply_disk_defaults
from tierd.config.topic_settings import KIB, MIB
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.status.mirror_progress import FetchState

BATCHES = 120


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = SimpleNamespace(capacity_bytes=8 * MIB)

    def measure(path):
        free_bytes = disk.capacity_bytes - sum(file.stat().st_size for file in tmp_path.glob("*/t-0/*.log"))
        return os.statvfs_result((1, 1, disk.capacity_bytes, free_bytes, free_bytes, 0, 0, 0, 0, 255))

    monkeypatch.setattr(os, "statvfs", measure)
    return disk


@pytest.fixture
def mirror(tmp_path, disk):
    """Its source has 12 MiB, and nothing is uploaded."""
    source = FakeSource()
    log = source.create("t")[0]
    for _ in range(BATCHES):
        log.produce(bytes(100 * KIB))
    mirror = RunningMirror(tmp_path, source)
    mirror.broker.reconfigure(apply_disk_defaults(mirror.broker.settings, ()))
    yield mirror
    mirror.stop_fetcher()
    mirror.stop()


def list_conditions(mirror):
    failing, degraded = HealthMonitor(mirror.broker, None).list_conditions()
    return [reason.partition(" ")[2] for reason in (*failing, *degraded)]


def test_catching_up_leaves_time_for_uploads_and_is_reported(mirror):
    mirror.advance(2)
    assert mirror.row().state is FetchState.FETCHING
    assert list_conditions(mirror) == ["is low on space: fetching is throttled"]


def test_fetching_uses_all_space_in_an_outage_and_resumes_at_once(mirror, disk):
    mirror.advance(60)
    assert mirror.log("t").size_bytes > 8 * MIB - 200 * KIB
    for _ in range(3):
        mirror.advance(30)
        (reason,) = list_conditions(mirror)
        assert reason.startswith("is full")
        position = mirror.row().position
        disk.capacity_bytes += MIB
        mirror.advance(2)
        assert mirror.row().position > position
        assert mirror.row().state is FetchState.FETCHING

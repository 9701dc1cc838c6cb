"""With a healthy bucket, tierd frees space and inodes on a real, small file system without an operator."""

from contextlib import contextmanager

import pytest

from broker.client import batch
from e2e.disks import connect, read_all, sets, tierd
from kit.fault_injection import mounts
from kit.harnesses.daemon_ops import until
from tierd.config.topic_settings import MIB
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e

RECORD = batch(1, size=500_000)


@contextmanager
def serving(tmp_path, size_bytes, *mount_options, state="state", **settings):
    with (
        mounts.small_disk(tmp_path / "disk", size_bytes, *mount_options) as disk,
        tierd(disk / "data", state=tmp_path / state, remote=tmp_path / "bucket", extra=sets(**settings)) as daemon,
        connect(daemon) as client,
    ):
        yield disk, daemon, client


@pytest.mark.full
def test_active_segments_do_not_fill_the_disk(tmp_path):
    settings = {"tierd_disk_reserve_bytes": "32MiB", "tierd_disk_evict_bytes": "96MiB", "local_retention_bytes": "1MiB"}
    with serving(tmp_path, 128 * MIB, **settings) as (_, _, client):
        client.create("t", 8)
        for number in range(304):
            assert client.produce("t", RECORD, number % 8).error_code == 0
            client.fetch("t", number // 8 + 1, number % 8, max_wait=20)  # limits the rate
        for number in range(8):
            assert read_all(client, "t", number, 38) == list(range(38))


@pytest.mark.full
def test_segments_do_not_use_up_the_inodes(tmp_path):
    with serving(tmp_path, 1024 * MIB, "nr_inodes=600", segment_bytes="1MiB") as (_, _, client):
        client.create("t")
        for number in range(400):
            assert client.produce("t", RECORD).error_code == 0
            client.fetch("t", number + 1, max_wait=20)  # limits the rate
        assert read_all(client, "t", 0, 400) == list(range(400))


@pytest.mark.parametrize("state", ["state", pytest.param("disk/state", marks=pytest.mark.full)])
def test_writes_resume_at_zero_free_bytes(tmp_path, state):
    """All records are in an active segment, and the checkpoint that an eviction needs is not written yet."""
    with serving(tmp_path, 32 * MIB, state=state) as (disk, daemon, client):
        client.create("t")
        for _ in range(20):
            assert client.produce("t", RECORD).error_code == 0
        daemon.run_command("pause")
        mounts.fill(disk)
        until("a refusal", lambda: client.produce("t", RECORD).error_code == ErrorCode.KAFKA_STORAGE_ERROR)
        until("the advice", lambda: "tierd frees" in " ".join(daemon.status()["health"]["reasons"]))
        until("uploads", lambda: daemon.run_command("resume", expect=None).returncode == 0)
        until("a write", lambda: client.produce("t", RECORD).error_code == 0)
        until("the health", lambda: daemon.status()["health"]["status"] == "ok")
        assert read_all(client, "t", 0, 21)[:21] == list(range(21))


def test_writes_resume_at_zero_free_inodes(tmp_path):
    with serving(tmp_path, 64 * MIB, "nr_inodes=400", segment_bytes="1MiB") as (disk, daemon, client):
        client.create("t")
        for _ in range(20):
            assert client.produce("t", RECORD).error_code == 0
        mounts.use_all_inodes(disk)
        for _ in range(10):
            until("a write", lambda: client.produce("t", RECORD).error_code == 0)
        assert daemon.partition("t")["local_start"] > 0
        assert read_all(client, "t", 0, 30) == list(range(30))

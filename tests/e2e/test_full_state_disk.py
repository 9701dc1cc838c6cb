"""The disk with the data and state directories is completely full: no data is lost, and eviction and startup work."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.client import Client, batch, offsets_of
from kit.fault_injection import mounts
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon, StartupFailed
from tierd.config.state_files import BALLAST, CATALOG, REGISTRY
from tierd.config.topic_settings import MIB
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e

RECORDS = 50
SETTINGS = (
    "segment.bytes=1MiB",
    "tierd.disk.reserve.bytes=0",
    "tierd.disk.evict.bytes=0",
    "file.delete.delay.ms=0",
    "local.retention.ms=-1",
)


class DaemonWithSeparateLog(Daemon):
    """Writes its log to another disk."""

    @property
    def log(self) -> Path:
        return self.data.parent.with_name("daemon.log")


@contextmanager
def on_a_small_disk(tmp_path: Path) -> Iterator[tuple[Path, Daemon]]:
    extra = [word for setting in SETTINGS for word in ("--set", setting)]
    with mounts.small_disk(tmp_path / "disk", 32 * MIB) as disk:
        daemon = DaemonWithSeparateLog(disk / "data", f"file:{tmp_path / 'bucket'}", extra=extra)
        try:
            yield disk, daemon.start()
        finally:
            daemon.kill()


def connect(daemon: Daemon) -> Client:
    host, _, port = daemon.address.rpartition(":")
    return Client((host, int(port)))


def state(daemon: Daemon) -> Path:
    return daemon.control.parent


def produce(daemon: Daemon, batches: int) -> int:
    """Produce the batches and return the log end offset."""
    with connect(daemon) as client:
        client.create("t")
        for _ in range(batches):
            response = client.produce("t", batch(RECORDS, size=2000))
            assert response.error_code == 0
    return int(response.base_offset) + RECORDS


def assert_produce_rejected(daemon: Daemon) -> None:
    with connect(daemon) as client:
        assert client.produce("t", batch(RECORDS, size=2000)).error_code == ErrorCode.KAFKA_STORAGE_ERROR


def read_all(daemon: Daemon, end: int) -> None:
    found: list[int] = []
    with connect(daemon) as client:
        while not found or found[-1] < end - 1:
            response = client.fetch("t", found[-1] + 1 if found else 0, max_wait=2000)
            assert response.error_code == 0
            found += offsets_of(response.records)
    assert found == list(range(end))


def produce_again(daemon: Daemon, end: int) -> None:
    """Retry until tierd's next free space check, using a long poll as the delay."""
    with connect(daemon) as client:
        for _ in range(240):  # up to a minute; usually a second or two
            response = client.produce("t", batch(RECORDS, size=2000))
            if response.error_code == 0:
                break
            client.fetch("t", end, max_wait=250)
    assert (response.error_code, response.base_offset) == (0, end)


@pytest.mark.parametrize(
    "killed", [pytest.param(False, marks=pytest.mark.full), True], ids=["while it runs", "and at a start"]
)
def test_eviction_frees_space_on_a_completely_full_disk(tmp_path: Path, killed: bool) -> None:
    with on_a_small_disk(tmp_path) as (disk, daemon):
        end = produce(daemon, 90)
        daemon.run_command("copy", "--wait")
        copied = daemon.partition("t")["copied_to"]
        assert copied > end / 2
        assert (state(daemon) / BALLAST).exists()
        if killed:
            daemon.kill()
        (tierer,) = daemon.tierer_pids() if not killed else (None,)
        filler = mounts.fill(disk)
        if killed:
            daemon.start()
        assert_produce_rejected(daemon)
        daemon.run_command("evict")
        assert daemon.partition("t")["local_start"] == copied
        assert killed or daemon.tierer_pids() == [tierer]
        produce_again(daemon, end)  # the evicted files have been deleted
        assert daemon.stop() == 0
        filler.unlink()
        daemon.start()
        assert (state(daemon) / BALLAST).exists()
        read_all(daemon, end + RECORDS)
        assert not list(state(daemon).glob("*.broken-*"))
        assert daemon.stop() == 0


def test_startup_without_ballast_fails_cleanly_and_can_be_retried(tmp_path: Path) -> None:
    with on_a_small_disk(tmp_path) as (disk, daemon):
        end = produce(daemon, 30)
        daemon.kill()
        (state(daemon) / BALLAST).unlink()
        filler = mounts.fill(disk)
        before = {name: (state(daemon) / name).stat().st_size for name in (REGISTRY, CATALOG)}
        with pytest.raises(StartupFailed) as failed:
            daemon.start()
        assert failed.value.exit_code == 1, failed.value.output
        assert "free space" in failed.value.output
        assert {name: (state(daemon) / name).stat().st_size for name in before} == before
        filler.unlink()
        daemon.start()
        read_all(daemon, end)
        produce_again(daemon, end)


def test_tierer_continues_when_space_is_freed(tmp_path: Path) -> None:
    with on_a_small_disk(tmp_path) as (disk, daemon):
        end = produce(daemon, 30)
        tierers = daemon.tierer_pids()
        (state(daemon) / BALLAST).unlink()
        filler = mounts.fill(disk)
        with connect(daemon) as client:
            client.create("other")
        assert_produce_rejected(daemon)
        daemon.run_command("copy", "--wait", "--timeout", "3", expect=None)
        filler.unlink()
        produce_again(daemon, end)
        daemon.run_command("copy", "--wait")
        assert daemon.partition("t")["copied_to"] > end / 2
        assert daemon.tierer_pids() == tierers
        read_all(daemon, end + RECORDS)


def test_remote_read_fails_while_the_cache_has_no_space(tmp_path: Path) -> None:
    with on_a_small_disk(tmp_path) as (disk, daemon):
        end = produce(daemon, 30)
        daemon.run_command("copy", "--wait")
        daemon.run_command("evict")
        until("the evicted segments free their space", lambda: len(list(daemon.data.glob("t-0/*.log*"))) == 1)
        filler = mounts.fill(disk)
        with connect(daemon) as client:
            assert client.fetch("t", 0, max_wait=2000).error_code == ErrorCode.KAFKA_STORAGE_ERROR
            filler.unlink()
            assert offsets_of(client.fetch("t", 0, max_wait=2000).records)[0] == 0
        read_all(daemon, end)

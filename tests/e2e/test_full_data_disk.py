"""The daemon's data disk fills up, and space is freed again."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from e2e.disks import connect, directories, read_all, sets, tierd
from kit.fault_injection import mounts
from tierd.config.topic_settings import MIB
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(
    "reserve", [pytest.param("4MiB", marks=pytest.mark.full), "0"], ids=["down to the reserve", "down to the last byte"]
)
def test_full_disk_rejects_writes_until_segments_are_evicted(tmp_path: Path, reserve: str) -> None:
    options = sets(segment_bytes="1MiB", tierd_disk_reserve_bytes=reserve, file_delete_delay_ms="0")
    options += sets(tierd_disk_evict_bytes="0", local_retention_ms="-1")  # only the command may evict
    with ExitStack() as stack:
        disk = stack.enter_context(mounts.small_disk(tmp_path / "disk", 24 * MIB))
        daemon = stack.enter_context(
            tierd(disk / "data", state=tmp_path / "state", remote=tmp_path / "bucket", extra=options)
        )
        with connect(daemon) as client:
            client.create("t")
        assert daemon.stop() == 0  # writes the checkpoint that an eviction needs: these options keep no space for it
        client = stack.enter_context(connect(daemon.start()))
        records = batch(50, size=2000)
        end = _produce_until_refused(client, records)
        assert end * 2000 > 15 * MIB
        assert client.produce("t", records).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert read_all(client, "t", 0, end) == list(range(end))
        assert directories(daemon)["data"]["state"] == "online"
        assert "`tierd evict`" in daemon.status()["health"]["reasons"][0]
        daemon.run_command("copy", "--wait")
        copied = daemon.partition("t")["copied_to"]
        assert copied > end / 2
        daemon.run_command("evict")
        freed = daemon.partition("t")
        assert freed["local_start"] == copied
        response = _produce_when_space_is_free(client, records)
        assert (response.error_code, response.base_offset) == (0, end)
        daemon.kill()
        daemon.start()
        with connect(daemon) as again:
            assert read_all(again, "t", 0, end + 50) == list(range(end + 50))
        assert not list((tmp_path / "state" / "set-aside").rglob("*.log*"))


def _produce_until_refused(client: Client, records: bytes) -> int:
    """Return the log end offset."""
    while (response := client.produce("t", records)).error_code == 0:
        pass
    assert response.error_code == ErrorCode.KAFKA_STORAGE_ERROR
    return client.list_offsets("t", -1).offset


def _produce_when_space_is_free(client: Client, records: bytes) -> Any:
    """Retry the Produce, using a long poll as the delay. An idle broker deletes files every 5 s and checks free space
    every second."""
    for _ in range(240):
        response = client.produce("t", records)
        if response.error_code == 0:
            break
        client.fetch("t", client.list_offsets("t", -1).offset, max_wait=250)
    return response


def test_daemon_restarts_on_a_full_disk_after_a_kill(tmp_path: Path) -> None:
    options = sets(segment_bytes="1MiB", tierd_disk_reserve_bytes="1MiB")
    with (
        mounts.small_disk(tmp_path / "disk", 12 * MIB) as disk,
        tierd(disk / "data", state=tmp_path / "state", extra=options) as daemon,
    ):
        with connect(daemon) as client:
            client.create("t")
            end = _produce_until_refused(client, batch(50, size=2000))
        daemon.kill()
        filler = disk / "filler"
        with filler.open("wb") as file:
            file.write(bytes(512 * 1024))
        daemon.start()
        with connect(daemon) as client:
            assert read_all(client, "t", 0, end) == list(range(end))
            assert client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR
            filler.unlink()
            client.call(20, 6, topics=[{"name": "t", "topic_id": None}], timeout=1000)

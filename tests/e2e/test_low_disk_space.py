"""Early eviction and emergency drops on a real, small file system that runs low on space."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from broker.client import Client, batch, offsets_of
from e2e.disks import connect, read_all, sets, tierd
from kit.fault_injection import mounts
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses.bucket import META, BucketFixture
from kit.harnesses.daemon_ops import until
from tierd.config.topic_settings import MIB
from tierd.reader.segments.segment_objects import IndexKind

pytestmark = pytest.mark.e2e


def test_low_space_evicts_uploaded_segments_early(tmp_path: Path, remote_bucket: BucketFixture) -> None:
    options = sets(
        segment_bytes="1MiB", local_retention_ms="-1", file_delete_delay_ms="0", tierd_disk_evict_bytes="23MiB"
    )
    options += ["--remote", remote_bucket.url, *remote_bucket.set_args]
    with (
        mounts.small_disk(tmp_path / "disk", 24 * MIB) as disk,
        tierd(disk / "data", state=tmp_path / "state", extra=options) as daemon,
        connect(daemon) as client,
    ):
        client.create("t")
        end = 0
        while end * 2000 < 4 * MIB:
            answer = client.produce("t", batch(50, size=2000))
            assert answer.error_code == 0
            end = answer.base_offset + 50
        until("an early eviction", lambda: daemon.partition("t")["local_start"] or None)
        assert read_all(client, "t", 0, end) == list(range(end))
        (note,) = [note for note in daemon.status()["bucket"]["notes"] if str(disk) in note]
        assert "evicting uploaded segments early" in note


@pytest.mark.parametrize("data", ["disk/data", "elsewhere"])
def test_read_cache_shrinks_for_the_thresholds_of_its_file_system(tmp_path: Path, data: str) -> None:
    options = sets(tierd_disk_reserve_bytes="1MiB", tierd_disk_evict_bytes="64MiB")
    options += ["--remote", f"file:{tmp_path}/bucket"]
    (tmp_path / "bucket").mkdir()
    with mounts.small_disk(tmp_path / "disk", 64 * MIB) as disk:
        (cached := disk / "state" / "cache" / f"a.{IndexKind.OFFSET}").parent.mkdir(parents=True)
        cached.write_bytes(bytes(40 * MIB))
        with tierd(tmp_path / data, state=disk / "state", extra=options):
            assert cached.exists() == (data == "elsewhere")


def breakable(
    remote_bucket: BucketFixture, request: pytest.FixtureRequest
) -> tuple[BucketFixture, Callable[[], object], Callable[[], object]]:
    """Return a bucket, a function that starts an outage, and one that ends it."""
    if remote_bucket.folder is not None:  # a directory without tierd's metadata looks unmounted
        notes, aside = remote_bucket.folder / META, remote_bucket.folder.with_name("meta")
        return remote_bucket, lambda: notes.rename(aside), lambda: aside.rename(notes)
    s3_link: TcpProxy = request.getfixturevalue("s3_link")
    return remote_bucket.via_proxy(s3_link.endpoint), s3_link.cut, s3_link.restore


def test_outage_drops_the_oldest_records_only_if_configured(
    tmp_path: Path, remote_bucket: BucketFixture, request: pytest.FixtureRequest
) -> None:
    options = sets(
        segment_bytes="1MiB",
        local_retention_ms="-1",
        file_delete_delay_ms="0",
        remote_retry_max_ms="1000",
        tierd_disk_evict_bytes="20MiB",
        tierd_disk_drop_bytes="20MiB",
    )
    bucket, start_outage, end_outage = breakable(remote_bucket, request)
    options += ["--remote", bucket.url, *bucket.set_args]
    with (
        mounts.small_disk(tmp_path / "disk", 32 * MIB) as disk,
        tierd(disk / "data", state=tmp_path / "state", extra=options) as daemon,
        connect(daemon) as client,
    ):
        client.create("t")

        def produce(size_bytes: int) -> int:
            end = 0
            for _ in range(size_bytes // 100_000):
                answer = client.produce("t", batch(50, size=2000))
                assert answer.error_code == 0
                end = answer.base_offset + 50
            return end

        produce(3 * MIB)
        until("a copy", lambda: daemon.partition("t")["copied_to"])
        start_outage()
        end = produce(14 * MIB)
        # Evicting the uploaded segments does not free this much, and nothing more is dropped above the limit.
        until("free space", lambda: shutil.disk_usage(disk).free >= 20 * MIB)
        (gap,) = json.loads(daemon.run_command("gaps", "list", "--json").stdout)
        assert (gap["accepted"], gap["who"]) == (True, "tierd.disk.drop.bytes")
        assert any("dropped before upload" in note for note in daemon.status()["bucket"]["notes"])
        assert "dropped" in daemon.run_command("why", "t-0").stdout
        assert read_from(client, gap["start"], end) == list(range(daemon.partition("t")["local_start"], end))

        end_outage()
        daemon.run_command("copy", "--wait", "--roll")
        (gap,) = json.loads(daemon.run_command("gaps", "list", "--json").stdout)
        daemon.run_command("evict")
        daemon.run_command("verify", "--deep", *bucket.set_args)
        assert read_from(client, 0, end) == [*range(gap["start"]), *range(gap["stop"], end)]


def read_from(client: Client, start: int, end: int) -> list[int]:
    found: list[int] = []
    while not found or found[-1] < end - 1:
        answer = client.fetch("t", found[-1] + 1 if found else start, 0, max_wait=2000)
        found += offsets_of(answer.records) if answer.error_code == 0 else []
    return found

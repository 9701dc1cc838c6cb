"""Damage in one tier is repaired from the other, and reported if neither has the records."""

import os
from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import WITHOUT_WAL, Daemon, running
from tierd.remote.crc import crc32c
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot

pytestmark = pytest.mark.e2e

RECORDS = 4000
SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1")
HEALTH = ("--set", "http.address=127.0.0.1:0")


def logs_of(daemon: Daemon, topic: str) -> list[Path]:
    return sorted((daemon.data / f"{topic}-0").glob("*.log"))


def test_corrupt_segment_is_read_from_the_bucket(tmp_path: Path) -> None:
    sent = list(traffic.stream("torn", 0, RECORDS, 1000))
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL) as tierd:
        traffic.produce_confluent(tierd.address, "torn", sent)
        daemon_ops.copy(tierd)
        tierd.kill()
        second = logs_of(tierd, "torn")[1]
        raw = bytearray(second.read_bytes())
        raw[len(raw) // 2] ^= 1
        second.write_bytes(raw)
        (tierd.data / file_names.RECOVERY_POINT_CHECKPOINT).unlink(missing_ok=True)  # forces a full recovery
        tierd.start()
        row = tierd.partition("torn")
        assert row["gaps"] == []
        assert row["local_start"] == int(logs_of(tierd, "torn")[0].stem) > 0
        assert "lost offsets are in the bucket" in tierd.log.read_text()
        assert traffic.consume_confluent(tierd.address, "torn", 0, RECORDS) == sent
        assert tierd.stop() == 0


@pytest.mark.parametrize("clean", [True, False])
def test_truncated_older_segment_is_read_from_the_bucket(tmp_path: Path, clean: bool) -> None:
    """The segment is below the recovery point, so startup does not check it."""
    sent = list(traffic.stream("torn", 0, RECORDS, 1000))
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL) as tierd:
        traffic.produce_confluent(tierd.address, "torn", sent)
        daemon_ops.copy(tierd)
        assert tierd.stop() == 0
        second = logs_of(tierd, "torn")[1]
        os.truncate(second, second.stat().st_size - 100)
        if not clean:
            (tierd.data / file_names.CLEAN_SHUTDOWN).unlink()
        tierd.start()
        assert traffic.consume_confluent(tierd.address, "torn", 0, RECORDS) == sent
        daemon_ops.until("nothing counts as lost", lambda: tierd.partition("torn")["gaps"] == [])
        assert tierd.partition("torn")["local_start"] > int(second.stem)
        logged = tierd.log.read_text()  # either the retention check or the consumer finds it first
        assert (
            "local segments are smaller than their remote copies" in logged
            or "lost offsets are in the bucket" in logged
        )
        assert tierd.stop() == 0


def test_deleted_segment_is_read_from_the_bucket(tmp_path: Path) -> None:
    """Only the remote copies distinguish a missing segment from a gap left by compaction."""
    sent = list(traffic.stream("gone", 0, RECORDS, 1000))
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL) as tierd:
        traffic.produce_confluent(tierd.address, "gone", sent)
        daemon_ops.copy(tierd)
        assert tierd.stop() == 0
        second = logs_of(tierd, "gone")[1]
        for path in second.parent.glob(f"{second.stem}.*"):
            path.unlink()
        tierd.start()
        daemon_ops.until(
            "the local log starts after the gap", lambda: tierd.partition("gone")["local_start"] > int(second.stem)
        )
        assert traffic.consume_confluent(tierd.address, "gone", 0, RECORDS) == sent
        assert tierd.partition("gone")["log_start"] == 0
        assert tierd.stop() == 0


def test_loss_is_reported_without_a_bucket(tmp_path: Path) -> None:
    sent = list(traffic.stream("torn", 0, RECORDS, 1000))
    with running(tmp_path / "data", None, *SMALL) as tierd:
        traffic.produce_confluent(tierd.address, "torn", sent)
        tierd.kill()
        second = logs_of(tierd, "torn")[1]
        raw = bytearray(second.read_bytes())
        raw[len(raw) // 2] ^= 1
        second.write_bytes(raw)
        (tierd.data / file_names.RECOVERY_POINT_CHECKPOINT).unlink(missing_ok=True)
        tierd.start()
        ((start, stop),) = tierd.partition("torn")["gaps"]
        assert 0 < start < stop < tierd.partition("torn")["log_end"] == RECORDS
        assert f"torn-0: offsets {start} to {stop - 1} are lost" in tierd.run_command("status").stdout
        assert tierd.stop() == 0
        assert tierd.partition("torn")["gaps"] == [[start, stop]], "also reported offline"


def test_producer_state_and_epochs_are_recovered_from_the_bucket(tmp_path: Path) -> None:
    sent = list(traffic.stream("gone", 0, RECORDS, 1000))
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL) as tierd:
        traffic.produce_confluent(tierd.address, "gone", sent)
        daemon_ops.copy(tierd)
        daemon_ops.evict(tierd)
        folder = tierd.data / "gone-0"
        epochs = parse_epochs((folder / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())
        tierd.kill()
        known = {entry.producer_id for path in folder.glob("*.snapshot") for entry in parse_snapshot(path.read_bytes())}
        assert known
        for path in folder.glob("*.snapshot"):
            path.unlink()
        (folder / file_names.LEADER_EPOCH_CHECKPOINT).unlink()
        tierd.start()
        assert "older producers and epochs were taken from the bucket" in tierd.log.read_text()
        assert parse_epochs((folder / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())[: len(epochs)] == epochs
        assert tierd.stop() == 0
        newest = max(folder.glob("*.snapshot"))
        assert {entry.producer_id for entry in parse_snapshot(newest.read_bytes())} == known


def _damage(remote_bucket: bucket.BucketFixture, key: str, how: str) -> None:
    store = remote_bucket.bucket.store
    raw = store.get(key)
    store.delete([key])
    if how == "truncated":
        store.put(key, raw[: len(raw) // 2], crc32c=crc32c(raw[: len(raw) // 2]))


@pytest.mark.parametrize(
    ("kind", "how"),
    [
        ("file", "deleted"),
        pytest.param("file", "truncated", marks=pytest.mark.full),
        pytest.param("s3", "deleted", marks=[pytest.mark.s3, pytest.mark.full]),
        pytest.param("s3", "truncated", marks=pytest.mark.s3),
    ],
)
def test_damaged_object_is_reported_and_uploaded_again(
    tmp_path: Path, kind: str, how: str, request: pytest.FixtureRequest
) -> None:
    if kind == "file":
        remote_bucket = bucket.in_folder(tmp_path / "bucket")
    else:
        remote_bucket = bucket.in_s3(request.getfixturevalue("weed_server"), f"lost-{how}")
    sets = [item for name, value in remote_bucket.settings.items() for item in ("--set", f"{name}={value}")]
    with running(tmp_path / "data", remote_bucket.url, *SMALL, *HEALTH, *sets, env=remote_bucket.env) as tierd:
        sent = daemon_ops.fill(tierd, "t", 4)
        daemon_ops.copy(tierd, roll=True)
        key = sorted(key for key in remote_bucket.objects() if key.endswith(".log"))[1]
        _damage(remote_bucket, key, how)
        base = int(key.rpartition("/")[2][:20])
        assert key in tierd.run_command("evict", expect=3).stderr
        assert key in tierd.log.read_text()
        daemon_ops.read_back(tierd, "t", sent)
        daemon_ops.until("the second copy", lambda: "segment uploaded again" in tierd.log.read_text())
        daemon_ops.until("nothing lost", lambda: not tierd.status()["problems"])
        daemon_ops.evict(tierd)
        assert tierd.partition("t")["local_start"] > base
        daemon_ops.read_back(tierd, "t", sent)
        assert tierd.stop() == 0
        (tmp_path / "data.tierd" / "catalog.sqlite").unlink()  # a catalog rebuilt from the bucket uses the new copy
        tierd.start()
        daemon_ops.read_back(tierd, "t", sent)
        assert tierd.stop() == 0


def test_loss_in_both_tiers_is_reported(tmp_path: Path) -> None:
    """Such a recent segment would be repaired from the write-ahead log."""
    remote_bucket = bucket.in_folder(tmp_path / "bucket")
    with running(tmp_path / "data", remote_bucket.url, *SMALL, *HEALTH, WITHOUT_WAL) as tierd:
        daemon_ops.fill(tierd, "t", 3)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        key = sorted(key for key in remote_bucket.objects() if key.endswith(".log"))[1]
        _damage(remote_bucket, key, "deleted")
        assert "cannot be read from the bucket" in tierd.run_command("evict", expect=3).stderr
        for _ in range(2):
            (problem,) = tierd.status()["problems"]
            assert (problem["kind"], problem["where"]) == ("lost in bucket", "t-0")
            assert "will be uploaded again" not in problem["detail"]  # after these words, the manual says to wait
            assert "the disk does not have them either" in daemon_ops.http(tierd, "/health")
            assert 'tierd_problems{kind="lost in bucket"} 1.0' in daemon_ops.http(tierd, "/metrics")
            assert tierd.partition("t")["waiting"]["reason"] == "lost"
            assert tierd.stop() == 0
            tierd.start()

"""Data directories: locking, identity, checkpoints, and creating and deleting partitions."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, batch, copy_recording, log_bytes
from kit.harnesses.compaction import flush
from tierd.base.errors import StartRefused
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.segment.index_rebuild import LoadProgress


def test_lock_excludes_other_processes(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    code = (
        "import sys; from pathlib import Path; from tierd.base.errors import StartRefused\n"
        "from tierd.storage.fs.directory_lock import DirectoryLock\n"
        "try: DirectoryLock(Path(sys.argv[1]))\n"
        "except StartRefused as error: sys.exit(str(error))"
    )
    command = [sys.executable, "-c", code, str(data_dir.data)]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refused.returncode == 1
    assert "in use" in refused.stderr
    directory.close(clean=True)
    assert subprocess.run(command, check=False).returncode == 0


def test_a_missing_directory_cannot_be_locked(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        DirectoryLock(tmp_path / "missing")


def test_identity_is_generated_once(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    ids = directory.directory_id, directory.cluster_id
    directory.close(clean=False)
    directory = data_dir.open()
    assert (directory.directory_id, directory.cluster_id) == ids
    directory.close(clean=True)
    names = {path.name for path in data_dir.data.iterdir()}
    assert names == {
        ".lock", "meta.properties", ".kafka_cleanshutdown", "recovery-point-offset-checkpoint",
        "replication-offset-checkpoint", "log-start-offset-checkpoint",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("node_id", "cluster_id", "text"),
    [(2, None, "belongs to node 1"), (1, "another", "cluster 6fmgaZE7TAOGXaa1yCC_Cg")],
)
def test_directory_of_another_node_or_cluster_is_refused(
    node_id: int, cluster_id: str | None, text: str, tmp_path: Path
) -> None:
    data_dir = DataDirectory(tmp_path)
    copy_recording("clean", data_dir.data, "tiny")
    with pytest.raises(StartRefused, match=text):
        data_dir.open(node_id=node_id, cluster_id=cluster_id)
    data_dir.open().close(clean=True)


def test_corrupt_meta_properties_is_refused(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    data_dir.data.mkdir()
    (data_dir.data / "meta.properties").write_text("version=7\n")
    with pytest.raises(StartRefused, match="version"):
        data_dir.open()


def test_checkpoints_have_the_format_of_kafka(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    data_dir.settings = replace(SMALL, remote_storage_enable=True)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for i in range(40):
        log.append(batch(2, size=100), now_ms=T0 + i)
    job = log.durability.unflushed()
    assert job is not None
    job.run()
    log.durability.flushed(job)
    directory.write_checkpoints()

    def rows(name: str) -> list[str]:
        return (data_dir.data / name).read_text().splitlines()

    active = log.view().active_base
    assert rows("recovery-point-offset-checkpoint") == ["0", "1", f"t 0 {active}"]
    assert rows("replication-offset-checkpoint") == ["0", "1", "t 0 80"]
    assert rows("log-start-offset-checkpoint") == ["0", "1", "t 0 0"]
    directory.close(clean=False)


def test_an_older_checkpoint_never_overwrites_a_newer_one(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for i in range(40):
        log.append(batch(2, size=100), now_ms=T0 + i)
    old = directory.checkpoint_job()
    log.move_log_start(7)
    old()
    assert (data_dir.data / "log-start-offset-checkpoint").read_text() == "0\n1\nt 0 7\n"
    directory.close(clean=False)


def test_corrupt_checkpoint_is_ignored(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    data_dir.new_log(directory).append(batch(), now_ms=T0)
    directory.close(clean=False)
    (data_dir.data / "recovery-point-offset-checkpoint").write_text("nonsense")
    assert data_dir.open().logs[TP].log_end == 1


def test_partition_can_be_deleted_and_recreated(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(), now_ms=T0)
    with pytest.raises(FileExistsError):
        directory.create(TP, TOPIC_ID, SMALL)
    directory.remove(TP)
    assert directory.logs == {}
    gone = [path for path in data_dir.data.iterdir() if path.name.endswith("-delete")]
    assert len(gone) == 1
    assert directory.purge() == 0
    again = data_dir.new_log(directory)
    assert again.log_end == 0
    directory.close(clean=True)
    directory = data_dir.open()  # the pending deletion is resumed
    assert directory.purge() > 4
    assert not gone[0].exists()
    directory.close(clean=True)


def test_recreated_partition_ignores_old_checkpoint_entries(tmp_path: Path) -> None:
    """This holds even after a crash before the next checkpoint."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for i in range(40):
        log.append(batch(2, size=100), now_ms=T0 + i)
    flush(log)
    log.move_log_start(7)
    directory.write_checkpoints()
    directory.remove(TP)
    again = data_dir.new_log(directory)
    for _ in range(4):
        again.append(batch(2), now_ms=T0)
    directory.close(clean=False)
    log = data_dir.open().logs[TP]
    assert (log.log_start, log.log_end, log.recovery_point) == (0, 8, 0)


def test_partially_created_partition_is_created_again(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    (data_dir.data / f"{TP}").mkdir(parents=True)
    directory = data_dir.open()
    assert list(directory.unidentified) == [TP]
    log = data_dir.new_log(directory)
    assert directory.unidentified == {}
    log.append(batch(), now_ms=T0)
    directory.close(clean=True)
    assert data_dir.open().logs[TP].log_end == 1


def test_missing_partition_metadata_is_restored_from_the_registry(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(), now_ms=T0)
    written = log_bytes(log)
    directory.close(clean=False)
    metadata = data_dir.data / f"{TP}" / "partition.metadata"
    kept = metadata.read_bytes()
    metadata.unlink()
    directory = data_dir.open(topic_id=TOPIC_ID)
    assert metadata.read_bytes() == kept
    assert log_bytes(directory.logs[TP]) == written
    directory.close(clean=True)


def test_unrecognized_directories_are_left_untouched(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    for name in ("no partition", "__cluster_metadata-0", "x-0.00000000000000000000000000000000-stray"):
        (data_dir.data / name).mkdir(parents=True)
    krafts = data_dir.data / "__cluster_metadata-1"
    krafts.mkdir()
    (krafts / "partition.metadata").write_text("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ")
    directory = data_dir.open()
    assert directory.logs == {}
    assert directory.unidentified == {}
    assert len(directory.strange) == 4
    directory.close(clean=True)


def test_load_progress_is_reported(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    copy_recording("final", data_dir.data)
    reports: list[LoadProgress] = []
    directory = data_dir.open(on_progress=reports.append)
    assert {(one.directory, one.logs) for one in reports} == {(data_dir.data, 18)}
    assert [one.logs_left for one in reports] == sorted((one.logs_left for one in reports), reverse=True)
    assert reports[-1] == LoadProgress(data_dir.data, 18, 0, 0, 0)
    directory.close(clean=False)


def test_clean_shutdown_needs_no_recovery(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for i in range(40):
        log.append(batch(2, size=100), now_ms=T0 + i)
    directory.close(clean=True)
    marker = data_dir.data / ".kafka_cleanshutdown"
    assert marker.read_text() == '{"version":0,"brokerEpoch":-1}'
    directory = data_dir.open()
    assert not marker.exists()
    assert directory.logs[TP].recovery_point == 80
    directory.close(clean=False)
    assert not marker.exists()

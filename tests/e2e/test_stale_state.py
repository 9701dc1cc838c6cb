"""Topic metadata in the bucket, and its use when the state directory is stale or lost."""

import shutil
from pathlib import Path

import confluent_kafka
import pytest

from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1")
ID_CHARS = 22
QUICK = ("--set", "log.retention.check.interval.ms=200", "--set", "remote.head.interval.ms=200")


@pytest.mark.parametrize("kept", ["older", "none"])
def test_newer_topic_config_is_recovered_from_the_bucket(tmp_path: Path, kept: str) -> None:
    folder = tmp_path / "bucket"
    with running(tmp_path / "data", f"file:{folder}", *SMALL, *QUICK) as tierd:
        daemon_ops.create(tierd, "kept", retention_bytes="1048576")
        daemon_ops.create(tierd, "short", retention_bytes="1048576")
        daemon_ops.copy(tierd)
        assert tierd.stop() == 0
        shutil.copytree(tmp_path / "data.tierd", tmp_path / "backup")
        tierd.start()
        daemon_ops.alter(tierd, "kept", retention_bytes="-1")
        daemon_ops.until("the topic file", lambda: b'"retention.bytes":"-1"' in _topic_file(folder, "kept"))
        sent = daemon_ops.fill(tierd, "kept", 3)
        daemon_ops.copy(tierd, roll=True)
        assert tierd.stop() == 0

        shutil.rmtree(tmp_path / "data.tierd")
        if kept == "older":
            shutil.copytree(tmp_path / "backup", tmp_path / "data.tierd")
        tierd.start()
        assert "older settings of a topic than the bucket" in tierd.log.read_text()
        daemon_ops.fill(tierd, "short", 3)
        daemon_ops.until("retention", lambda: tierd.partition("short")["log_start"] or None)
        assert tierd.partition("kept")["log_start"] == 0
        daemon_ops.read_back(tierd, "kept", sent)
        assert tierd.stop() == 0
        warnings = tierd.log.read_text().count("older settings of a topic")
        tierd.start()  # the recovered config is now in the topic registry
        daemon_ops.read_back(tierd, "kept", sent)
        assert tierd.log.read_text().count("older settings of a topic") == warnings


def _topic_file(folder: Path, topic: str) -> bytes:
    """Return the topic file in the bucket, or empty bytes if there is none yet."""
    return b"".join(path.read_bytes() for path in folder.glob(f"tierd/topics/{topic}-*.json"))


def test_lost_state_without_a_bucket_reports_missing_offsets(tmp_path: Path) -> None:
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL) as tierd:
        daemon_ops.fill(tierd, "t", 2)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        start = tierd.partition("t")["local_start"]
        assert start > 0
        assert tierd.stop() == 0
    shutil.rmtree(tmp_path / "data.tierd")
    with running(tmp_path / "data") as bare:
        log_text = bare.log.read_text()
        assert "partitions begin above offset 0" in log_text
        assert f"t-0 from {start}" in log_text
        assert bare.stop() == 0


def test_only_tiered_partitions_have_heads(tmp_path: Path) -> None:
    folder = tmp_path / "bucket"
    with running(tmp_path / "data", f"file:{folder}", *SMALL, *QUICK) as tierd:
        daemon_ops.fill(tierd, "t", 2)
        daemon_ops.create(tierd, "untiered", remote_storage_enable="false")
        _commit(tierd.address, "t")
        for _ in range(2):
            assert tierd.stop() == 0
            tierd.start()
            daemon_ops.copy(tierd, roll=True)
        assert tierd.stop() == 0
        assert [path.name[:-ID_CHARS] for path in (folder / "tierd" / "partitions").iterdir()] == ["t-"]


def _commit(address: str, topic: str) -> None:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": "g"})
    try:
        consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, 5)], asynchronous=False)
    finally:
        consumer.close()


@pytest.mark.parametrize("catalog", ["kept", pytest.param("lost", marks=pytest.mark.full)])
def test_older_topic_file_deletes_nothing_and_is_rewritten(tmp_path: Path, catalog: str) -> None:
    folder = tmp_path / "bucket"
    with running(tmp_path / "data", f"file:{folder}", *SMALL, *QUICK) as tierd:
        daemon_ops.create(tierd, "t", retention_ms="3600000")
        daemon_ops.copy(tierd)
        (file,) = folder.glob("tierd/topics/t-*.json")
        older = file.read_bytes()
        daemon_ops.alter(tierd, "t", retention_ms="-1")
        sent = daemon_ops.fill(tierd, "t", 1, timestamp_ms=1_000)
        daemon_ops.copy(tierd, roll=True)
        assert tierd.stop() == 0

        file.write_bytes(older)
        for path in daemon_ops.state_dir_of(tierd).glob("catalog.sqlite*") if catalog == "lost" else ():
            path.unlink()
        tierd.start()
        daemon_ops.copy(tierd)
        assert b'"retention.ms":"-1"' in file.read_bytes()
        daemon_ops.read_back(tierd, "t", sent)

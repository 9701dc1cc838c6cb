"""Commands, clients and archive mode on a bucket whose segments a real daemon merges and compacts."""

import json

import pytest
from confluent_kafka import Producer

from kit.clients.programs import PROGRAMS
from kit.clients.topic_writer import read_to_end
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import running
from tierd.recovery.restore.restorer import Restorer

pytestmark = pytest.mark.e2e


def produce(daemon, topic, *keys):
    """Write with a new idempotent producer, whose last batch compaction keeps even if it is empty."""
    producer = Producer({"bootstrap.servers": daemon.address, "enable.idempotence": True})
    for key in keys:
        producer.produce(topic, "value", key)
    assert producer.flush(60) == 0


def write_segments(daemon, topic, count):
    for number in range(count):
        produce(daemon, topic, "hot", f"key {number}")
        daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)


@pytest.mark.full
def test_commands_count_no_replaced_segment_while_it_awaits_its_delete(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", url) as daemon:
        daemon_ops.create(daemon, "t", cleanup_policy="compact")
        write_segments(daemon, "t", 4)
        daemon.run_command("compact")
        assert len(daemon_ops.bases(tmp_path / "bucket", "t")) == 5
        (log,) = (tmp_path / "bucket").rglob("*-AAAgen*.log")
        (topic,) = json.loads(tierd(capsys, "ls", "--remote", url, "--json").out)["topics"]
        assert topic["partitions"][0]["segments"] == 1
        assert json.loads(daemon.run_command("sweep", "--json").stdout)["found"] == 0
        remote_bytes = daemon.partition("t")["remote_bytes"]
        assert remote_bytes == topic["partitions"][0]["size_bytes"]
        assert daemon.stop() == 0
        verified = tierd(capsys, "verify", "--deep", "--remote", url)
        assert (verified.code, "WARNING" in verified.out + verified.err) == (0, False)
        daemon.run_command("rebuild")
        daemon.start()
        assert daemon.partition("t")["remote_bytes"] == remote_bytes
        assert len(read_to_end(daemon.address, "t")) == 5
        daemon.run_command("status")
        assert log.exists()


@pytest.mark.full
def test_archive_mode_and_a_restore_outlast_the_delete_of_their_segments(tmp_path, capsys, monkeypatch):
    bucket, run = tmp_path / "bucket", Restorer.run
    with running(tmp_path / "data", f"file:{bucket}", "--set=tierd.delete.delay.ms=0") as daemon:
        daemon_ops.create(daemon, "t")
        write_segments(daemon, "t", 4)
        written = read_to_end(daemon.address, "t")

        def run_after_a_merge(restorer):
            daemon.run_command("compact")
            daemon_ops.until("the old segments are deleted", lambda: len(daemon_ops.bases(bucket, "t", ".log")) == 1)
            return run(restorer)

        monkeypatch.setattr(Restorer, "run", run_after_a_merge)
        rarely = ("--set=remote.refresh.interval.ms=1h",)
        archive = ArchiveDaemon(tmp_path / "archive", f"file:{bucket}", tmp_path / "archive-state", rarely).start()
        try:
            restored = tierd(capsys, "restore", "--remote", f"file:{bucket}", "--to", tmp_path / "restored")
            assert (restored.code, "segments were rewritten" in restored.err) == (0, True), restored
            assert read_to_end(archive.address, "t") == written
            assert "corrupt" not in archive.log.read_text()
        finally:
            archive.stop()
        assert read_to_end(daemon.address, "t") == written
    with running(tmp_path / "restored", f"file:{tmp_path / 'new bucket'}") as daemon:
        assert read_to_end(daemon.address, "t") == written


@pytest.mark.programs
def test_kafka_go_reads_an_archive_with_empty_batches(tmp_path):
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set=tierd.merge.enable=false") as daemon:
        daemon_ops.create(daemon, "t", cleanup_policy="compact")
        for keys in (["a", "a", "b"], ["a", "a"], ["a"], ["a", "c"]):
            for key in keys:
                produce(daemon, "t", key)
            daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        daemon.run_command("compact")
        produce(daemon, "t", "d")
        found = PROGRAMS["kafka-go"].consume(daemon.address, "t", 0, 4)
        assert [(message.offset, message.key) for message in found] == [(2, b"b"), (6, b"a"), (7, b"c"), (8, b"d")]

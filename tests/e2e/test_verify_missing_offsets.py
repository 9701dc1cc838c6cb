"""A daemon records enough in the bucket for `verify` to tell lost records from compacted ones."""

import json

import pytest

from broker.client import Client
from kit.builders.logs import batch
from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def verdicts(daemon, *options):
    report = json.loads(daemon.run_command("verify", "--json", *options, expect=None).stdout)
    return {
        partition["topic"]: [(item["verdict"], item["start"], item["stop"]) for item in partition["ranges"]]
        for partition in report["partitions"]
    }


def test_deleted_segment_fails_and_formerly_compacted_topic_does_not(tmp_path):
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set", "log.cleaner.backoff.ms=100") as daemon:
        host, _, port = daemon.address.rpartition(":")
        size = {"segment_bytes": str(1 << 20), "remote_log_copy_disable": "true"}
        with Client((host, int(port))) as client:
            assert client.create("plain", **size).error_code == 0
            assert client.create("compacted", cleanup_policy="compact", **size).error_code == 0
            for topic in ("plain", "compacted") * 4:  # one segment for each batch of two records with the same key
                assert client.produce(topic, bytes(batch(2, size=300_000))).error_code == 0
        daemon_ops.until("the topic is compacted", lambda: "partition compacted" in daemon.log.read_text())
        daemon_ops.alter(daemon, "compacted", cleanup_policy="delete")
        assert daemon.stop() == 0
        for path in (daemon.data / "plain-0").glob(f"{2:020}.*"):
            path.unlink()
        daemon.start()
        for topic in ("plain", "compacted"):
            daemon_ops.alter(daemon, topic, remote_log_copy_disable="false")
        assert "plain-0: offsets 2 to 3" in daemon.run_command("copy", "--wait", "--roll", expect=3).stderr
        metadata, deep = verdicts(daemon), verdicts(daemon, "--deep")
        for found in (metadata, deep):
            assert found["plain"] == [("OK", 0, 2), ("FAILURE", 2, 4), ("OK", 4, 8)]
            assert {verdict for verdict, _, _ in found["compacted"]} == {"OK", "WARNING"}

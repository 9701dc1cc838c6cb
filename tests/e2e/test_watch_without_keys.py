"""A watch mode node without keys adds no plain text to an encrypted archive."""

import pytest

from kit.clients import traffic
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from kit.servers.watch_daemon import WatchDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]


def test_node_uploads_only_once_it_has_the_key(tmp_path, capsys):
    assert tierd(capsys, "keys", "add", tmp_path / "key.pem").code == 0
    key, bucket = f"--set=remote.encryption.key.files={tmp_path}/key.pem", tmp_path / "bucket"
    bucket.mkdir()

    def upload(state, *extra, is_refused=False):
        node = WatchDaemon(state, f"file:{bucket}", state, extra, kafka_config=broker.configuration).start()
        try:
            until("it leads the topic", lambda: any(row["topic"] == "t" for row in node.status()["partitions"]))
            node.run_command("copy", "--roll", "--wait", "--timeout", "5" if is_refused else "60", expect=None)
            if is_refused:
                until("it reports the cause", lambda: "would be uploaded in plain text" in str(node.status()))
        finally:
            node.stop()
        return [b'"encryption"' in path.read_bytes() for path in bucket.rglob("*.rsm-manifest")]

    with kafka.running(tmp_path / "kafka") as broker:
        traffic.produce_confluent(broker.address, "t", traffic.stream("t", 0, 10, 100))
        assert upload(tmp_path / "first", key) == [True]
        traffic.produce_confluent(broker.address, "t", traffic.stream("t", 10, 20, 100))
        assert upload(tmp_path / "second", is_refused=True) == [True]
        assert upload(tmp_path / "second", key) == [True, True]

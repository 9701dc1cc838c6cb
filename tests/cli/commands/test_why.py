"""`tierd why TOPIC`, with a running daemon and with a stopped one."""

import json

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running


@pytest.mark.slow
def test_topic_stands_for_all_its_partitions(capsys, tmp_path):
    def why(*words):
        return tierd(capsys, "why", *words, "--data", tmp_path / "data")

    def check():
        documents = [json.loads(why(f"orders-{number}", "--json").out) for number in (0, 1)]
        assert json.loads(why("orders", "--json").out) == {"topic": "orders", "partitions": documents}
        assert why("orders").out.splitlines() == [f"orders-{n}: everything is uploaded" for n in (0, 1)]
        assert json.loads(why("orders-1", "--json").out)["topic"] == "orders", "a partition takes precedence"
        assert why("logs-2026").out == "logs-2026-0: everything is uploaded\n"
        heading, *details = why("local").out.splitlines()
        assert (heading.split(":")[0], [line.split(":")[0] for line in details]) == ("local-0", ["  reason", "  next"])
        for name, message in (("ordres", "there is no topic 'ordres'"), ("orders-2", "no partition orders-2")):
            assert (why(name).code, message in why(name).err) == (2, True)

    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}") as daemon:
        for words in ("orders --partitions 2", "orders-1", "logs-2026", "local --set remote.storage.enable=false"):
            assert tierd(capsys, "topics", "create", *words.split(), "--data", tmp_path / "data").code == 0
        daemon_ops.fill(daemon, "local", 1)
        check()
        assert daemon.stop() == 0
    check()

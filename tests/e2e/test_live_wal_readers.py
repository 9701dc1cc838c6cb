"""The readers of a bucket whose owner is running, with default settings apart from the intervals."""

import json

import pytest
from confluent_kafka import Producer

from kit.clients.traffic import consume_confluent
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import serving
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def write(address, keys, value):
    producer = Producer({"bootstrap.servers": address, "log_level": 0})
    for key in keys:
        producer.produce("t", value, b"%d" % key)
    assert producer.flush(60) == 0


def test_commands_and_consumers_get_the_records_that_are_in_no_segment(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"

    def run(*words):
        done = tierd(capsys, *words, "--remote", url)
        assert done.code == 0, done
        return done.out

    with running(tmp_path / "data", url, "--set=remote.wal.interval.ms=200") as owner:
        daemon_ops.create(owner, "t")
        write(owner.address, range(1000), b"old")
        daemon_ops.copy(owner, roll=True)
        with serving(url, tmp_path / "archive", remote__refresh__interval__ms=200) as archive:
            address = "{}:{}".format(*archive.address)
            write(owner.address, range(400), b"new")
            write(owner.address, range(400, 500), None)
            assert [row.offset for row in consume_confluent(address, "t", 0, 1500)] == list(range(1500))
            assert daemon_ops.bases(tmp_path / "bucket", "t") == [0]
            assert json.loads(run("ls", "t", "--json"))["topics"][0]["partitions"][0]["stop"] == 1500
            assert run("cat", "t", "--latest-per-key", "-f", "%s ").split() == ["old"] * 500 + ["new"] * 400
            export = "export", "t", "--format", "jsonl", "--to", tmp_path / "out", "--json"
            assert json.loads(run(*export))["records"] == 1500

            write(owner.address, range(10), b"rolled")
            daemon_ops.copy(owner, roll=True)
            write(owner.address, range(10), b"logged")
            assert [row.offset for row in consume_confluent(address, "t", 0, 1520)] == list(range(1520))
            assert json.loads(run(*export))["records"] == 20
            assert not archive.status()["problems"]

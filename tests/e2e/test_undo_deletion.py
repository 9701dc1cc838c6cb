"""A deleted topic and deleted records of a running daemon are named, read and restored within the delete delay."""

import json
import time
from functools import partial

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.replay import Target, contents
from kit.servers.daemon import running
from tierd import open_archive
from tierd.base.clock import format_utc

pytestmark = pytest.mark.e2e

DELAY_MS = 7_200_000
SETS = (
    *("--set", "remote.head.interval.ms=100"),
    *("--set", "remote.groups.interval.ms=100"),
    *("--set", "group.initial.rebalance.delay.ms=0"),
    *("--set", "auto.create.topics.enable=false"),
    *("--set", f"tierd.delete.delay.ms={DELAY_MS}"),
)


def test_deletions_are_named_and_undone(tmp_path, capsys):
    folder = tmp_path / "bucket"
    url, sent = f"file:{folder}", {name: list(traffic.stream(name, 0, 10, 100)) for name in ("t", "k")}

    def restore(to, *words):
        return tierd(capsys, "restore", "--remote", url, "--to", tmp_path / to, *words)

    def listed():
        with open_archive(url) as archive:
            return {topic.name: topic for topic in archive.topics()}

    def latest_backup():
        return max(folder.glob("tierd/groups/*"), default=None)

    with running(tmp_path / "data", url, *SETS) as daemon:
        for name, messages in sent.items():
            daemon_ops.create(daemon, name)
            traffic.produce_confluent(daemon.address, name, messages)
        traffic.group_confluent(daemon.address, "t", "g", 10)
        daemon_ops.copy(daemon, roll=True)
        before = daemon_ops.until("the offsets backup", lambda: _has_groups(restore) and latest_backup())
        until_ms = time.time_ns() // 1_000_000
        until = ("--until", until_ms)

        daemon_ops.delete(daemon, "t")
        admin = AdminClient({"bootstrap.servers": daemon.address})
        for future in admin.delete_records([TopicPartition("k", 0, 10)]).values():
            future.result(60)
        daemon_ops.until("the tombstone", lambda: listed()["t"].deleted_ms)
        daemon_ops.until("a backup without the topic", lambda: latest_backup() != before)
        t, k = listed()["t"], listed()["k"].partitions[0]
        assert (t.deadline.time_ms, t.deadline.is_estimate) == (t.deleted_ms + DELAY_MS, False)
        assert (k.start, k.stop, k.deleted.start, k.deleted.stop, k.deleted.deadline.is_estimate) == (
            10,
            10,
            0,
            10,
            False,
        )
        assert abs(k.deleted.deadline.time_ms - DELAY_MS - until_ms) < DELAY_MS // 2
        deadline = f"recoverable until {format_utc(t.deadline.time_ms)}"
        assert deadline in tierd(capsys, "ls", "--remote", url).out

        refused = restore("none", "--topic", "t")
        assert refused.code == 2
        assert f"{deadline}; add --include-deleted" in refused.err
        without = restore("without", *until)
        assert without.code == 0
        assert f"{deadline}; NOT RESTORED without --include-deleted" in without.out
        assert "k-0: offsets 0 to 9 are deleted, recoverable until" in without.out
        assert restore("kept", "--include-deleted", "--keep-ids").code == 2
        assert restore("all", "--include-deleted").code == 0
        with open_archive(url, include_deleted=True) as archive:
            for name, messages in sent.items():
                assert [record.value for record in archive.read(name)] == [message.value for message in messages]

        export = ("export", "--format", "jsonl", "--to", tmp_path / "files")
        for command in (export, ("replay", "--bootstrap", daemon.address, "--to-topic", "copy")):
            run = partial(tierd, capsys, *command, "k", "--remote", url)
            assert "k-0: offsets 0 to 9 are deleted" in run("--dry-run").err
            assert run("--include-deleted").code == run("--include-deleted").code == 0
        run = partial(tierd, capsys, "export", "k", "--format", "jsonl", "--to", tmp_path / "part", "--remote", url)
        assert (run().code, run("--include-deleted").code) == (0, 4)
        assert sum(len(path.read_bytes().splitlines()) for path in tmp_path.glob("files/part-*")) == 10
        daemon_ops.read_back(daemon, "copy", sent["k"])
        run = partial(tierd, capsys, "replay", "--remote", url, "--bootstrap", daemon.address)
        assert [run("k", "--to-topic", "part", *words).code for words in ((), ("--include-deleted",))] == [0, 4]
        assert run("t", "--to-topic", "undeleted", "--include-deleted", "--groups").code == 0
        assert traffic.committed_confluent(daemon.address, "undeleted", "g") == 10

        assert run("t", "--include-deleted", "--limit", "4").code == 0
        daemon_ops.until("the new topic file", lambda: f"t.{t.topic_id}" in listed())
        empty = json.loads(restore("empty", "--topic", "t", *until, "--json").out)
        assert [(row["topic"], row["source_id"]) for row in empty["left_out"]] == [("t", t.topic_id)]
        recovered = json.loads(restore("again", "--topic", "t", *until, "--include-deleted", "--json").out)
        assert [(row["topic"], row["source_id"], row["log_end"]) for row in recovered["partitions"]] == [
            ("t", t.topic_id, 10)
        ]

        resumed = run("t", "--include-deleted", "--limit", "4")
        assert "into t, after 4 in earlier runs" in resumed.out
        assert f"the source is t.{t.topic_id}" in resumed.err
        assert "add --include-deleted" in run("t", "--append").err
        itself = run(f"t.{listed()['t'].topic_id}", "--append")
        assert itself.code == 4
        assert f"`tierd replay t.{t.topic_id} --include-deleted`" in itself.err
        assert run(f"t.{t.topic_id}", "--include-deleted", "--append", "--from-offset", "4").code == 0
        assert contents(Target(daemon.address).read("t")) == contents(Target(daemon.address).read("undeleted"))
        for future in admin.delete_records([TopicPartition("t", 0, 2)]).values():
            future.result(60)
        assert "t-0 starts at offset 2" in run("t", "--include-deleted", "--limit", "4").err

    with running(tmp_path / "all") as restored:
        for name, messages in sent.items():
            daemon_ops.read_back(restored, name, messages)
        assert traffic.committed_confluent(restored.address, "t", "g") == 10


def _has_groups(restore):
    return json.loads(restore("none", "--dry-run", "--json").out)["groups"] is not None

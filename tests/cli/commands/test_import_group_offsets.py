"""`tierd import` of `__consumer_offsets` directories, and `serve --recover` on the result."""

import json
import shutil
import struct
from dataclasses import replace

import pytest

from kit.builders.kafka_log_dirs import ImportHarness, write_partition, write_segment
from kit.builders.legacy import message
from kit.clients.traffic import committed_confluent
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, copy
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers.daemon import running
from tierd.base.ids import Uuid
from tierd.protocol.offset_records import CommitKey, OffsetCommit, encode_commit, encode_commit_key
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics, put_snapshot
from tierd.remote.format.topic_files import read_topic
from tierd.remote.object_keys import KafkaSeries
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.fs.node_and_topic_ids import read_topic_id


@pytest.fixture
def importer(capsys, tmp_path):
    importer = ImportHarness(capsys, tmp_path)
    write_partition(importer.source, "t-0", [0, 10, 20])
    return importer


@pytest.fixture
def archived(importer):
    return ArchivedMetadata.in_folder(importer.bucket)


def write_commits(importer, number, *commits, epoch=0, committed_epoch=None):
    """Replace all offsets partitions by one with these (group, topic, offset or None for a tombstone)."""
    for old in importer.source.glob("__consumer_offsets-*"):
        shutil.rmtree(old)
    log = importer.source / f"__consumer_offsets-{number}" / f"{0:020}.log"
    log.parent.mkdir()
    with log.open("wb") as file:
        for at, (group, topic, offset) in enumerate(commits):
            saved = OffsetCommit(offset=offset, leader_epoch=committed_epoch, metadata="", commit_ms=1000 + at)
            value = None if offset is None else encode_commit(saved)
            record = Record(at, 1000, encode_commit_key(CommitKey(group, topic, 0)), value)
            file.write(encode_batch([record], leader_epoch=epoch))
    return log


def test_dry_run_counts_what_the_import_writes_once(importer, archived):
    write_commits(importer, 0, ("g", "t", 3), ("g", "t", 4), ("g", "unselected", 1), ("h", "t", 1), ("h", "t", None))
    for options, files in ((["--dry-run"], 0), ([], 1), ([], 1)):
        code, report = importer.run("--topic", "t", *options)
        assert (code, report["groups"], report["group_offsets"], len(archived.files())) == (0, 1, 1, files)
    (entry,) = archived.entries("g")
    assert (entry.offset, entry.topic_id) == (4, read_topic_id(importer.source / "t-0"))


def test_brokers_add_up_and_the_newest_copy_wins(importer, archived):
    history = [("g", "t", 8), ("gone", "t", 1), ("g", "t", 2), ("gone", "t", None)]
    write_commits(importer, 0, *history[:2])
    importer.run()
    write_commits(importer, 1, ("other", "t", 7))
    importer.run()
    write_commits(importer, 0, *history)
    importer.run()
    write_commits(importer, 0, *history[:2])
    code, report = importer.run()
    assert (code, report["groups"]) == (0, 0)
    assert "newer group offsets" in report["warnings"][0]["reason"]
    assert [archived.offsets(group) for group in ("g", "gone", "other")] == [{"t": 2}, {}, {"t": 7}]
    write_commits(importer, 0, ("g", "t", 9), epoch=1)
    importer.run()
    assert archived.offsets("g") == {"t": 9}


def test_offsets_may_be_imported_before_their_topic(importer, archived):
    shutil.rmtree(importer.source / "t-0")
    write_commits(importer, 0, ("g", "t", 3))
    assert importer.run()[0] == 0
    shutil.rmtree(importer.source)
    directory = write_partition(importer.source, "t-0", [0, 10, 20])
    importer.run()
    assert [entry.topic_id for entry in archived.entries("g")] == [read_topic_id(directory)]


def test_offsets_stay_with_their_topic_when_its_name_is_reused(importer, archived):
    write_commits(importer, 0, ("g", "t", 3))
    importer.run()
    old, new = read_topic_id(importer.source / "t-0"), Uuid(b"n" * 16)
    (importer.source / "t-0" / "partition.metadata").write_text(f"version: 0\ntopic_id: {new}")
    write_commits(importer, 0, ("g", "t", 3), ("g", "t", None), ("g", "t", 1))
    importer.run()
    assert {entry.topic_id: entry.offset for entry in archived.entries("g")} == {old: 3, new: 1}


def test_torn_tail_is_ignored_but_a_corrupt_closed_segment_fails(importer, archived):
    log = write_commits(importer, 0, ("g", "t", 3), ("g", "t", 4))
    log.write_bytes(log.read_bytes()[:-5])
    assert (importer.run()[0], archived.offsets("g")) == (0, {"t": 3})
    log.with_name(f"{2:020}.log").touch()
    for options in ([], ["--dry-run"]):
        code, report = importer.run(*options)
        assert (code, [row["topic"] for row in report["left"]]) == (1, ["__consumer_offsets"])


@pytest.mark.parametrize("magic", [0, 1])
def test_offsets_in_old_message_formats_are_imported(importer, archived, magic):
    value = encode_commit(OffsetCommit(offset=3, leader_epoch=None, metadata="", commit_ms=1000))
    write_commits(importer, 0).write_bytes(message(magic, 0, 1000, encode_commit_key(CommitKey("g", "t", 0)), value))
    assert (importer.run()[0], archived.offsets("g")) == (0, {"t": 3})


def test_segment_that_the_cleaner_is_deleting_is_no_failure(importer, archived, monkeypatch):
    log = write_commits(importer, 0, ("g", "t", 3))
    write_segment(log.parent, 100, range(100, 200))
    log.with_name(f"{100:020}.log").unlink()
    indexes = list(log.parent.glob("*index"))
    monkeypatch.setattr("time.sleep", lambda _: [path.unlink(missing_ok=True) for path in indexes])
    assert (importer.run()[0], archived.offsets("g")) == (0, {"t": 3})


def test_crash_that_lost_the_last_commits_keeps_the_earlier_ones(importer, archived):
    log = write_commits(importer, 0, ("g", "t", 3))
    log.with_suffix(".index").write_bytes(struct.pack(">ii", 50, 5000))
    code, report = importer.run()
    assert (code, archived.offsets("g")) == (0, {"t": 3})
    assert "may be outdated" in report["warnings"][0]["reason"]


UNVERIFIED = {"group": "g", "topic": "t", "partition": 0, "offset": 8, "epoch_end": 5}
UNVERIFIED_TEXT = "group g: the offset of t-0 is 8, but its leader epoch ends at 5"


def import_commit_above_its_epoch(importer):
    """The commit of offset 8 in `t` has the leader epoch that ends at 5, which does not prove a truncation."""
    write_partition(importer.source, "late-0", [50, 60, 70])
    elected = write_partition(importer.source, "t-0", [0, 10, 20])
    with (elected / f"{0:020}.log").open("wb") as file:
        for at in range(10):
            file.write(encode_batch([Record(at, 1000, None, b"x")], leader_epoch=at // 5))
    for index in elected.glob(f"{0:020}.*index"):
        index.unlink()
    (elected / "leader-epoch-checkpoint").write_text("0\n2\n0 0\n1 5\n")
    write_commits(importer, 0, ("g", "t", 8), ("g", "late", 3), committed_epoch=0)
    assert importer.run()[0] == 0


@pytest.mark.e2e
def test_recovered_group_resumes_inside_the_log_despite_a_stale_epoch(importer, tmp_path):
    import_commit_above_its_epoch(importer)
    with running(tmp_path / "new", importer.remote, "--recover", "--take-over") as recovered:
        assert [committed_confluent(recovered.address, topic, "g") for topic in ("t", "late")] == [8, 50]
        assert UNVERIFIED_TEXT in recovered.log.read_text()


def test_restore_reports_an_offset_that_may_be_above_a_truncation(importer, capsys, tmp_path):
    import_commit_above_its_epoch(importer)
    restore = ["restore", "--remote", importer.remote, "--to", tmp_path / "restored"]
    assert UNVERIFIED_TEXT in tierd(capsys, *restore, "--dry-run").out
    assert json.loads(tierd(capsys, *restore, "--json").out)["groups"]["unverified"] == [UNVERIFIED]


@pytest.mark.e2e
def test_replay_reports_an_offset_that_may_be_above_a_truncation(importer, capsys, tmp_path):
    import_commit_above_its_epoch(importer)
    with running(tmp_path / "target") as target:
        options = ["--bootstrap", target.address, "--groups", "--json"]
        result = tierd(capsys, "replay", "t", "--remote", importer.remote, *options)
    assert UNVERIFIED_TEXT in result.err
    assert [(row["target_offset"], row["unverified"]) for row in json.loads(result.out)["groups"]] == [(8, UNVERIFIED)]


def test_verify_reports_corrupt_offsets_and_another_import_repairs_them(importer, archived):
    write_commits(importer, 0, ("g", "t", 3))
    importer.run()
    (key,) = archived.files()
    (importer.bucket / key).write_bytes(b"garbage")
    result = importer.verify()
    assert (result.code, key in result.out + result.err) == (1, True)
    importer.run()
    assert (importer.verify().code, archived.offsets("g")) == (0, {"t": 3})


@pytest.mark.e2e
def test_recovery_applies_kafkas_state_only_once(importer, archived, tmp_path):
    write_commits(importer, 0, ("g", "t", 3), ("ahead", "t", 25))
    importer.run()
    topic_id, store, keys = read_topic_id(importer.source / "t-0"), archived.bucket.store, archived.bucket.keys
    overrides = {"max.message.bytes": "5000", "retention.bytes": "999999", "min.insync.replicas": "2"}
    topic = KafkaTopicSettings(topic="t", topic_id=topic_id, partitions=2, replication_factor=3, overrides=overrides)
    topic = replace(topic, inherited={"cleanup.policy": "delete"})
    put_snapshot(store, keys, KafkaSeries.TOPICS, 0, encode_kafka_topics(KafkaTopicFile(1, (topic,))))
    with running(tmp_path / "first", importer.remote, "--recover", "--take-over", "--apply-retention") as first:
        assert [committed_confluent(first.address, "t", group) for group in ("g", "ahead")] == [3, 20]
        copy(first)
        file = read_topic(store, keys, "t", topic_id)
        assert (file.partitions, file.config) == (2, {"max.message.bytes": "5000", "retention.bytes": "999999"})
        commit(first.address, "g", {"t": 1})
        alter(first, "t", max_message_bytes="6000")
        copy(first)
        first.stop()
        first.extra = ()
        assert committed_confluent(first.start().address, "t", "g") == 1
    with running(tmp_path / "second", importer.remote, "--recover", "--take-over") as second:
        assert committed_confluent(second.address, "t", "g") == 1
        copy(second)
    assert read_topic(store, keys, "t", topic_id).config["max.message.bytes"] == "6000"


def test_apply_retention_requires_recover(capsys, tmp_path):
    result = tierd(capsys, "serve", "--data", tmp_path, "--apply-retention")
    assert (result.code, "requires --recover" in result.err) == (2, True)


def test_groups_lists_the_imported_offsets(importer, capsys):
    write_commits(importer, 0, ("g", "t", 3), ("h", "t", 7))
    assert importer.run()[0] == 0
    result = tierd(capsys, "groups", "--remote", f"file:{importer.bucket}")
    rows = [line.split()[:4] for line in result.out.splitlines()[1:-1]]
    assert (result.code, rows) == (0, [["g", "t", "0", "3"], ["h", "t", "0", "7"]])

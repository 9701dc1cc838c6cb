"""`tierd replay --consistent` into a tierd daemon, while the source's transactions overlap the cut."""

import json
import re
import signal
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kit.builders.watch_archive import GROUP, START_MS, WatchArchive
from kit.fault_injection.killed_replay import run_killed
from kit.harnesses.cli import tierd
from kit.harnesses.replay import Target
from kit.servers import daemon
from tierd.recovery.replay.target_cluster import TargetError
from tierd.remote.format.node_reports import put_node, read_node

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield Target(running.address)


class Cluster:
    """In each round, a transaction stays open in `out` and `audit` across the cut, while a later one commits."""

    def __init__(self, capsys, folder, target, prefix):
        self.capsys, self.target, self.archive, self.round = capsys, target, WatchArchive(folder / "bucket"), 0
        self.logs = [self.archive.add_topic(f"{prefix}-{name}") for name in ("out", "audit")]

    def advance(self):
        self.round += 1
        now_ms = START_MS + 10_000 * self.round
        for log in self.logs:
            if self.round > 1:
                log.marker(now_ms, (7, self.round))
            log.data(now_ms + 1, producer=(7, self.round))
        out, audit = self.logs
        out.data(now_ms + 2, producer=(8, self.round))
        out.marker(now_ms + 3, (8, self.round + 1))
        stable = out.end - 3
        self.archive.commit(now_ms + 1_000, ends={log.topic: log.end for log in self.logs}, **{out.topic: stable})
        self.archive.upload()
        self.archive.report(1, **{out.topic: now_ms + 5_000, audit.topic: now_ms + 6_000})

    def replay(self, *words):
        places = ("--remote", self.archive.url, "--bootstrap", self.target.address)
        return tierd(self.capsys, "replay", "--all", *places, *words)

    def limits(self, *words):
        result = self.replay("--consistent", "--json", *words)
        cut = json.loads(result.out)["consistent"]
        assert (result.code, len(cut["inexact_groups"])) == (1, 1), "there is no commit history"
        return cut["limits"]

    def times(self, number, *, unread=False):
        """Return the timestamps of the committed records in the target, or of those that the group has not read."""
        topic = self.logs[number].topic
        start = self.target.committed(GROUP, topic)[0] if unread else 0
        return [item.timestamp_ms - START_MS for item in self.target.read(topic).get(0, ()) if item.offset >= start]


def test_last_run_completes_a_standby(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "standby")
    for _ in range(2):
        cluster.advance()
        assert cluster.limits("--standby") == ["--standby stopped early in standby-out-0; make the last run without it"]
    assert cluster.times(0) == [10_001, 10_002]
    cluster.advance()
    assert (cluster.limits(), cluster.limits()) == ([], [])
    assert (cluster.times(0), cluster.times(1)) == ([10_001, 10_002, 20_001, 20_002, 30_002], [10_001, 20_001])
    # Without a commit history, the last snapshot may have offsets of the transaction that the cut removes.
    assert cluster.times(0, unread=True) == [20_001, 20_002, 30_002]

    cluster.advance()
    for words in ([], ["--no-consistent"]):
        result = cluster.replay(*words)
        assert (result.code, "left out the transaction at offset 8" in result.err) == (4, True), result
    assert cluster.times(1) == [10_001, 20_001]


def test_run_is_resumed_in_a_grown_archive_with_the_time_that_it_printed(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "grown")
    cluster.advance()
    words = re.search(r"resume it with (--until \d+)", cluster.replay().err)[1].split()
    cluster.advance()
    assert "the --until that it printed" in cluster.replay().err
    assert (cluster.limits(*words), cluster.times(0), cluster.times(1)) == ([], [10_002], [])


def test_target_that_is_past_the_cut_is_not_consistent(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "past")
    cluster.advance()
    cluster.advance()
    assert cluster.replay("--no-consistent").code == 0
    result = cluster.replay("--consistent", "--no-groups", "--until", str(START_MS + 15_000))
    assert result.code == 1
    assert "an earlier run has replayed records after the cut in past-audit-0, past-out-0" in result.out
    assert "or in none" not in result.out
    assert (cluster.limits(), cluster.times(0)) == ([], [10_001, 10_002, 20_002])


def test_plain_replay_ends_at_the_cut_and_sets_the_groups(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "plain")
    cluster.advance()
    assert cluster.replay("--dry-run").code == 1
    result = cluster.replay()
    assert (result.code, f"group {GROUP} is not exact" in result.out, "or in none" in result.out) == (1, True, True)
    assert cluster.times(0, unread=True) == [10_002]
    assert cluster.replay("--no-groups").code == 0


def test_replay_that_was_begun_without_a_cut_continues_without_one(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "begun")
    cluster.advance()
    cluster.advance()
    assert cluster.replay("--no-consistent").code == 0
    cluster.advance()
    result = cluster.replay("--json")
    assert (result.code, json.loads(result.out)["consistent"], "begun without a cut" in result.err) == (0, None, True)


def test_target_that_has_lost_its_last_checkpoint_is_not_consistent(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "lost")
    cluster.advance()
    cluster.advance()
    cluster.limits("--standby")
    progress_end = target.find_progress_end()
    cluster.advance()
    cluster.limits("--standby")
    target.delete_checkpoints("lost-audit", from_offset=progress_end)
    for words in (["--dry-run"], [], []):  # the last run finds only what the checkpoints say
        (limit,) = cluster.limits(*words)
        assert limit.startswith("the target may have duplicates of lost-audit")
    assert cluster.times(1) == [10_001, 20_001, 20_001]
    assert cluster.replay("--no-groups").code == 1


class PlainTopic:
    """A topic without transactions."""

    def __init__(self, capsys, folder, target, name):
        self.capsys, self.target, self.name, self.archive = capsys, target, name, WatchArchive(folder / "bucket")
        self.log = self.archive.add_topic(name)
        self.words = "replay", name, "--remote", self.archive.url, "--bootstrap", target.address, "--consistent"

    def fill(self, count):
        for _ in range(count):
            self.log.data(START_MS + 1_000 * self.log.end)
        self.archive.upload()
        self.archive.report(1, **{self.name: START_MS + 1_000 * self.log.end - 1})

    def replay(self, *words):
        return tierd(self.capsys, *self.words, *words)

    def count_records(self):
        return len(self.target.read(self.name)[0])


def list_warnings(result):
    return [line for line in result.out.splitlines() if line.startswith("WARNING")]


def test_foreign_write_after_sigterm_is_only_noted(capsys, tmp_path, target, monkeypatch):
    topic = PlainTopic(capsys, tmp_path, target, "stopped")
    topic.fill(4)
    with monkeypatch.context() as patch:
        terminate = type("Time", (), {"sleep": lambda _: signal.raise_signal(signal.SIGTERM)})
        patch.setattr("tierd.recovery.replay.pacing.time", terminate)
        assert (topic.replay("--rate", "0.001").code, topic.count_records()) == (1, 1)
    target.produce(topic.name, b"foreign")
    for words, is_noted in ((["--dry-run"], True), ([], True), ([], False), (["--at-least-once"], False)):
        result = topic.replay(*words)
        assert (result.code, list_warnings(result), "another producer" in result.err) == (0, [], is_noted)
    assert topic.count_records() == 5


def test_duplicates_of_at_least_once_are_reported_as_such(capsys, tmp_path, target):
    topic = PlainTopic(capsys, tmp_path, target, "repeated")
    topic.fill(3)
    run_killed("records_delivered", 2, *topic.words, commit_often=False)
    target.produce(topic.name, b"foreign")
    topic.fill(2)
    assert "add --at-least-once" in topic.replay().err
    first = topic.replay("--at-least-once")
    assert ("the replay repeats 3 records" in first.err, topic.count_records()) == (True, 9)
    for result, code in ((first, 0), (topic.replay(), 1), (topic.replay("--at-least-once"), 0)):
        (warning,) = list_warnings(result)
        assert (result.code, "duplicates of repeated" in warning, "transactions" in warning) == (code, True, False)
        assert ("--at-least-once" in warning) == bool(code)


@pytest.mark.parametrize("is_readable", [True, False])
def test_plain_records_of_a_lost_checkpoint_are_not_taken_for_foreign_ones(
    capsys, tmp_path, target, monkeypatch, is_readable
):
    topic = PlainTopic(capsys, tmp_path, target, f"unproven-{is_readable}")
    topic.fill(2)
    topic.replay()
    progress_end = target.find_progress_end()
    target.produce(topic.name, b"foreign")
    topic.fill(2)
    topic.replay()
    target.delete_checkpoints(topic.name, from_offset=progress_end)
    if not is_readable:
        monkeypatch.setattr("tierd.recovery.replay.topic_replay.read_from", Mock(side_effect=TargetError("denied", 29)))
    for _ in range(2):
        result = topic.replay()
        assert (result.code, "may have duplicates" in result.out, topic.count_records()) == (1, True, 7)


def test_at_least_once_reports_only_unknown_records_as_later_than_the_cut(capsys, tmp_path, target):
    topic = PlainTopic(capsys, tmp_path, target, "earlier")
    topic.fill(2)
    topic.replay("--at-least-once")
    assert list_warnings(topic.replay("--at-least-once")) == []
    target.produce(topic.name, b"sent by a killed run")
    result = topic.replay("--at-least-once")
    assert (result.code, "may be later than the cut" in result.out) == (0, True)


def test_cut_without_the_guarantee_fails_the_replay(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "doubt")
    cluster.advance()
    store, keys = cluster.archive.store, cluster.archive.keys
    put_node(store, keys, replace(read_node(store, keys, 1), written_ms=START_MS + 20_000, new_topics=("credits",)))
    result = cluster.replay("--no-groups")
    assert (result.code, "nothing is archived of credits" in result.out, cluster.times(0)) == (1, True, [10_002])


def test_records_that_follow_a_complete_replay_are_no_limit(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "used")
    cluster.advance()
    assert cluster.limits() == []
    target.produce("used-out", b"from an application")
    assert cluster.limits() == []


def test_target_with_the_records_of_another_replay_is_not_consistent(capsys, tmp_path, target):
    cluster = Cluster(capsys, tmp_path, target, "mixed")
    cluster.advance()
    cluster.advance()
    assert cluster.replay("--since", str(START_MS + 10_002)).code == 0
    assert cluster.limits("--append") == ["the target also has what a replay with filters has selected of mixed-out"]

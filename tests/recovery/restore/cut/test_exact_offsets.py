"""At a consistent cut, each group has the offsets of its last restored transaction, or is named."""

from dataclasses import replace
from random import Random

import pytest

from kit.builders.plugin_bucket import EPOCH
from kit.builders.watch_archive import GROUP, MINUTE_MS, START_MS, WatchArchive
from kit.harnesses.cli import tierd
from kit.harnesses.commit_history import Follower, OffsetsTopic
from tierd.api import open_archive
from tierd.base.ids import Uuid
from tierd.recovery.restore.cut.consistent import CutPlanner
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.journal import JOURNAL, RestoreJournal, RestoreRequest
from tierd.recovery.restore.plan import make_plan
from tierd.remote.format.node_reports import put_node, read_node
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots import commit_archiver


class Application:
    """Reads `source` and writes `sink` exactly once."""

    def __init__(self, folder, *, version=2, seed=0):
        self.archive, self.topic, self.rng = WatchArchive(folder / "bucket"), OffsetsTopic(START_MS), Random(seed)
        self.source, self.sink = self.archive.add_topic("source"), self.archive.add_topic("sink")
        bucket = Bucket(self.archive.store, self.archive.keys, self.archive.url)
        self.follower = Follower(bucket, self.topic, mode="watch")
        self.version, self.epoch, self.committed, self.coverage = version, 0, 0, None
        self.ledger = []
        """For each commit: the offset of its marker in `sink` or None, the time of its last marker, and its offset."""

    def process(self, *, has_output=True, abort=False, marker_delay_ms=1, clock_ahead_ms=0, leader_epoch=None):
        topic, producer = self.topic, (7, self.epoch)
        topic.time_ms += 1000
        self.source.data(topic.time_ms + clock_ahead_ms)
        if has_output:
            self.sink.data(topic.time_ms, producer=producer)
        topic.commit(GROUP, "source", self.source.end, producer, leader_epoch)
        self.epoch += self.version == 2
        logs, markers = [topic, self.sink][: 1 + has_output], {}
        for log in self.rng.sample(logs, len(logs)):
            topic.time_ms += marker_delay_ms
            markers[log is self.sink] = log.marker(topic.time_ms, (7, self.epoch), abort=abort)
        if not abort:
            self.committed = self.source.end
            self.ledger.append((markers.get(True), topic.time_ms, self.committed))

    def poll(self, duration_ms=0):
        self.topic.time_ms += 100
        requested_ms = self.topic.time_ms - duration_ms
        ends = {"source": self.source.end, "sink": self.sink.end}
        self.archive.commit(self.topic.time_ms, ends=ends, requested_ms=requested_ms, source=self.committed)

    def report(self, *, follows=True):
        self.topic.time_ms += 600
        archive = self.archive
        archive.upload()
        archive.report(1, source=self.topic.time_ms, sink=self.topic.time_ms)
        self.coverage = self.follower.flush() if follows else self.coverage
        report = replace(read_node(archive.store, archive.keys, 1), commit_history=self.coverage)
        put_node(archive.store, archive.keys, report)

    def recover(self, until_ms=None, before_resume=lambda: None, **cut_changes):
        """Return the offsets by group, as a run that resumes from the journal gets them."""
        request = RestoreRequest(url=self.archive.url, consistent=True, until_ms=until_ms)
        with open_archive(self.archive.url) as opened:
            inventory = opened.reader.inventory
            first = CutPlanner(inventory.bucket, request).plan(make_plan(inventory, request))
            cut = JOURNAL.parse(JOURNAL.encode(RestoreJournal(asked=request, consistent=first.time)), "").consistent
            before_resume()
            resumed = CutPlanner(inventory.bucket, request).plan(first.plan, resumed=replace(cut, **cut_changes))
        self.cut = resumed.time
        self.ends = {part.name.topic: part.log_end for part in resumed.plan.partitions}
        self.inexact = {item.group: (item.reason, item.age_ms) for item in self.cut.inexact_groups}
        self.text = "\n".join(CutReport(self.cut, request).lines())
        rows = ((group.group, entry) for group in resumed.metadata.offsets.groups for entry in group.offsets)
        return {name: entry.offset for name, entry in rows if entry.commit_ms <= cut.offsets_ms}


@pytest.fixture
def app(tmp_path):
    """The snapshot has offset 1, and the group has committed 2."""
    app = Application(tmp_path)
    app.process()
    app.poll()
    app.process()
    return app


@pytest.mark.slow
@pytest.mark.parametrize(("version", "seed"), [(1, 0), (1, 1), (2, 2), (2, 3)])
def test_offsets_match_the_output_at_any_time(tmp_path, monkeypatch, version, seed):
    monkeypatch.setattr(commit_archiver, "MAX_FILES_PER_CHECKPOINT", 2)
    app, rng = Application(tmp_path, version=version, seed=seed), Random(seed)
    app.topic.commit("idle", "source", 0)
    app.topic.time_ms += 10 * MINUTE_MS
    for step in range(40):
        delay_ms = rng.choice((1, 1, 800))
        app.process(has_output=rng.random() < 0.8, abort=step > 0 and rng.random() < 0.1, marker_delay_ms=delay_ms)
        if step % 15 == 0:
            app.poll()
        if step % 8 == 7:
            app.report()
    for _, marker_ms, _ in rng.sample(app.ledger[10:], 12):
        offsets = app.recover(marker_ms + rng.choice((0, 500, 501)))
        kept = [
            offset
            for marker, time_ms, offset in app.ledger
            if (time_ms < app.cut.end_ms if marker is None else marker < app.ends["sink"])
        ]
        assert (offsets, app.inexact) == ({GROUP: kept[-1], "idle": 0}, {})
        assert kept[-1] <= app.ends["source"]


def test_age_includes_the_duration_of_the_poll(app):
    app.poll(duration_ms=11_000)
    app.process()
    app.report(follows=False)
    assert (app.recover(), app.inexact) == ({GROUP: 2}, {GROUP: ("no_history", 12_602)})


def test_archive_without_history_names_the_group_and_the_age(app):
    app.report(follows=False)
    assert (app.recover(), app.inexact) == ({GROUP: 1}, {GROUP: ("no_history", 1602)})
    assert f"WARNING: group {GROUP} is not exact" in app.text


def test_group_is_named_if_only_a_later_snapshot_has_its_unproven_commit(tmp_path):
    app = Application(tmp_path)
    for _ in range(2):
        app.source.data(app.topic.time_ms)
        app.sink.data(app.topic.time_ms)
        app.committed = app.source.end
        app.topic.commit(GROUP, "source", app.committed)
        app.topic.time_ms += 10_000
    app.poll()
    app.report()
    offsets = app.recover(START_MS + 5_000, by_timestamps=("source-0",), groups_ms=START_MS + 5_000)
    assert (offsets, app.inexact) == ({}, {GROUP: ("no_history", None)})


def test_group_that_has_read_everything_needs_no_history(app):
    app.poll()
    app.report(follows=False)
    assert (app.recover(), app.ends["source"], app.inexact) == ({GROUP: 2}, 2, {})


@pytest.mark.parametrize(("lag_ms", "offset", "restored"), [(MINUTE_MS, 2, 2), (10 * MINUTE_MS, 1, 3)])
def test_cut_moves_back_only_a_little_for_a_stalled_history(app, lag_ms, offset, restored):
    app.topic.time_ms += MINUTE_MS
    app.report()
    app.topic.time_ms += lag_ms
    app.process()
    app.report(follows=False)
    assert (app.recover(), app.ends["source"], bool(app.inexact)) == ({GROUP: offset}, restored, offset != restored)


def test_history_that_is_corrupt_when_the_restore_resumes(app, capsys):
    app.report()
    assert (app.recover(), app.inexact) == ({GROUP: 2}, {})
    assert "would not be exact" not in tierd(capsys, "verify", "--remote", app.archive.url).out
    (file,) = app.archive.store.list(app.archive.keys.commits_folder())
    assert app.recover(before_resume=lambda: app.archive.put(file.key, b"x")) == {GROUP: 1}
    assert list(app.inexact) == [GROUP]
    assert "would not be exact" in tierd(capsys, "verify", "--remote", app.archive.url).out


def test_commits_that_kafka_had_compacted_are_not_guessed(app):
    app.topic.time_ms += MINUTE_MS
    until_ms = app.topic.time_ms
    app.topic.batches.clear()
    app.process()
    app.report()
    assert (app.recover(until_ms), list(app.inexact)) == ({GROUP: 1}, [GROUP])
    assert (app.recover(), app.inexact) == ({GROUP: 3}, {})


def test_hanging_transaction_affects_only_its_group(app):
    app.topic.commit("stuck", "source", 1, (9, 0))
    app.topic.time_ms += 20 * MINUTE_MS
    app.process()
    app.report()
    assert (app.recover(), app.inexact) == ({GROUP: 3}, {"stuck": ("hanging_transaction", None)})


def test_plain_commits_and_deletions_apply_until_the_cut(app):
    app.topic.commit("plain", "source", 1)
    app.topic.commit(GROUP, "source", None)
    app.report()
    until_ms = app.topic.time_ms
    app.topic.commit("plain", "source", 2)
    app.report()
    assert (app.recover(until_ms), app.inexact) == ({"plain": 1}, {})


def test_plain_commit_that_a_failed_poll_has_missed_applies_if_timestamps_place_the_end(app):
    app.topic.commit("plain", "source", 1)
    app.topic.time_ms += 1000
    app.poll()  # it lacks this group
    app.topic.commit("plain", "source", 2)
    app.report()
    assert (app.recover(by_timestamps=("source-0",))["plain"], app.inexact) == (1, {})


def test_snapshot_that_the_history_does_not_explain_wins(app):
    app.topic.time_ms += 5 * MINUTE_MS
    app.committed = 0
    app.poll()
    app.report()
    assert (app.recover(), list(app.inexact)) == ({GROUP: 0}, [GROUP])


def test_consumed_input_is_restored_although_its_producers_clock_is_ahead(app):
    app.process(clock_ahead_ms=900)
    until_ms = app.topic.time_ms + 600
    app.process()
    app.report()
    assert app.recover(until_ms)[GROUP] == app.ends["source"]
    assert not app.inexact


@pytest.mark.parametrize("has_records", [False, True])
def test_commits_are_not_given_to_another_topic_of_the_same_name(app, has_records):
    app.report()
    until_ms = app.topic.time_ms
    deleted = replace(app.archive.settings_of("source", {}), deleted_ms=until_ms + 1)
    app.topic.time_ms += MINUTE_MS
    app.source = app.archive.add_topic("source", created_ms=app.topic.time_ms, topic_id=Uuid(b"n" * 16))
    if has_records:
        app.source.data(until_ms - 1000)
    app.archive.put_settings(deleted, app.archive.settings_of("source", {}))
    app.process()
    app.poll()
    app.report()
    assert app.recover(until_ms) == {GROUP: 1}
    assert app.inexact == ({GROUP: ("reused_name", None)} if has_records else {})


@pytest.mark.parametrize(("suffix", "is_named"), [("sums-changelog", True), ("x-repartition", True), ("out", False)])
def test_application_whose_state_is_not_archived_is_named(app, suffix, is_named):
    app.report()
    settings = app.archive.settings_of("source", {})
    app.archive.put_settings(settings, replace(settings, topic=f"{GROUP}-{suffix}", topic_id=Uuid(b"c" * 16)))
    assert app.recover() == {GROUP: 2}
    assert app.inexact == ({GROUP: ("topic_missing", 0)} if is_named else {})


def test_cut_does_not_move_back_in_vain(app):
    del app.topic.batches[0]
    app.coverage = app.follower.flush()
    app.topic.time_ms += MINUTE_MS
    app.process()
    app.report(follows=False)
    assert (app.recover(), app.ends["source"], list(app.inexact)) == ({GROUP: 1}, 3, [GROUP])


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("earlier", [0, 1])
def test_snapshot_between_the_markers_of_a_transaction_skips_nothing(tmp_path, follows, earlier):
    app, producer = Application(tmp_path), (8, 0)
    if earlier:
        app.process()
        app.poll()
    app.topic.time_ms += 1000
    app.committed = app.source.data(app.topic.time_ms) + 1
    app.sink.data(app.topic.time_ms, producer=producer)
    app.topic.commit(GROUP, "source", app.committed, producer)
    app.topic.marker(app.topic.time_ms, (8, 1))
    app.poll()
    app.sink.marker(app.topic.time_ms + 400, (8, 1))
    app.report(follows=follows)
    assert (app.recover().get(GROUP, 0), app.ends["sink"]) == (earlier, 2 * earlier)


@pytest.mark.parametrize(("epoch", "inexact"), [(EPOCH, {}), (EPOCH - 1, {GROUP: ("possible_truncation", 0)})])
def test_group_is_named_if_a_later_leader_wrote_the_records_below_its_commit(app, epoch, inexact):
    app.process(leader_epoch=epoch)
    app.report()
    assert (app.recover(), app.inexact) == ({GROUP: 3}, inexact)
    assert ("an unclean election may have replaced records" in app.text) is bool(inexact)


def test_history_may_lag_a_little_without_transactions(app):
    app.topic.time_ms += 10 * MINUTE_MS
    app.report()
    app.topic.time_ms += MINUTE_MS
    app.committed = app.source.data(app.topic.time_ms) + 1
    app.poll()
    app.report(follows=False)
    assert (app.recover(), app.inexact) == ({GROUP: 3}, {})


def test_history_that_has_grown_when_the_restore_resumes(app):
    del app.topic.batches[0]
    app.coverage = app.follower.flush()
    app.topic.time_ms += MINUTE_MS
    app.process()
    app.report(follows=False)
    assert (app.recover(before_resume=app.report), list(app.inexact)) == ({GROUP: 1}, [GROUP])


def test_cut_falls_back_further_if_a_copy_lacks_reported_commits(app):
    app.topic.time_ms += MINUTE_MS
    app.report()
    app.topic.time_ms += 60 * MINUTE_MS
    app.process()
    app.report()
    _, newest = app.archive.store.list(app.archive.keys.commits_folder())
    app.archive.store.delete([newest.key])
    assert (app.recover(), app.ends["source"], app.inexact) == ({GROUP: 2}, 2, {})
    assert "because the bucket lacks the newest offset commits" in app.text

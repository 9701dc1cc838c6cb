"""`tierd restore --consistent` from a copy whose reports and heads describe objects that it lacks."""

import json
from dataclasses import replace

import pytest

from kit.builders.plugin_bucket import EPOCH
from kit.builders.watch_archive import MINUTE_MS, START_MS, WatchArchive
from kit.clients import transactions
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.base.errors import RemoteUnavailable
from tierd.recovery.restore import writer
from tierd.remote.format import head_pages
from tierd.remote.format.heads import Gap, update_head
from tierd.remote.format.node_reports import ArchivedEnds, put_node, read_node
from tierd.remote.format.views import EpochStart

MONTH_MS = 30 * 24 * 60 * MINUTE_MS


class Copy:
    """`orders` and `payments` have four segments of one record, each after a snapshot of the end offsets."""

    def __init__(self, capsys, root, step_ms=MINUTE_MS, *, reports_ends=True):
        self.capsys, self.to = capsys, root / "data"
        archive = self.archive = WatchArchive(root / "bucket")
        self.orders, _ = logs = [archive.add_topic(name) for name in ("orders", "payments")]
        for offset in range(5):
            archive.commit(START_MS + offset * step_ms, ends=dict.fromkeys(archive.logs, offset))
            for log in logs if offset < 4 else ():
                log.data(START_MS + offset * step_ms + 5_000)
            archive.upload()
        for log in logs:
            archive.put_head(log)
        self.point_ms = START_MS + 4 * step_ms + 1_000
        archive.report(1, **dict.fromkeys(archive.logs, self.point_ms))
        if reports_ends:
            self.report_ends(1, 4)

    def report_ends(self, node, end):
        store, keys, logs = self.archive.store, self.archive.keys, self.archive.logs.values()
        ends = tuple(ArchivedEnds(topic=log.topic, topic_id=log.topic_id, ends={0: end}) for log in logs)
        put_node(store, keys, replace(read_node(store, keys, node), archived_ends=ends))

    def drop(self, *parts):
        """Delete the objects of `orders` whose keys have all *parts*."""
        keys = [info.key for info in self.archive.store.list("") if all(p in info.key for p in ("orders-", *parts))]
        assert keys
        self.archive.store.delete(keys)

    def drop_unlisted_end(self):
        self.drop(segment(3))
        self.archive.put_head(self.orders, copied_to=3)

    def restore(self, *flags):
        return tierd(self.capsys, "restore", "--remote", self.archive.url, "--to", self.to, *flags)

    def check(self, code, ends, *flags):
        result = self.restore("--json", *flags)
        document = json.loads(result.out)
        assert (result.code, [row["log_end"] for row in document["partitions"]]) == (code, ends)
        return document["consistent"]


def segment(base):
    return f"/{base:020d}-"


@pytest.fixture
def copy(capsys, tmp_path):
    return Copy(capsys, tmp_path)


@pytest.mark.parametrize(("base", "suffix"), [(3, ""), (3, ".log"), (2, ".indexes"), (1, ".rsm-manifest"), (0, "")])
def test_cut_precedes_a_missing_object(copy, base, suffix):
    copy.drop(segment(base), suffix)
    text = f"to the latest complete point, because the bucket lacks offsets {base} to {base} of orders-0"
    assert text in copy.restore("--dry-run").out
    cut = copy.check(1, [base, base])
    assert (cut["fallback_from_ms"], cut["groups_ms"]) == (copy.point_ms, START_MS + base * MINUTE_MS)
    assert cut["guaranteed"]


@pytest.mark.parametrize("reports_ends", [True, False])
def test_report_is_ahead_of_the_head(capsys, tmp_path, reports_ends):
    copy = Copy(capsys, tmp_path, reports_ends=reports_ends)
    copy.drop_unlisted_end()
    copy.check(1, [3, 3])


@pytest.mark.parametrize("segments", ["/0/", segment(0)])
def test_partition_without_its_head_and_start_stays_empty_when_resumed(copy, segments, monkeypatch):
    def fail(*_):
        raise RemoteUnavailable("interrupted")

    copy.drop(segments)
    copy.drop("/0.json")
    with monkeypatch.context() as patch:
        patch.setattr(writer, "register_topics", fail)
        assert copy.restore().code == 5
    assert copy.check(1, [0, 0])["fallback_from_ms"]


@pytest.mark.parametrize(
    ("base", "epoch", "is_rebuilt"), [(3, EPOCH + 1, True), (1, EPOCH, True), (1, EPOCH + 1, False)]
)
def test_missing_page_is_rebuilt_if_totals_or_epochs_match(copy, monkeypatch, base, epoch, is_rebuilt):
    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 1)
    monkeypatch.setattr(head_pages, "MAX_PAGE_ENTRIES", 2)
    name = {"topic": "orders", "topic_id": copy.orders.topic_id, "partition": 0}
    update_head(
        copy.archive.store, copy.archive.keys, lambda head: replace(head, lineage=(EpochStart(epoch, 0),)), **name
    )
    copy.drop(segment(0), ".zst")
    copy.drop(segment(base), ".rsm-manifest")
    assert bool(json.loads(copy.restore("--json", "--dry-run").out)["predicted_failures"]) is not is_rebuilt
    copy.check(1, [base, base])


def test_old_hole_is_a_loss_and_names_the_complete_point(capsys, tmp_path):
    copy = Copy(capsys, tmp_path, MONTH_MS)
    copy.drop(segment(1))
    assert f"add --until {START_MS + MONTH_MS}" in copy.restore("--dry-run").out
    assert copy.check(0, [1, 1], "--dry-run", "--until", START_MS + MONTH_MS)["guaranteed"]
    assert copy.check(1, [4, 4])["fallback_from_ms"] is None


def test_old_end_that_only_a_report_shows_is_a_loss(capsys, tmp_path):
    copy = Copy(capsys, tmp_path, MONTH_MS)
    copy.drop_unlisted_end()
    assert copy.check(1, [3, 4])["with_gaps"] == ["orders-0"]


@pytest.mark.parametrize(("gaps", "code"), [((Gap(start=2, stop=3, reason="disk"),), 0), ((), 1)])
def test_gap_in_the_head_does_not_move_the_cut(copy, gaps, code):
    copy.drop(segment(2))
    copy.archive.put_head(copy.orders, gaps=gaps)
    assert not copy.check(code, [4, 4])["absent"]


def test_assumed_topic_does_not_move_the_cut(copy):
    copy.drop(segment(2))
    copy.check(1, [4, 4], "--assume-archived", "orders")


def test_requested_time_before_the_hole_is_kept(copy):
    copy.drop(segment(3))
    assert not copy.check(0, [2, 2], "--until", START_MS + 2 * MINUTE_MS)["absent"]


def test_end_from_before_a_truncation_is_ignored(copy):
    copy.archive.report(2, orders=START_MS)
    copy.report_ends(2, 9)
    assert not copy.check(0, [4, 4])["absent"]


@pytest.mark.e2e
def test_replay_falls_back_or_fails_like_a_restore(capsys, tmp_path):
    with running(tmp_path / "target", None, *transactions.SMALL) as target:
        for name, step_ms, options, code, text in (
            ("recent", MINUTE_MS, (), 1, "start over with --skip-missing"),
            ("old", MONTH_MS, (), 1, "add --until"),
            ("skipped", MINUTE_MS, ("--skip-missing",), 1, "the recovery point of orders-0"),
        ):
            (root := tmp_path / name).mkdir()
            copy = Copy(capsys, root, step_ms)
            copy.drop_unlisted_end()
            flags = "--remote", copy.archive.url, "--bootstrap", target.address, "--topic-prefix", name, *options
            result = tierd(capsys, "replay", "--all", *flags)
            assert (result.code, text in result.out) == (code, True), result

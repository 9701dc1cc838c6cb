"""`restore --consistent` keeps no effect without its cause and skips no input, whatever the clients' clocks say."""

import json
from dataclasses import replace
from random import Random

import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.remote.format.node_reports import NODE, WalCoverage

DURATION_MS = 12_000


class Shop:
    """Each order is followed by a receipt. A group reads the orders, and commits its offset after each receipt."""

    def __init__(self, root, seed=0, *, skews_ms=(0, 0), transactional=False, interval_ms=1_000, has_ends=True):
        rng, self.archive = Random(seed), WatchArchive(root / "bucket")
        orders, receipts = self.logs = [self.archive.add_topic(name) for name in ("orders", "receipts")]
        self.to, self.pairs, self.commits = root / "data", [], {}
        self.appended_ms, steps, snapshot_ms = [], [], START_MS
        for start_ms in range(START_MS + 100, START_MS + DURATION_MS, 200):
            steps.append((start_ms + rng.randrange(100), "order"))
            # The commit returns, and the receipt can be written, before the marker is.
            steps += [(steps[-1][0] + 30, "receipt"), (steps[-1][0] + rng.choice([27, 33]), "marker")]
        for time_ms, step in sorted(steps):
            while snapshot_ms <= time_ms:
                ends = {log.topic: log.end for log in self.logs} if has_ends else None
                self.commits[snapshot_ms] = self.pairs[-1][0] if self.pairs else 0
                self.archive.commit(snapshot_ms, ends=ends, orders=self.commits[snapshot_ms])
                snapshot_ms += interval_ms
            producer = (7, len(self.appended_ms)) if transactional else None
            if step == "order":
                self.appended_ms.append(time_ms)
                order = orders.data(time_ms + skews_ms[0], producer=producer and (7, producer[1] + 1))
            elif step == "receipt":
                self.pairs.append((order + 1 + transactional, receipts.data(time_ms + skews_ms[1]) + 1))
            elif transactional:
                orders.marker(time_ms, (7, producer[1] + 1))
        for log in self.logs:
            log.append_ms[log.end] = time_ms
            log.upload(self.archive.store, (0, log.end))

    def restore(self, capsys, time_ms, *, is_requested):
        point_ms = START_MS + DURATION_MS if is_requested else time_ms
        self.archive.report(1, **dict.fromkeys(self.archive.logs, point_ms))
        words = ["--remote", self.archive.url, "--to", self.to, *(["--until", str(time_ms)] if is_requested else [])]
        result = tierd(capsys, "restore", "--dry-run", "--json", *words)
        document = json.loads(result.out)
        cut = document["consistent"]
        assert result.code == (1 if cut["inexact_groups"] or not (cut["guaranteed"] or is_requested) else 0)
        return document

    def check(self, document):
        orders, receipts = (row["log_end"] for row in document["partitions"])
        committed = self.commits[document["groups"]["taken_ms"]]
        assert [pair for pair in self.pairs if pair[1] <= receipts and pair[0] > orders] == [], "without cause"
        assert [pair for pair in self.pairs if pair[0] <= committed and pair[1] > receipts] == [], "skipped"
        assert document["groups"]["reset_to_log_start"] == []


@pytest.mark.slow
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("skews_ms", [(0, 0), (0, 3_000), (0, -3_000), (3_000, 0), (-3_000, 0), (9**9, -(9**9))])
def test_clocks_of_the_clients_do_not_matter(capsys, tmp_path, skews_ms, transactional):
    shop = Shop(tmp_path, skews_ms=skews_ms, transactional=transactional)
    for time_ms, is_requested in ((START_MS + 6_170, False), (START_MS + 7_540, True), (START_MS + 8_005, True)):
        document = shop.restore(capsys, time_ms, is_requested=is_requested)
        shop.check(document)
        cut = document["consistent"]
        assert cut["guaranteed"]
        assert time_ms - cut["end_ms"] <= 2_500, "the skew allowance and two snapshots"
        assert document["partitions"][1]["log_end"] >= sum(at < cut["end_ms"] - 30 for at in shop.appended_ms)


def test_slightly_wrong_clock_does_not_matter_unless_the_time_is_requested(capsys, tmp_path):
    shop = Shop(tmp_path, skews_ms=(0, -300))
    document = shop.restore(capsys, START_MS + 6_500, is_requested=False)
    shop.check(document)
    assert (document["consistent"]["end_ms"], document["consistent"]["by_timestamps"]) == (START_MS + 6_000, [])
    cut = shop.restore(capsys, START_MS + 6_500, is_requested=True)["consistent"]
    assert (cut["end_ms"], cut["by_timestamps"]) == (START_MS + 6_500, ["orders-0", "receipts-0"])


@pytest.mark.parametrize("seed", range(3))
def test_bucket_without_end_offsets_is_cut_by_timestamps_without_a_guarantee(capsys, tmp_path, seed):
    shop = Shop(tmp_path, seed, transactional=True, has_ends=False)
    document = shop.restore(capsys, START_MS + 6_170 + 450 * seed, is_requested=False)
    shop.check(document)
    assert document["consistent"]["guaranteed"] is False
    assert "receipts-0 depends on record timestamps" in document["consistent"]["limits"][0]


def test_wrong_timestamps_without_usable_end_offsets_skip_no_input_and_void_the_guarantee(capsys, tmp_path):
    """The only end offsets before the cut lack a partition."""
    shop = Shop(tmp_path, skews_ms=(0, 3_000), interval_ms=60_000, has_ends=False)
    done = sum(time_ms < START_MS + 6_000 for time_ms in shop.appended_ms)
    shop.commits[START_MS + 6_000] = done
    shop.archive.commit(START_MS + 6_000, ends={"receipts": done}, orders=done)
    document = shop.restore(capsys, START_MS + 6_500, is_requested=False)
    assert (document["partitions"][1]["log_end"], document["groups"]["taken_ms"]) == (done, START_MS + 6_000)
    assert (document["consistent"]["guaranteed"], "receipts-0" in document["consistent"]["unreliable"]) == (False, True)


@pytest.mark.parametrize(("skew_ms", "is_guaranteed"), [(0, True), (-60_000, False)])
def test_topic_that_was_created_after_the_last_end_offsets_is_cut_like_any_other(
    capsys, tmp_path, skew_ms, is_guaranteed
):
    shop = Shop(tmp_path, skews_ms=(0, skew_ms), interval_ms=60_000, has_ends=False)
    shop.archive.commit(START_MS, ends={"orders": 0}, orders=0)
    document = shop.restore(capsys, START_MS + 6_500, is_requested=False)
    assert document["consistent"]["guaranteed"] is is_guaranteed
    if is_guaranteed:
        shop.check(document)


@pytest.mark.parametrize(("point_ms", "end_ms"), [(3_200, 0), (6_000, 6_000)])
def test_cut_of_a_write_ahead_log_gives_up_only_seconds_for_end_offsets(capsys, tmp_path, point_ms, end_ms):
    shop = Shop(tmp_path, interval_ms=10_000)
    assert shop.restore(capsys, START_MS + point_ms, is_requested=False)["consistent"]["end_ms"] == START_MS
    store = shop.archive.store
    (key,) = (info.key for info in store.list("") if "tierd/nodes/" in info.key)
    NODE.put(store, key, replace(NODE.get(store, key)[0], wal=WalCoverage(node=1, written_ms=0, topics=())))
    words = "--remote", shop.archive.url, "--to", shop.to
    document = json.loads(tierd(capsys, "restore", "--dry-run", "--json", *words).out)
    shop.check(document)
    assert document["consistent"]["end_ms"] == START_MS + end_ms


@pytest.mark.parametrize(("by_copy", "end_ms"), [(False, 1), (True, 6_500)])
def test_cut_gives_up_no_record_from_before_a_copy_for_end_offsets(capsys, tmp_path, by_copy, end_ms):
    """The last end offsets split a transaction."""
    shop = Shop(tmp_path, interval_ms=60_000)
    for name, marker_ms in (("debits", START_MS + 2_990), ("credits", START_MS + 3_010)):
        log = shop.archive.add_topic(name)
        log.data(START_MS + 2_900, producer=(8, 1))
        log.marker(marker_ms, (8, 1))
        log.append_ms[log.end] = marker_ms
        log.upload(shop.archive.store, (0, log.end))
    shop.archive.commit(START_MS + 1, ends=dict.fromkeys(shop.archive.logs, 0), orders=0)
    done = sum(time_ms < START_MS + 3_000 for time_ms in shop.appended_ms)
    ends = {"orders": done, "receipts": done, "debits": 2, "credits": 1}
    shop.archive.commit(START_MS + 3_000, ends=ends, by_copy=by_copy, orders=done)
    cut = shop.restore(capsys, START_MS + 6_500, is_requested=False)["consistent"]
    assert (cut["end_ms"], cut["guaranteed"]) == (START_MS + end_ms, True)


def test_records_from_during_a_slow_query_of_end_offsets_are_not_misdated(capsys, tmp_path):
    shop = Shop(tmp_path, interval_ms=60_000)
    shop.archive.commit(START_MS + 1_000, ends={"orders": 0, "receipts": 0}, ends_requested_ms=START_MS, orders=0)
    cut = shop.restore(capsys, START_MS + 11_500, is_requested=False)["consistent"]
    assert (cut["end_ms"], cut["guaranteed"]) == (START_MS + 11_500, True)

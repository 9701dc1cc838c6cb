"""The recovery point of `tierd status --remote` agrees with `restore --consistent`, and names its cause."""

import json
import os
from contextlib import closing
from dataclasses import replace

import pytest

from kit.builders.watch_archive import MINUTE_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.base.clock import SystemClock, format_utc
from tierd.base.ids import PartitionId
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.remote.crc import crc32c
from tierd.remote.format.commit_history import LOG_START, CommitCoverage, CommitPoint
from tierd.remote.format.node_reports import (
    ArchivedEnds,
    ArchiveIntervals,
    ReportedWait,
    StoppedTopic,
    put_node,
    read_node,
)
from tierd.remote.stores.factory import Bucket

POINT_MS = SystemClock().now_ms() - 10 * MINUTE_MS


@pytest.fixture
def archive(tmp_path):
    archive = WatchArchive(tmp_path / "bucket")
    archive.add_topic("orders")
    archive.add_topic("sums")
    report(archive, 1, {"orders": POINT_MS + MINUTE_MS})
    report(archive, 2, {"sums": POINT_MS})
    return archive


def report(archive, node, times_ms, **changes):
    archive.report(node, **times_ms)
    fields = {"written_ms": SystemClock().now_ms(), "waits": (), "archived_ends": (), **changes}
    put_node(archive.store, archive.keys, replace(read_node(archive.store, archive.keys, node), **fields))


@pytest.fixture
def compare(archive, capsys, tmp_path):
    def compare():
        """Return `recovery_point` after checking it against a dry run."""
        row = json.loads(tierd(capsys, "status", "--remote", archive.url, "--json").out)["recovery_point"]
        restore = tierd(capsys, "restore", "--remote", archive.url, "--to", tmp_path / "d", "--consistent", "--dry-run")
        if row["state"] == "available":
            assert restore.code == (1 if row["unarchived_topics"] else 0), restore.err
            assert format_utc(row["time_ms"]) in restore.out + restore.err
        else:
            assert (restore.code, f"{row['topic']}-{row['partition']}" in restore.err) == (4, True)
        return row

    return compare


def test_oldest_partition_of_any_node_decides_and_its_node_gives_the_cause(archive, compare, capsys):
    wait = ReportedWait(topic_id=archive.logs["sums"].topic_id, partition=0, reason="pinned", detail="open\x1b[2J")
    report(archive, 2, {"sums": POINT_MS}, waits=(wait,))
    archive.commit(POINT_MS)
    row = compare()
    assert (row["time_ms"], row["topic"], row["cause"]) == (POINT_MS, "sums", "pinned")
    lines = tierd(capsys, "status", "--remote", archive.url).out.splitlines()
    assert lines[1].endswith(f" ago ({format_utc(POINT_MS)})")
    assert lines[2] == "  held back by sums-0: open\\x1b[2J"
    assert "last snapshot" in lines[3]


def test_node_that_is_down_holds_it_back_until_another_takes_over(archive, compare):
    report(archive, 2, {"sums": POINT_MS}, written_ms=POINT_MS)
    assert compare()["cause"] == "node down"
    report(archive, 3, {"sums": POINT_MS + 2 * MINUTE_MS})
    assert compare()["topic"] == "orders"


@pytest.mark.parametrize(("created_ms", "state"), [(1, "refused"), (POINT_MS + 1, "available")], ids=["old", "new"])
def test_partition_without_a_point_counts_if_it_existed(archive, compare, created_ms, state):
    archive.add_topic("other", created_ms=created_ms)
    assert compare()["state"] == state


def test_partition_that_only_the_settings_show_counts(archive, compare):
    archive.put_settings(replace(archive.settings_of("sums", {}), partitions=2))
    row = compare()
    assert (row["state"], row["time_ms"], row["partition"]) == ("refused", None, 1)


def test_topic_that_is_days_behind_refuses_the_recovery_unless_kafka_has_deleted_it(archive, compare):
    now_ms = SystemClock().now_ms()
    stopped = StoppedTopic(topic="sums", topic_id=archive.logs["sums"].topic_id, reason="excluded", seen_ms=now_ms)
    report(archive, 2, {"sums": POINT_MS - 3_000 * MINUTE_MS}, stopped_topics=(stopped,), written_ms=now_ms)
    row = compare()
    assert (row["state"], row["cause"], row["detail"]) == ("refused", "not archived", "excluded")
    archive.put_settings(replace(archive.settings_of("sums", {}), deleted_ms=1))
    assert compare()["time_ms"] == POINT_MS + MINUTE_MS


def test_topic_of_which_nothing_is_archived_is_named(archive, compare):
    report(archive, 2, {"sums": POINT_MS}, new_topics=("fresh",))
    assert compare()["unarchived_topics"] == ["fresh"]


@pytest.mark.parametrize(
    ("behind_minutes", "changes", "text"),
    [
        (-1, {}, "exact; no snapshot"),
        (2, {}, "exact at a cut 2m earlier; no snapshot"),
        (6, {}, "not exact; no snapshot; the commit history ends 6m earlier"),
        (0, {"partition_count": 2}, "not exact; no snapshot; the commit history is missing or incomplete"),
        (-2, {"since_ms": POINT_MS + MINUTE_MS}, "not exact; no snapshot; the commit history begins 1m later"),
        (0, {"problem": "denied"}, "not exact; no snapshot; denied"),
    ],
)
def test_group_offsets_are_exact_if_the_commit_history_reaches_the_point(
    archive, capsys, behind_minutes, changes, text
):
    point = CommitPoint(partition=0, position=LOG_START, time_ms=POINT_MS - behind_minutes * MINUTE_MS)
    coverage = replace(CommitCoverage(partition_count=1, points=(point,)), **changes)
    report(archive, 2, {"sums": POINT_MS}, commit_history=coverage)
    assert f"\n  group offsets: {text}\n" in tierd(capsys, "status", "--remote", archive.url).out


@pytest.mark.parametrize("evidence", ["topic files", "reports", "corrupt reports", "catalog", None])
def test_damaged_archive_is_not_empty(archive, tmp_path, evidence):
    ends = ArchivedEnds(topic="sums", topic_id=archive.logs["sums"].topic_id, ends={0: 1})
    report(archive, 2, {"sums": POINT_MS}, archived_ends=(ends,))
    kept = {"topic files": archive.keys.topics_folder, "reports": archive.keys.nodes_folder}
    kept["corrupt reports"] = kept["reports"]
    for info in list(archive.store.list("")):
        if evidence not in kept or not info.key.startswith(kept[evidence]):
            archive.store.delete([info.key])
        elif evidence != "reports":
            archive.store.put(info.key, b"garbage", crc32c=crc32c(b"garbage"))
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        catalog.ensure_partition(part := PartitionId(ends.topic_id, 0), "sums")
        if evidence == "catalog":
            catalog.set_copied_to(part, 1)
        status = RecoveryReader(Bucket(archive.store, archive.keys, archive.url), catalog, SystemClock()).read(())
    assert status.state == ("empty" if evidence is None else "unknown")


def report_intervals(archive, records_ms, **changes):
    intervals = ArchiveIntervals(records_ms=records_ms, groups_ms=MINUTE_MS)
    report(archive, 1, {"orders": POINT_MS + MINUTE_MS}, intervals=intervals)
    report(archive, 2, {"sums": POINT_MS}, intervals=intervals, **changes)


@pytest.fixture
def check(archive, capsys):
    def check():
        """Return the exit code of --check, and the problems."""
        assert tierd(capsys, "status", "--remote", archive.url).code == 0
        done = tierd(capsys, "status", "--remote", archive.url, "--check", "--json")
        return done.code, [(row["kind"], row["topic"]) for row in json.loads(done.out)["problems"]]

    return check


@pytest.mark.parametrize(("records_ms", "is_problem"), [(MINUTE_MS, True), (600 * MINUTE_MS, False), (None, False)])
def test_point_that_is_older_than_the_settings_explain_is_a_problem(archive, check, records_ms, is_problem):
    report_intervals(archive, records_ms)
    assert check() == ((1, [("recovery point", "sums")]) if is_problem else (0, []))


def test_absent_point_is_a_problem_only_after_the_first_interval(archive, check, compare, tmp_path):
    report_intervals(archive, 600 * MINUTE_MS)
    archive.add_topic("other", created_ms=1)
    assert (compare()["state"], check()) == ("refused", (0, []))
    file = tmp_path / "bucket" / archive.keys.topic_file("other", archive.logs["other"].topic_id)
    os.utime(file, (POINT_MS / 1000 - 86_400,) * 2)
    assert check() == (1, [("recovery point", "other")])


@pytest.mark.parametrize(
    ("changes", "code"), [({"trouble": "a note"}, 0), ({"has_problem": True}, 1), ({"written_ms": POINT_MS}, 1)]
)
def test_check_fails_for_a_node_that_has_a_problem_or_is_stale(archive, check, changes, code):
    report_intervals(archive, 600 * MINUTE_MS, **changes)
    assert check() == (code, [])


def test_later_report_advances_the_last_read(archive, tmp_path):
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        reader = RecoveryReader(Bucket(archive.store, archive.keys, archive.url), catalog, SystemClock())
        status = reader.read(())
        report(archive, 1, {"orders": POINT_MS + 9_000, "sums": POINT_MS + 5_000})
        assert reader.advance(status, read_node(archive.store, archive.keys, 1)).time_ms == POINT_MS + 5_000

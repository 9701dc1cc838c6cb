"""Resumed commands keep a release's --live-only selection, its warnings of moved keys, and its uncounted records."""

import json

import pytest

from compat.installation import EXPORT_MOVED, REPLAY_HISTORY, REPLAY_LIVE, REPLAY_MOVED, RESTORE_LIVE, read_records
from kit.clients import transactions
from kit.harnesses.bucket import in_folder
from kit.servers.daemon import running
from tierd.remote.format.node_reports import read_node

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases]


def list_omitted(report):
    return [row["topic"] for row in report["consistent"]["omitted_topics"]]


@pytest.mark.parametrize("mode", ["live-only"])
def test_replay_keeps_a_selected_topic_that_was_deleted_since(installation):
    new_selection = installation.run_checked("restore --consistent --live-only --dry-run --to ROOT/new REMOTE")
    assert list_omitted(new_selection) == ["early", "late"]
    with installation.broker("target") as target:
        report = installation.run_checked(REPLAY_LIVE, target.address)
        assert ([row["topic"] for row in report["topics"]], list_omitted(report)) == (["kept", "late"], ["early"])
        for topic in ("kept", "late"):
            replayed = [value.decode() for value in transactions.values(target.address, topic)]
            assert replayed == [value for _, value in installation.ledger["written"][topic]]


@pytest.mark.parametrize("mode", ["live-only"])
def test_restore_keeps_the_topics_of_its_cut(installation):
    restored = installation.ledger["restored"]
    assert (
        "--live-only"
        in installation.run_checked(RESTORE_LIVE.replace("--live-only", "--no-live-only"), code=4)["error"]
    )
    assert list_omitted(installation.run_checked(RESTORE_LIVE.replace("--consistent --live-only ", ""))) == ["early"]
    with running(installation.root / "progress" / "restored") as daemon:
        assert read_records(daemon.address, restored) == restored


@pytest.mark.parametrize("mode", ["live-only"])
def test_node_report_keeps_its_intervals_and_partition_counts(installation):
    (path,) = installation.root.glob("bucket/tierd/nodes/*.json")
    stored, bucket = json.loads(path.read_text()), in_folder(installation.root / "bucket").bucket
    report = read_node(bucket.store, bucket.keys, stored["node"])
    assert (report.intervals.records_ms, report.intervals.groups_ms) == (stored["intervals"]["records_ms"], 100)
    counts = [(count["topic_id"], count["partitions"], count["time_ms"]) for count in stored["partition_counts"]]
    assert [(str(count.topic_id), count.partitions, count.time_ms) for count in report.partition_counts] == counts != []


@pytest.mark.parametrize("mode", ["keys-and-history"])
def test_moved_keys_are_still_reported_and_no_schema_change_is_repeated(installation):
    ledger = installation.ledger
    with installation.serve() as daemon:
        for command in (EXPORT_MOVED, REPLAY_MOVED):
            notes = installation.run_checked(command, daemon.address, code=1)["not_covered"]
            assert [note["partitions"] for note in notes if note["kind"] == "moved_keys"] == [ledger["sharing_keys"]]
        installation.run_checked(REPLAY_HISTORY, daemon.address)
        assert [value.decode() for value in transactions.values(daemon.address, "history-copy")] == ledger["changes"]

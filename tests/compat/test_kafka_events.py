"""What a release has recorded of a truncation, a purge, a share group and Kafka's offset commits keeps its meaning."""

import json

import pytest

from compat.installation import GROUP, RESTORE_ALL, RESTORE_CONSISTENT, read_archive, read_records
from kit.clients import transactions
from kit.harnesses.daemon_ops import head
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["kafka-events"])]


def test_displaced_records_are_kept_and_reported(installation):
    (file,) = installation.root.glob("bucket/tierd/notices/truncated-*/*.json")
    kept_as = json.loads(file.read_text())["displaced"]["topic"]
    records = {"truncated": installation.ledger["written"]["truncated"], kept_as: installation.ledger["displaced"]}
    assert read_archive(installation, records) == records
    problems = json.loads(installation.run_line("status REMOTE").out)["problems"]
    assert [(row["topic"], row["offsets"]) for row in problems if row["kind"] == "displaced"] == [
        ("truncated", [0, 10])
    ]


def test_restore_leaves_out_purged_records_and_reports_no_loss(installation):
    topic = "app-words-repartition"
    stored = head(installation.root / "bucket", topic)
    assert (stored["purged_to"], [gap["purged_by"] for gap in stored["gaps"]]) == (20, ["app"])
    installation.run_checked(RESTORE_ALL)
    written = installation.ledger["written"]
    with running(installation.root / "progress" / "restored") as daemon:
        assert read_records(daemon.address, written) == written


def test_commit_history_gives_the_offset_between_two_snapshots(installation):
    ledger = installation.ledger
    assert any(installation.root.glob("bucket/tierd/kafka/commits/*/*-checkpoint.zst"))
    report = installation.run_checked(f"{RESTORE_CONSISTENT} --topic jobs --until {ledger['until_ms']}")
    assert report["consistent"]["inexact_groups"] == []
    with running(installation.root / "progress" / "restored") as daemon:
        assert transactions.committed_offset(daemon.address, "jobs", GROUP) == ledger["exact_offset"]


def test_share_group_offsets_are_read(installation):
    (group,) = installation.run_checked("groups REMOTE")["share_groups"]
    offsets = [(row["topic"], row["offset"]) for row in group["offsets"]]
    assert (group["group"], offsets) == ("workers", [("jobs", installation.ledger["share_offset"])])

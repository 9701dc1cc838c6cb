"""A release's pending deletes are completed or cancelled, and its evidence of lost and outdated files is used."""

import json
import shutil

import pytest
from confluent_kafka import admin

from compat.installation import read_archive, read_records
from kit.clients import transactions
from kit.harnesses.daemon_ops import alter, bases, head, until

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases]


@pytest.mark.parametrize("mode", ["retention"])
@pytest.mark.parametrize("start", ["serve", pytest.param("recover", marks=pytest.mark.full)])
def test_only_final_deletions_are_carried_out_once_the_limit_is_removed(installation, start):
    bucket, ledger = installation.root / "bucket", installation.ledger
    written = ledger["written"]
    assert (head(bucket, "expired")["expiry"]["stop"], head(bucket, "kept")["kept_from"]) == (ledger["log_start"], 0)
    assert [bases(bucket, topic) for topic in written] == [[0, 10, 20]] * 3
    with getattr(installation, start)() as daemon:
        alter(daemon, "expired", retention_bytes="-1")
        until("the deletes are cancelled", lambda: head(bucket, "expired")["kept_from"] == 0)
        for topic in ("expired", "kept", "trimmed"):
            alter(daemon, topic, tierd_delete_delay_ms="0")
        until("the trimmed segments are deleted", lambda: bases(bucket, "trimmed", kind=".log") == [20])
        installation.json("sweep")
    stored = written | {"trimmed": written["trimmed"][ledger["log_start"] :]}
    assert read_archive(installation, stored, include_deleted=True) == stored


def list_gaps(installation):
    return sorted(
        (gap["topic"], gap["start"], gap["stop"], gap["accepted"]) for gap in installation.json("gaps", "list")
    )


@pytest.mark.parametrize("mode", ["local-files"])
def test_inventory_reveals_a_lost_segment_and_an_accepted_loss_stays_accepted(installation):
    partition = installation.root / "data" / "local-0"
    (gap_file,) = installation.root.glob("state/set-aside/gap-0/gaps-*.json")
    assert json.loads(gap_file.read_text())["accepted"]
    assert (partition / "tierd-segments").exists()
    for path in partition.glob(f"{10:020}.*"):
        path.unlink()
    with installation.serve() as daemon:
        assert list_gaps(installation) == [("gap", 10, 20, True), ("local", 10, 20, False)]
        assert read_records(daemon.address, ["gap"])["gap"] == installation.ledger["written"]["gap"]


@pytest.mark.parametrize("mode", ["local-files"])
def test_rolled_back_host_takes_the_later_setting_and_reuses_no_offset(installation):
    root, ledger = installation.root, installation.ledger
    (topic_file,) = root.glob("bucket/tierd/topics/plain-*.json")
    assert "retention.bytes" in json.loads(topic_file.read_text())["revisions"]
    assert bases(root / "bucket", "plain") == [0]
    for path in (*(root / "data").iterdir(), root / "state"):  # the data directory keeps its inode
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(root / "earlier", root, dirs_exist_ok=True)
    with installation.serve() as daemon:
        topic = admin.ConfigResource("topic", "plain")
        client = admin.AdminClient({"bootstrap.servers": daemon.address})
        assert client.describe_configs([topic])[topic].result(30)["retention.bytes"].value == ledger["retention_bytes"]
        assert ("plain", 10, 20, False) in list_gaps(installation)
        installation.json("gaps", "accept", "plain-0", "--why", "rolled back")
        transactions.write(transactions.producer(daemon.address, "writer"), "plain", [b"new"], commit=True)
        assert read_records(daemon.address, ["plain"])["plain"] == [*ledger["written"]["plain"][:10], [20, "new"]]

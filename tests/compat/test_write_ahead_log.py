"""Records and group offsets that only a release's write-ahead log has are recovered, and deleted ones are not."""

import json
import shutil

import confluent_kafka
import pytest

from compat.installation import (
    GROUP,
    RESTORE_ALL,
    RESTORE_CONSISTENT,
    VERIFY,
    read_archive,
    read_records,
    read_wal,
)
from kit.clients import transactions
from kit.harnesses.daemon_ops import bases, topics
from kit.servers.daemon import ANONYMOUS, running

pytestmark = pytest.mark.e2e

own = pytest.mark.parametrize("mode", ["own-wal"])
mirror = pytest.mark.parametrize("mode", ["mirror-wal"])


@pytest.fixture(autouse=True)
def only_ten_records_are_in_segments(installation):
    bucket = installation.root / "bucket"
    assert (bases(bucket, "plain"), bases(bucket, "transactions")) == ([0], [])
    logged = {row.topic: row.logged_end for row in read_wal(installation).state.values()}
    assert logged["plain"] == len(installation.ledger["written"]["plain"]) > 10


def assert_own_ledger(installation, daemon):
    written, offsets = installation.ledger["written"], installation.ledger["offsets"]
    assert read_records(daemon.address, written) == written
    assert {topic for topic in topics(daemon) if not topic.startswith("__")} == set(written)
    found = {group: transactions.committed_offset(daemon.address, "plain", group) for group in offsets}
    assert found == {group: offset or confluent_kafka.OFFSET_INVALID for group, offset in offsets.items()}


def read_newest_claim(installation):
    return json.loads(max(installation.root.glob("bucket/tierd/owner/*.json")).read_text())


@own
def test_killed_daemon_is_upgraded_in_place(installation):
    with installation.serve() as daemon:
        transactions.producer(daemon.address, "open")  # aborts the open transaction
        assert_own_ledger(installation, daemon)
        assert daemon.status()["problems"] == []


@own
def test_new_host_recovers_the_wal_and_ignores_void_objects(installation):
    last = read_newest_claim(installation)["wal_last"]
    assert any(p.epoch == last["epoch"] and p.sequence > last["sequence"] for p in read_wal(installation).objects)
    with installation.recover() as daemon:
        assert_own_ledger(installation, daemon)
        assert (daemon.status()["problems"], daemon.status()["unverified"]) == ([], [])


@own
@pytest.mark.outer_releases
def test_resumed_restore_adds_the_transaction_that_was_committed_since(installation):
    journal = json.loads((installation.root / "progress" / "restored.tierd" / "restore.json").read_text())
    assert (journal["wal"] is not None, len(journal["tails"])) == (True, 3)
    installation.run_checked(RESTORE_ALL)
    with running(installation.root / "progress" / "restored", None, ANONYMOUS) as daemon:
        assert_own_ledger(installation, daemon)


@own
@pytest.mark.outer_releases
def test_verification_resumes_within_the_wal(installation):
    cursor = json.loads((installation.root / "progress" / "verify.json").read_text())["wal"]
    after = cursor["after"]["epoch"], cursor["after"]["sequence"]
    for position, info in read_wal(installation).objects.items():
        if (position.epoch, position.sequence) <= after:
            path = installation.root / "bucket" / info.key
            path.write_bytes(path.read_bytes()[:-1] + bytes([path.read_bytes()[-1] ^ 1]))
    report = installation.run_checked(VERIFY)
    assert (report["verdict"], report["complete"]) == ("OK", True)
    installation.run_checked(f"{VERIFY} --anew", code=1)


@own
@pytest.mark.outer_releases
def test_wal_record_reveals_the_loss_of_the_last_object(installation):
    wal = read_wal(installation)
    assert wal.record.last == wal.last
    (installation.root / "bucket" / wal.objects[wal.last].key).unlink()
    report = installation.run_checked("restore --to ROOT/restored REMOTE", code=1)
    lost = [(row["topic"], *span) for row in report["partitions"] for span in row["missing"]]
    assert lost == [("plain", 30, 40)]


@own
@pytest.mark.full
def test_claim_reveals_the_loss_of_the_whole_wal(installation):
    assert read_newest_claim(installation)["writes_wal"]
    shutil.rmtree(installation.root / "bucket" / "tierd" / "wal")
    (installation.root / "bucket" / "tierd" / "wal.json").unlink()
    with installation.recover() as daemon:
        assert ("plain", "wal end") in {(row["topic"], row["reason"]) for row in daemon.status()["unverified"]}


def assert_mirror_ledger(installation, daemon):
    written = installation.ledger["written"]
    assert read_records(daemon.address, written) == written
    assert transactions.committed_offset(daemon.address, "plain", GROUP) == installation.ledger["group_offset"]


@mirror
def test_consistent_restore_of_a_mirror_reaches_the_end_of_its_wal(installation):
    cut = installation.run_checked(RESTORE_CONSISTENT)["consistent"]
    assert (cut["guaranteed"], cut["inexact_groups"]) == (True, [])
    with running(installation.root / "progress" / "restored", None, ANONYMOUS) as daemon:
        assert_mirror_ledger(installation, daemon)


@mirror
@pytest.mark.outer_releases
def test_mirror_is_promoted_from_its_wal(installation):
    installation.lose_host()
    with installation.mirror("127.0.0.1:1", "--promote", "--recover", "--take-over") as daemon:
        assert_mirror_ledger(installation, daemon)


@mirror
@pytest.mark.full
def test_killed_mirror_is_upgraded_in_place(installation):
    written = installation.ledger["written"]
    with installation.source() as source, installation.mirror(source.address):
        transactions.write(transactions.producer(source.address, "writer"), "plain", [b"new"], commit=True)
        installation.json("copy", "--wait", "--roll")
    written["plain"].append([len(written["plain"]), "new"])
    assert read_archive(installation, written) == written

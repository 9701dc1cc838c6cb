"""What a release's recovery has reported or fenced stays so, and an unfinished recovery is completed."""

import json
import shutil
import time

import pytest

from broker.client import batch
from compat.installation import (
    APPLICATION,
    SECOND_DISK,
    read_records,
    read_registry,
    unreachable_bucket,
    write_registry,
)
from e2e.disks import connect
from kit.clients import transactions
from kit.harnesses.daemon_ops import until
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch_header import parse_header

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases]

AFFECTED = ["g"], [APPLICATION]


def list_unverified(daemon):
    fields = "reason", "topic", "start", "stop", "groups", "transactions"
    return sorted(tuple(row[name] for name in fields) for row in daemon.status()["unverified"])


def repeat_commit(installation, daemon):
    """Return the error code that the application's producer gets."""
    with connect(daemon) as client:

        def commit():
            code = client.call(ApiKey.END_TXN, 3, committed=True, **installation.ledger["producer"]).error_code
            return None if code in transactions.RETRIABLE_ERRORS else code

        return until("the coordinator is loaded", commit)


def assert_fenced(installation, daemon):
    """A producer that has only expired would get INVALID_PRODUCER_ID_MAPPING, after which it may resume."""
    assert repeat_commit(installation, daemon) == ErrorCode.PRODUCER_FENCED


@pytest.mark.parametrize("mode", ["finished-recovery"])
@pytest.mark.parametrize("start", ["serve", pytest.param("recover", marks=pytest.mark.full)])
def test_ranges_keep_their_groups_and_the_producer_stays_fenced(installation, start):
    with getattr(installation, start)() as daemon:
        assert list_unverified(daemon) == [
            ("group ahead", "in", 10, 20, *AFFECTED),
            ("kept tail", "a", 2, 4, *AFFECTED),
            ("transaction outcome", "b", 2, 4, [], []),
        ]
        assert_fenced(installation, daemon)


@pytest.mark.parametrize("mode", ["interrupted-recovery"])
def test_interrupted_recovery_reports_the_group_that_it_had_restored(installation):
    with installation.serve() as daemon:
        assert transactions.committed_offset(daemon.address, "in", "g") == 10
        found = [row[:5] for row in list_unverified(daemon)]
        assert found == [("kept tail", topic, 2, 4, ["g"]) for topic in ("a", "b")]
        assert_fenced(installation, daemon)


@pytest.mark.parametrize("mode", ["recovery-without-bucket"])
def test_groups_wait_for_the_bucket_and_are_restored_from_it(installation):
    assert json.loads(read_registry(installation.root / "state")["groups.baseline"])["runs"]
    with unreachable_bucket(installation), installation.serve() as daemon, connect(daemon) as client:
        response = client.call(ApiKey.OFFSET_FETCH, 5, group_id="g", topics=None)
        assert response.error_code in transactions.RETRIABLE_ERRORS
    with installation.serve() as daemon:
        assert transactions.committed_offset(daemon.address, "in", "g") == 10
        assert ("lost directory", "new", 0, 1, [], []) in list_unverified(daemon)


@pytest.mark.parametrize("mode", ["recovery-without-bucket"])
def test_lost_directory_is_reported_without_the_state_directory(installation):
    assert (installation.root / "data" / "tierd-lost-directories.json").exists()
    shutil.rmtree(installation.root / "state")
    with installation.serve() as daemon:
        assert ("lost directory", "new", 0, 1, [], []) in list_unverified(daemon)


@pytest.mark.parametrize("mode", ["offline-coordinator"])
def test_producer_is_fenced_when_its_coordinator_returns(installation):
    daemon = installation.own_daemon("--data", str(installation.root / SECOND_DISK))
    try:
        assert_fenced(installation, daemon.start())
    finally:
        daemon.kill()


@pytest.mark.parametrize("mode", ["power-failure"])
def test_power_failure_is_reported_although_the_logs_were_closed(installation):
    assert (installation.root / "data" / ".kafka_cleanshutdown").exists()
    with installation.serve() as daemon:
        assert "power failure" in str(daemon.status()["warnings"])
        assert_fenced(installation, daemon)


@pytest.mark.parametrize("mode", ["unconfirmed-claim"])
def test_claim_of_a_killed_run_is_not_taken_for_a_rollback(installation):
    with installation.serve() as daemon:
        assert "rolled back" not in str(daemon.status()["warnings"])
        assert repeat_commit(installation, daemon) != ErrorCode.PRODUCER_FENCED


@pytest.mark.parametrize("mode", ["reused-offsets"])
def test_reused_offsets_and_the_note_of_a_recovery_are_reported(installation):
    state = installation.root / "state"
    repairs = json.loads(read_registry(state)["repair_log"])
    for note in repairs["notes"]:  # a note is shown for a week
        note["time_ms"] = int(time.time() * 1000)
    write_registry(state, "repair_log", json.dumps(repairs))
    with installation.serve() as daemon:
        assert list_unverified(daemon) == [("reused", "plain", 10, 15, [], [])]
        assert "recovered from the bucket" in str(daemon.status()["warnings"])
        assert read_records(daemon.address, ["plain"]) == installation.ledger["written"]


@pytest.mark.parametrize("mode", ["reused-offsets"])
def test_idempotent_producer_may_still_skip_the_batches_that_a_recovery_has_lost(installation):
    header = parse_header(max(installation.root.glob("bucket/plain-*/0/*.log")).read_bytes())
    records = batch(1, producer_id=header.producer_id, producer_epoch=header.producer_epoch, base_sequence=100)
    with installation.serve() as daemon, connect(daemon) as client:
        assert client.produce("plain", records).error_code == ErrorCode.NONE


@pytest.mark.parametrize("mode", ["no-bucket"])
@pytest.mark.parametrize(
    "outdated",
    ["state/set-aside/gap-0/gaps-*.json", pytest.param("data/gap-0/tierd-gaps-*.json", marks=pytest.mark.full)],
)
def test_gap_file_with_the_higher_revision_is_valid(installation, outdated):
    (path,) = installation.root.glob(f"host/{outdated}")
    shutil.copy(installation.root / "earlier-gaps.json", path)
    with installation.broker("host") as daemon:
        (gap,) = json.loads(daemon.run_command("gaps", "list", "--json").stdout)
    assert ([gap["start"], gap["stop"]], gap["accepted"]) == (installation.ledger["accepted"], True)


@pytest.mark.parametrize("mode", ["no-bucket"])
def test_leader_epoch_increases_although_all_logs_are_lost(installation):
    host = installation.root / "host"
    last_epoch = int(read_registry(host / "state")["local.epoch"])
    for path in host.glob("data/*-0"):
        shutil.rmtree(path)
    with installation.broker("host") as daemon, connect(daemon) as client:
        (topic,) = client.call(ApiKey.METADATA, 9, topics=[{"name": "gap"}]).topics
    assert topic.partitions[0].leader_epoch > last_epoch > 0

"""A release's purge record keeps the archive before a damage readable, and its commands keep their --as-of."""

import json

import pytest

from compat.installation import read_records
from compat.versioned_bucket import EXPORT, REPLAY, RESTORE, VersionedInstallation
from kit.builders.kafka_log_dirs import records_in
from tierd.base.clock import format_iso

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.s3,
    pytest.mark.outer_releases,
    pytest.mark.parametrize("mode", ["old-versions"]),
]


@pytest.fixture
def versioned(installation, minio_server):
    versioned = VersionedInstallation(installation.root, capsys=installation.capsys)
    with versioned.connect(minio_server) as bucket:
        bucket.load()
        yield versioned


def resume(versioned, command, address=None):
    """Check that *command* is refused without the stored time, and return its report with that time."""
    as_of = f"--as-of {format_iso(versioned.ledger['as_of_ms'])}"
    assert as_of in versioned.run_checked(command, address, code=4)["error"]
    return versioned.run_checked(f"{command} {as_of}", address)


def test_next_purge_keeps_the_archive_before_the_recorded_damage(versioned):
    ledger = versioned.ledger
    with versioned.recover():  # the claim in the bucket names the inode of the original data directory
        assert versioned.json("sweep", "--purge-versions")["damage"] == ledger["damage"]
    read = versioned.run_line(f"cat plain --as-of {ledger['as_of_ms']} REMOTE")
    records = [[row["offset"], row["value"]] for row in map(json.loads, read.out.splitlines())]
    assert (read.code, records) == (0, ledger["intact"]["plain"])


def test_export_keeps_its_time(versioned):
    assert resume(versioned, EXPORT)["records"] == 0
    files = sorted(versioned.root.glob("progress/jsonl/*.jsonl"))
    rows = [json.loads(line) for path in files for line in path.read_text().splitlines()]
    assert [[row["offset"], row["value"]] for row in rows] == versioned.ledger["intact"]["plain"]


def test_replay_keeps_its_time(versioned):
    with versioned.broker("target") as target:
        assert resume(versioned, REPLAY, target.address)["records"] == 0
        replayed = read_records(target.address, ["plain"])["plain"]
    assert [value for _, value in replayed] == [value for _, value in versioned.ledger["intact"]["plain"]]


def test_restore_keeps_its_time(versioned):
    restored = versioned.root / "progress" / "restored"
    assert not (restored / ".kafka_cleanshutdown").exists()
    resume(versioned, RESTORE)
    assert (restored / ".kafka_cleanshutdown").exists()
    records = records_in(b"".join(path.read_bytes() for path in sorted(restored.glob("plain-0/*.log"))))
    assert [[offset, value.decode()] for offset, value in records] == versioned.ledger["intact"]["plain"]

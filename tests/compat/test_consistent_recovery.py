"""Consistent replays and restores keep the cut of the release that began them, although the archive has grown."""

import json

import pytest

from compat.installation import (
    GROUP,
    REPLAY_CONSISTENT,
    RESTORE_CONSISTENT,
    read_archive,
    read_checkpoints,
    read_records,
)
from kit.clients import transactions
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def without_offsets(records):
    return {topic: [value for _, value in pairs] for topic, pairs in records.items()}


@pytest.mark.parametrize("mode", ["consistent-replay"])
def test_replay_continues_only_while_the_transaction_stays_left_out(installation):
    written, (first, second) = installation.ledger["written"], installation.ledger["cuts"]
    (late_offset,) = {offset for records in written.values() for offset, value in records if value == "late"}
    assert read_archive(installation, written) == written
    with installation.broker("target") as target:

        def read_target():
            return without_offsets(read_records(target.address, written))

        left_out = [item[:2] for checkpoint in read_checkpoints(target) for item in checkpoint["left_out"]]
        assert left_out == [[0, late_offset]] * len(written)
        assert read_target() == without_offsets(first["records"])

        refused = installation.run_line(REPLAY_CONSISTENT, target.address)
        assert (refused.code, read_target()) == (4, without_offsets(first["records"]))

        installation.run_checked(f"{REPLAY_CONSISTENT} --until {second['until_ms']}", target.address)
        assert read_target() == without_offsets(second["records"])


@pytest.mark.parametrize("mode", ["consistent-restore"])
def test_resumed_restore_keeps_its_cut_and_group_offsets(installation):
    ledger, restored = installation.ledger, installation.root / "progress" / "restored"
    journal = restored.with_name("restored.tierd") / "restore.json"
    stored = json.loads(journal.read_text())
    ends = {topic: records[-1][0] + 1 for topic, records in ledger["restored"].items()}
    assert {end["topic"]: end["offset"] for end in stored["ends"]} == ends
    assert read_archive(installation, ends) == ledger["written"] != ledger["restored"]
    assert not (restored / ".kafka_cleanshutdown").exists()

    has_commit_history = (installation.root / "bucket/tierd/kafka/commits").exists()
    cut = installation.run_checked(RESTORE_CONSISTENT, code=0 if has_commit_history else 1)["consistent"]
    assert (cut["time_ms"], journal.exists()) == (stored["consistent"]["time_ms"], False)
    with running(restored) as daemon:
        assert read_records(daemon.address, ends) == ledger["restored"]
        assert transactions.committed_offset(daemon.address, "right", GROUP) == ledger["group_offset"]

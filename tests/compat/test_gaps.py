"""A lost transaction outcome and an accepted gap that a release has recorded are still reported."""

import pytest

from compat.installation import REPLAY_GAP, read_records

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["gaps"])]


def test_transaction_with_a_lost_outcome_stays_aborted_and_reported(installation):
    ledger = installation.ledger
    with installation.serve() as daemon:
        assert read_records(daemon.address, ["undecided"])["undecided"] == ledger["written"]["undecided"]
        lost = [(row["topic"], row["offsets"]) for row in daemon.status()["problems"] if row["kind"] == "lost"]
    assert sorted(lost) == [("undecided", ledger["undecided"]), ("undecided", ledger["lost"])]


def test_resumed_replay_reports_the_accepted_gap_that_it_has_passed(installation):
    ledger = installation.ledger
    with installation.serve() as daemon:
        report = installation.run_checked(REPLAY_GAP, daemon.address)
        copied = read_records(daemon.address, ["copy"])["copy"]
    assert [value for _, value in copied] == [value for _, value in ledger["written"]["gap"]]
    assert report["records"] == 10
    assert [[row["start"], row["stop"]] for row in report["missing"]] == [ledger["accepted"]]

"""The records that a release has displaced from its pins stay readable and reported, and their uploads continue."""

import json

import pytest

from compat.installation import read_archive
from kit.harnesses.daemon_ops import until
from kit.servers import kafka

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["displaced-pins"])]


def check_displaced(installation, expected):
    """Check that each topic of *expected* has one displaced topic with these records, and that `status` reports it."""
    problems = json.loads(installation.run_line("status REMOTE").out)["problems"]
    reported = sorted((row["topic"], row["offsets"]) for row in problems if row["kind"] == "displaced")
    assert reported == sorted((topic, [0, len(records)]) for topic, records in expected.items())
    for topic, records in expected.items():
        (notice,) = installation.root.glob(f"bucket/tierd/notices/{topic}-*/*.json")
        kept_as = json.loads(notice.read_text())["displaced"]["topic"]
        assert read_archive(installation, [kept_as]) == {kept_as: records}


def test_displaced_records_are_kept_and_reported(installation):
    written, discarded = installation.ledger["written"], installation.ledger["discarded"]
    check_displaced(installation, {"reused": written["reused"], "vouched": discarded["vouched"]})
    assert read_archive(installation, written) == written | {"reused": []}


@pytest.mark.full
@pytest.mark.kafka
def test_stranded_pins_are_uploaded_and_nothing_is_displaced_twice(installation):
    ledger, broker = installation.ledger, kafka.Kafka(installation.root / "kafka")
    try:
        broker.start()
        with installation.watch():
            until("the vouch", lambda: installation.run_line("gaps vouch stranded CONFIG").code == 0)
            until("all is archived", lambda: installation.run_line("copy --wait --roll CONFIG").code == 0)
    finally:
        broker.kill()
    check_displaced(installation, ledger["discarded"] | {"reused": ledger["written"]["reused"]})

"""An end of a deleted topic that a release has recorded as unproven is not taken for the final one."""

import pytest

from compat.installation import read_archive
from kit.harnesses.daemon_ops import bases, head, until
from kit.servers import kafka

pytestmark = [pytest.mark.e2e, pytest.mark.full, pytest.mark.kafka, pytest.mark.parametrize("mode", ["unproven-end"])]


def test_pins_are_uploaded_and_the_end_is_reported_as_unknown(installation):
    bucket, broker = installation.root / "bucket", kafka.Kafka(installation.root / "kafka")
    assert head(bucket, "deleted")["may_end_later"]
    try:
        broker.start()
        with installation.watch() as daemon:
            until("the pins are uploaded", lambda: bases(bucket, "deleted") == [0], timeout_s=120)
            (row,) = until("the end is reported", lambda: daemon.status()["unverified"] or None, timeout_s=120)
    finally:
        broker.kill()
    assert (row["topic"], row["reason"], row["start"], row["stop"]) == ("deleted", "unknown end", 10, None)
    assert read_archive(installation, ["deleted"]) == installation.ledger["written"]

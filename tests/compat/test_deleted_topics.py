"""Watch mode continues the delete delays that a release has begun for the segments of deleted topics."""

import time

import pytest

from compat.installation import read_archive, read_released_segments
from kit.harnesses.daemon_ops import bases, until
from kit.servers import kafka

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.parametrize("mode", ["deleted-topics"])]


def test_delete_delay_continues_from_the_stored_time(installation):
    ledger, bucket = installation.ledger, installation.root / "bucket"
    released = read_released_segments(installation)
    assert sorted(released) == [("due", 0), ("due", 10), ("waiting", 0), ("waiting", 10)]
    assert bases(bucket, "due") == bases(bucket, "waiting") == [0, 10, 20]
    elapsed_ms = int(time.time() * 1000) - max(released.values())
    for topic, delay_ms in {"due": elapsed_ms, "waiting": elapsed_ms + 3_600_000}.items():
        limit = ledger["retention_bytes"][topic]
        installation.configure_topic(topic, {"retention.bytes": f"{limit}B", "tierd.delete.delay.ms": delay_ms})

    broker = kafka.Kafka(installation.root / "kafka")
    try:
        broker.start()
        with installation.watch():
            until("the due segments are deleted", lambda: bases(bucket, "due", kind=".log") == [20])
    finally:
        broker.kill()
    assert read_released_segments(installation) == {key: ms for key, ms in released.items() if key[0] == "waiting"}
    retained = {topic: records[ledger["log_start"] :] for topic, records in ledger["written"].items()}
    assert read_archive(installation, retained) == retained
    stored = retained | {"waiting": ledger["written"]["waiting"]}
    assert read_archive(installation, stored, include_deleted=True) == stored

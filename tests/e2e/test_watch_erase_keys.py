"""`tierd erase --key` with three tierds next to a real three-broker Kafka."""

import json
import time

import confluent_kafka
import pytest

from kit.checkers.marker_search import MARKER, search_bucket, search_files
from kit.clients import traffic
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.servers import watch_fleet
from kit.servers.daemon import running
from tierd.base.ids import PartitionId

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.full]

KEY = "customer-17"
PARTITIONS = 3
SEGMENT_MS = 60_000
WAIT_S = 120


def produce_segment(fleet, number):
    """Begin a segment in each partition, by its timestamps. The second of its three records has the key."""
    producer = confluent_kafka.Producer({"bootstrap.servers": fleet.kafka.bootstrap, "enable.idempotence": True})
    timestamp_ms = int(time.time() * 1000) - (20 - 2 * number) * SEGMENT_MS
    for partition in range(PARTITIONS):
        for key, text in (("other", b"kept"), (KEY, MARKER), ("other", b"kept")):
            producer.produce("cards", text, key, partition=partition, timestamp=timestamp_ms)
    assert producer.flush(WAIT_S) == 0


@pytest.mark.timeout(900)
def test_no_upload_repair_or_import_brings_the_key_back(tmp_path, capsys, monkeypatch, minio_server):
    bucket = in_s3(minio_server, "watch-erase-keys")
    store = bucket.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    with watch_fleet.running(tmp_path, bucket, {"tierd.archive.max.age.ms": "1h"}) as fleet:
        topic_id = fleet.kafka.create("cards", PARTITIONS, **{"segment.ms": SEGMENT_MS})
        first = PartitionId(topic_id, 0)

        def wait_for_uploads(stop):
            ends = lambda: [fleet.copied_to({"cards": topic_id}, ("cards", n)) for n in range(PARTITIONS)]  # noqa: E731
            until("the uploads", lambda: ends() == [stop] * PARTITIONS, timeout_s=WAIT_S)

        def erase(node):
            location = fleet.tierds[node].location_args
            ended = tierd(capsys, "erase", "cards", "--key", KEY, "--yes", "--json", *location)
            assert (ended.code, "note: waiting for " in ended.err) == (0, True), ended
            return json.loads(ended.out)

        for number in range(2):
            produce_segment(fleet, number)
        wait_for_uploads(3)
        assert len(search_bucket(bucket)) == PARTITIONS
        kafka_logs = {path: path.read_bytes() for path in tmp_path.glob("node-*/data/cards-*/*.log")}
        report = erase(1)
        assert [row["bucket_records"] for row in report["partitions"]] == [1] * PARTITIONS
        assert {"kafka", "pin", "other_hosts"} <= {row["kind"] for row in report["remaining"]}
        assert search_bucket(bucket) == []
        assert {path: path.read_bytes() for path in kafka_logs} == kafka_logs

        leader = fleet.kafka.partitions("cards")[0].leader % 3 + 1
        fleet.kafka.move_leader("cards", 0, leader)
        produce_segment(fleet, 2)
        erase(2)  # the third segment is left to the import
        wait_for_uploads(6)
        assert search_bucket(bucket) == []

        lost = fleet.segments(first)
        fleet.tierds[leader].kill()
        store.delete([segment.log_key for segment in lost])
        fleet.tierds[leader].start()

        def is_repaired():
            ids = {entry.segment_id for entry in fleet.head("cards", topic_id).entries}
            return len(ids) == 2 and ids.isdisjoint(segment.segment_id for segment in lost)

        until("the repair", is_repaired, timeout_s=WAIT_S)
        assert search_bucket(bucket) == search_bucket(bucket, KEY.encode()) == []
        assert search_files(*tmp_path.glob("tierd-*.state")) == []
        for daemon in fleet.tierds.values():
            daemon.kill()
            assert "Traceback" not in daemon.log.read_text()
        fleet.kafka.nodes[1].stop()

    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    location = ("--remote", bucket.url, *bucket.config(tmp_path / "tierd.toml"), "--state", tmp_path / "import")
    ended = tierd(capsys, "import", "--from", fleet.kafka.nodes[1].data, "--topic", "cards", "--active", *location)
    assert (ended.code, search_bucket(bucket)) == (0, []), ended
    ended = tierd(capsys, "verify", "--deep", *location)
    assert ended.code == 0, ended
    with running(tmp_path / "recovered", bucket.url, "--recover", "--take-over", *bucket.set_args) as recovered:
        records = traffic.consume_confluent(recovered.address, "cards", 0, 9)
        assert [record.offset for record in records] == [0, 2, 3, 5, 6, 8]

"""Watch mode reports the offsets that a real Kafka has, or had, and that it cannot archive."""

import json
import shutil
import time

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, create, delete, until
from kit.servers import tiered_kafka
from kit.servers.watch_daemon import watching

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(600)]

WAIT_S = 120
SETTINGS = {"log.retention.ms": "86400000"}
SLOW_SCANS = "remote.refresh.interval.ms=1h"
"""So that `status` must learn of each event without the periodic scan of the bucket."""


class Cluster:
    def __init__(self, broker):
        self.broker = broker
        self.admin = AdminClient({"bootstrap.servers": broker.address, "log_level": 0})

    def write(self, topic, partition, count, age_ms=0):
        producer = Producer({"bootstrap.servers": self.broker.address, "log_level": 0})
        for _ in range(count):
            producer.produce(topic, b"value", partition=partition, timestamp=int(time.time() * 1000) - age_ms)
        assert producer.flush(WAIT_S) == 0

    def wait_until_start_is_deleted(self, topic, partition):
        """tierd would also archive a file that Kafka has only renamed."""
        directory = self.broker.data / f"{topic}-{partition}"
        until("Kafka deletes the segment", lambda: not any(directory.glob(f"{0:020}.log*")), timeout_s=WAIT_S)

    def lose_start(self, *partitions):
        """Write 20 records to each partition, let them expire, and write 10."""
        for topic, number in partitions:
            alter(self.broker, topic, file_delete_delay_ms="0")
            self.write(topic, number, 20, age_ms=30 * 86_400_000)
        for topic, number in partitions:
            self.wait_until_start_is_deleted(topic, number)
            self.write(topic, number, 10)


def test_lost_starts_unknown_ends_and_tiered_offsets_are_reported(tmp_path, capsys):
    with tiered_kafka.running(tmp_path / "kafka", SETTINGS) as kafka:
        broker, cluster = kafka.broker, Cluster(kafka.broker)
        cluster.admin.create_topics([NewTopic("seen", 2, 1)])["seen"].result(WAIT_S)
        for topic in ("older", "excluded", "unseen-end", "seen-end"):
            create(broker, topic)
        create(broker, "tiered", remote_storage_enable="true", local_retention_ms="3600000", file_delete_delay_ms="0")
        cluster.write("tiered", 0, 40, age_ms=7_200_000)
        cluster.lose_start(("older", 0))
        cluster.wait_until_start_is_deleted("tiered", 0)
        cluster.write("tiered", 0, 10)
        for topic in ("unseen-end", "seen-end"):
            cluster.write(topic, 0, 5)

        with watching(broker, tmp_path, SLOW_SCANS, "watch.topics.exclude=excluded") as node:
            remote = "--remote", node.remote

            def read_status(*where):
                status = json.loads(tierd(capsys, "status", *(where or node.location_args), "--json").out)
                problems = [(row["kind"], row["topic"], row["partition"], row["offsets"]) for row in status["problems"]]
                unverified = [(row["topic"], row["start"], row["stop"], row["reason"]) for row in status["unverified"]]
                return sorted(problems, key=str), unverified

            def expect(problems, unverified=()):
                wanted = sorted(problems, key=str), list(unverified)
                try:
                    until("status reports it", lambda: read_status() == wanted, timeout_s=WAIT_S)
                finally:
                    assert read_status() == wanted

            def copy():
                return node.run_command("copy", "--wait", "--roll", expect=None).returncode

            expect([("lost in bucket", "tiered", 0, [0, 40]), ("unarchived", "tiered", 0, [0, 40])])
            details = tierd(capsys, "status", "--partitions", *node.location_args).out
            assert "only in Kafka's own tiered storage" in " ".join(details.split())
            assert (copy(), tierd(capsys, "verify", *remote).code) == (3, 1)
            assert tierd(capsys, "gaps", "accept", "tiered-0", "--why", "mirrored", *node.location_args).code == 0
            until("the upload", lambda: copy() == 0, timeout_s=WAIT_S)
            expect([])

            delete(broker, "seen-end")
            (head,) = (tmp_path / "bucket/tierd/partitions").glob("seen-end-*/0.json")
            until("the end is recorded", lambda: json.loads(head.read_text())["ended_at"] == 5, timeout_s=WAIT_S)
            node.stop()
            cluster.write("unseen-end", 0, 5)
            delete(broker, "unseen-end")
            create(broker, "created")
            cluster.admin.create_partitions([NewPartitions("older", 2)])["older"].result(WAIT_S)
            lost = [("seen", 1), ("created", 0), ("older", 1)]
            cluster.lose_start(*lost, ("excluded", 0))
            renamed = until("Kafka renames it", lambda: next(broker.data.glob("unseen-end-*-delete"), None))
            shutil.rmtree(renamed)  # as Kafka does a minute later
            node.extra = [word for word in node.extra if "exclude" not in word]
            node.start()
            reported = (
                [("lost in bucket", topic, number, [0, 20]) for topic, number in lost],
                [("unseen-end", 5, None, "unknown end")],
            )
            expect(*reported)
            assert copy() == 3
            assert read_status(*remote) == (sorted(reported[0], key=str), reported[1])
            assert len(tierd(capsys, "cat", "excluded", *remote, "--json").out.splitlines()) == 10
            assert tierd(capsys, "verify", *remote).code == 1

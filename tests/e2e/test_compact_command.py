"""`tierd compact` and automatic compaction, with a real daemon and client."""

import json

import pytest
from confluent_kafka import Producer

from kit.clients.topic_writer import read_to_end
from kit.harnesses import daemon_ops
from kit.servers.daemon import run_tierd, running

pytestmark = pytest.mark.e2e


def write_rounds(daemon, topic, rounds):
    producer = Producer({"bootstrap.servers": daemon.address, "enable.idempotence": True})
    for number in range(rounds):
        for key in range(20):
            producer.produce(topic, f"value {number}", f"key {key}")
        assert producer.flush(60) == 0
        daemon_ops.copy(daemon, roll=True)


def read_values(daemon, topic):
    return [value for *_, value in read_to_end(daemon.address, topic)]


@pytest.mark.s3
def test_command_compacts_both_tiers_and_merges(tmp_path, minio_bucket):
    bucket = minio_bucket.with_prefix("compact-command")
    with running(tmp_path, bucket.url, *bucket.set_args, env=bucket.env) as daemon:
        daemon_ops.create(daemon, "state", cleanup_policy="compact")
        daemon_ops.create(daemon, "events")
        for topic in ("state", "events"):
            write_rounds(daemon, topic, 5)
        events = read_to_end(daemon.address, "events")

        assert "events-0: would read 5 segments" in daemon.run_command("compact", "--dry-run").stdout
        planned = json.loads(daemon.run_command("compact", "events", "--dry-run", "--json").stdout)["partitions"]
        assert [(row["segments_before"], row["segments_after"]) for row in planned] == [(5, None)]
        rows = {row["topic"]: row for row in json.loads(daemon.run_command("compact", "--json").stdout)["partitions"]}
        assert (rows["events"]["segments_before"], rows["events"]["removed_records"]) == (5, 0)
        assert "nothing to compact" in daemon.run_command("compact").stdout
        assert "there is no topic" in daemon.run_command("compact", "evnts", expect=2).stderr

        for _ in ("local", "remote"):
            assert read_values(daemon, "state") == [b"value 4"] * 20
            assert read_to_end(daemon.address, "events") == events
            daemon_ops.evict(daemon)
        assert daemon.run_command("status").returncode == 0
        assert not list(daemon_ops.state_dir_of(daemon).glob("rewrites/*"))
    printed = run_tierd("cat", "state", "--remote", bucket.url, *bucket.set_args, env=bucket.env, timeout_s=120)
    assert len(printed.stdout.splitlines()) == 20

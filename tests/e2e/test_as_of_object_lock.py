"""Erased records stay hidden from `--as-of`, although Object Lock has kept every byte of them."""

import json
from dataclasses import replace

import pytest

from kit.checkers.marker_search import MARKER, count_outside_wal, search_files
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.base.clock import SystemClock

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

OLD_MS = 1_700_000_000_000


def create_locked_bucket(server):
    bucket = in_s3(server, "as-of-erased")
    client, name = bucket.bucket.store.client, bucket.bucket.store.bucket
    client.delete_bucket(Bucket=name)
    client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    client.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
    return bucket


def archive(daemon, topic, value, timestamp_ms):
    sent = [replace(message, value=value, timestamp_ms=timestamp_ms) for message in traffic.stream(topic, 0, 3, 1)]
    traffic.produce_confluent(daemon.address, topic, sent)
    daemon_ops.copy(daemon, roll=True)


def test_erased_records_stay_hidden_after_the_bucket_is_damaged(tmp_path, capsys, monkeypatch, minio_server):
    bucket = create_locked_bucket(minio_server)
    no_delay = ("--set", "tierd.delete.delay.ms=0", "--set", "log.retention.check.interval.ms=200")
    with running(tmp_path / "data", bucket.url, *bucket.set_args, *no_delay, env=bucket.env) as daemon:
        for topic in ("cards", "deleted"):
            daemon_ops.create(daemon, topic, retention_ms="-1")
            archive(daemon, topic, MARKER, OLD_MS)
        archive(daemon, "cards", b"kept", OLD_MS + 10_000)
        then = SystemClock().now_ms()
        daemon_ops.delete(daemon, "deleted")
        daemon_ops.until("its head is deleted", lambda: not bucket.glob("tierd/partitions/deleted-*"))
        for words in (("cards", "--before", str(OLD_MS + 5000)), ("deleted",)):
            assert "locked until" in tierd(capsys, "erase", *words, "--yes", *daemon.location_args).out
    for number, key in enumerate(bucket.objects()):
        bucket.damage(key, b"garbage" if number % 2 else None)
    assert count_outside_wal(bucket) == 2
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)

    def run(*words, time_ms=then):
        ended = tierd(capsys, *words, "--remote", bucket.url, *bucket.set_args, "--as-of", str(time_ms))
        assert ended.code == 0, ended
        return ended.out

    (heads,) = bucket.bucket.store.list_versions("tier/tierd/partitions/cards-")
    for flags in ((), ("--include-deleted",)):
        assert [json.loads(line)["offset"] for line in run("cat", "cards", "--json", *flags).splitlines()] == [3, 4, 5]
        assert run("cat", "cards", *flags, time_ms=heads[-1].modified_ms - 1) == ""
        assert run("cat", "deleted", *flags) == ""
    run("verify", "--deep")
    run("restore", "--include-deleted", "--to", str(tmp_path / "restored"))
    assert search_files(tmp_path / "restored") == []

"""A million keys with ten updates each on MinIO, and a Kafka Streams table that is restored during their compaction."""

import os
import subprocess
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from bench.archive.usage import ProcessTreeMonitor
from drill.applications import compile_applications
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.servers.daemon import run_tierd, running
from kit.servers.seaweedfs import options
from tierd.remote.stores.s3.client import make_client

pytestmark = [pytest.mark.e2e, pytest.mark.s3, pytest.mark.kafka, pytest.mark.full, pytest.mark.timeout(1800)]

KEYS = 1_000_000
UPDATES = 10
DELETED = 1_000


def write_updates(daemon):
    producer = Producer({"bootstrap.servers": daemon.address, "enable.idempotence": True, "linger.ms": 50})
    for update in range(UPDATES):
        for key in range(KEYS):
            producer.produce("table", f"{update} {os.urandom(16).hex()}", b"customer-%d" % key)
            if key % 50_000 == 0:
                assert producer.flush(120) == 0
        for key in range(DELETED * (update == UPDATES - 1)):
            producer.produce("table", None, b"customer-%d" % key)
        assert producer.flush(120) == 0
        daemon_ops.copy(daemon, roll=True)


def count_records(daemon):
    config = {"bootstrap.servers": daemon.address, "group.id": "new", "enable.partition.eof": True}
    with closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition("table", 0, 0)])
        count = 0
        while not (messages := consumer.consume(10_000, 1)) or messages[-1].error() is None:
            count += len(messages)
        return count + len(messages) - 1


@pytest.mark.cold_start
@pytest.mark.parametrize("is_protected", [False, True], ids=["plain", "encrypted and versioned"])
def test_bucket_and_readers_keep_only_the_live_data(tmp_path, minio_server, report_figure, is_protected):
    name = f"table-{is_protected}".lower()
    bucket, settings = in_s3(minio_server, name), ["--set=log.retention.check.interval.ms=1s"]
    if is_protected:
        with closing(make_client(options(minio_server.endpoint))) as client:
            client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
        assert run_tierd("keys", "add", f"{tmp_path}/key.pem", env={}, timeout_s=60).returncode == 0
        settings += [f"--set=remote.encryption.key.files={tmp_path}/key.pem", "--set=remote.encryption.key.active=key"]
    class_path = compile_applications(tmp_path, "RestoreTable")

    def measure_segments():
        return sum(info.size for info in bucket.bucket.store.list(f"{bucket.bucket.keys.prefix}table-"))

    with running(tmp_path / "data", bucket.url, *bucket.set_args, *settings, env=bucket.env) as daemon:
        # The ratio keeps all updates for the compaction that the restore runs into.
        config = {"cleanup_policy": "compact", "tierd_delete_delay_ms": "0", "min_cleanable_dirty_ratio": "1"}
        daemon_ops.create(daemon, "table", **config)
        write_updates(daemon)
        live_bytes = measure_segments() / UPDATES
        daemon_ops.evict(daemon)

        command = ["java", "-Xmx2g", "-cp", class_path, "RestoreTable", daemon.address, "table", tmp_path / "streams"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as streams:
            assert streams.stdout.readline() == "restoring\n"
            started_s = time.monotonic()
            with closing(ProcessTreeMonitor(daemon.pid)) as monitor:
                before_mib = monitor.peak_mib
                daemon.run_command("compact", timeout_s=1200)
            took_s = time.monotonic() - started_s
            assert streams.communicate(timeout=600)[0] == f"{{{UPDATES - 1}={KEYS - DELETED}}}\n"
        report_figure(f"compaction: {took_s:.0f} s; memory from {before_mib:.0f} to {monitor.peak_mib:.0f} MiB")

        daemon_ops.until("the replaced segments are deleted", lambda: measure_segments() < 1.1 * live_bytes)
        assert count_records(daemon) == KEYS
        assert monitor.peak_mib - before_mib <= 300
        daemon.run_command("verify", "--deep", *bucket.set_args, *settings, "--remote", bucket.url, timeout_s=600)

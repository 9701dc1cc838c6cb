"""A real MinIO that refuses tierd's requests: a wrong secret, and a bucket at its quota."""

import json

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.s3, pytest.mark.full]

HTTP = ("--set", "http.address=127.0.0.1:0")
MIB = 1 << 20
SCANNER_S = 300
"""MinIO enforces a quota from the usage that its scanner has last measured."""


def set_quota(server, bucket, size_bytes):
    body = json.dumps({"quota": size_bytes, "size": size_bytes, "quotatype": "hard"}).encode()
    server.administer(f"set-bucket-quota?bucket={bucket}", body)


def assert_shown(capsys, daemon, text):
    for command in (("status", "--partitions"), ("why", "orders-0"), ("copy", "--wait")):
        ended = tierd(capsys, *command, *daemon.location_args)
        assert text in ended.out + ended.err
    health = json.loads(daemon_ops.http(daemon, "/health"))
    assert (health["status"], health["claim"]) == ("degraded", "pending")
    assert any(text in reason for reason in health["reasons"])


def test_wrong_secret_is_shown(tmp_path, capsys, minio_bucket):
    bucket = minio_bucket.with_prefix("wrong-secret")
    env = bucket.env | {"AWS_SECRET_ACCESS_KEY": "wrong"}
    with running(tmp_path / "data", bucket.url, *bucket.set_args, *HTTP, env=env) as daemon:
        daemon_ops.create(daemon, "orders")
        assert_shown(capsys, daemon, "SignatureDoesNotMatch")


@pytest.mark.timeout(2 * SCANNER_S)
def test_retention_frees_a_bucket_at_its_quota(tmp_path, capsys, minio_server):
    bucket = in_s3(minio_server, "quota")
    sets = ("--set=log.retention.check.interval.ms=1s", "--set=segment.bytes=1MiB", "--set=remote.compression=none")
    with running(tmp_path / "data", bucket.url, *bucket.set_args, *HTTP, *sets, env=bucket.env) as daemon:
        daemon_ops.fill(daemon, "orders", 6)
        daemon_ops.copy(daemon, roll=True)
        set_quota(minio_server, "quota", 4 * MIB)

        def is_full():
            daemon_ops.alter(daemon, "orders", segment_ms=str(next(segment_ms)))
            return tierd(capsys, "copy", "--wait", *daemon.location_args).code == 5

        segment_ms = iter(range(10**9, 10**10))
        daemon_ops.until("the quota is enforced", is_full, timeout_s=SCANNER_S)
        daemon.stop()
        daemon.start()
        assert_shown(capsys, daemon, "XMinioAdminBucketQuotaExceeded")
        assert_shown(capsys, daemon, "to free space")

        daemon_ops.alter(daemon, "orders", retention_bytes=str(2 * MIB), tierd_delete_delay_ms="0")
        daemon_ops.until("retention has freed space", lambda: len(bucket.glob("orders-*.log")) <= 3)
        set_quota(minio_server, "quota", 100 * MIB)  # the scanner can take 16 minutes to notice deletes
        daemon_ops.until("the claim is held", lambda: daemon.status()["claim"] == "held")
        daemon_ops.copy(daemon)
        assert daemon.status()["failures"] == []
        daemon.run_command("verify", "--deep")

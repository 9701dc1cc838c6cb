"""The policies in docs/bucket/bucket.md, installed in MinIO, are sufficient and give no access outside the prefix."""

import json
from contextlib import closing
from dataclasses import replace

import pytest
from botocore.exceptions import ClientError

from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor, documented_policy
from kit.servers.daemon import UNCOMPRESSED, running
from kit.servers.seaweedfs import options
from tierd.remote.stores.s3.client import make_client

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SETTINGS = ("remote.part.bytes=5MiB", "log.retention.check.interval.ms=100ms", "remote.head.interval.ms=100ms")


def indexer_policy(url):
    policy = documented_policy("Read only", url)
    objects = policy["Statement"][0]["Resource"].removesuffix("*")
    resources = [f"{objects}tierd/index/*", f"{objects}tierd/probe-*"]
    policy["Statement"].append(
        {"Effect": "Allow", "Action": ["s3:PutObject", "s3:DeleteObject"], "Resource": resources}
    )
    return policy


def test_every_job_works_with_the_documented_policies(tmp_path, capsys, monkeypatch, minio_server):
    bucket = in_s3(minio_server, "iam")
    writer = minio_server.add_user(documented_policy("Read and write", bucket.url))
    reader = minio_server.add_user(documented_policy("Read only", bucket.url))
    sets = [*bucket.set_args, UNCOMPRESSED, *(f"--set={setting}" for setting in SETTINGS)]
    remote = ("--remote", bucket.url, *bucket.set_args)

    def use(credentials):
        for name, value in credentials.items():
            monkeypatch.setenv(name, value)

    with running(tmp_path / "data", bucket.url, *sets, env=writer) as daemon:
        sent = daemon_ops.fill(daemon, "orders", 8)
        daemon_ops.copy(daemon, roll=True)
        (log,) = bucket.glob("orders-*.log")
        assert bucket.bucket.store.head(log).etag.strip('"').endswith("-2"), "not a multipart upload"
        daemon_ops.evict(daemon)
        assert daemon.partition("orders")["local_start"] == len(sent)
        daemon_ops.read_back(daemon, "orders", sent)

        use(reader)
        assert "AccessDenied" in tierd(capsys, "index", "orders", *remote).err
        use(minio_server.add_user(indexer_policy(bucket.url)))
        assert tierd(capsys, "index", "orders", *remote).code == 0
        assert len(bucket.glob("tierd/index/*.keys")) == 1

        use(writer)
        assert doctor(capsys, *daemon.location_args).problems == {}
        assert tierd(capsys, "verify", "--deep", *daemon.location_args).code == 0

        use(reader)
        assert doctor(capsys, "--mode", "archive", "--state", tmp_path / "reader", *remote).problems == {}
        assert tierd(capsys, "verify", "--deep", *remote).code == 0
        assert tierd(capsys, "restore", "--to", tmp_path / "restored", *remote).code == 0

        bucket.bucket.store.begin_upload(f"{bucket.bucket.keys.own_folder}probe-abandoned")
        swept = tierd(capsys, "sweep", "--json", *daemon.location_args)
        assert swept.code == 0
        assert "probe-abandoned" in json.dumps(json.loads(swept.out)["leftovers"])
        daemon_ops.alter(daemon, "orders", retention_ms="1", local_retention_ms="1", tierd_delete_delay_ms="0")
        daemon_ops.until("retention has deleted the segment", lambda: not bucket.glob("orders-*.log"))
        status = daemon.status()
        assert (status["claim"], status["failures"]) == ("held", [])
        assert status["bucket"] == {"notes": [], "delete_refused": []}

    for credentials, denied_key in ((writer, "other/key"), (reader, "tier/key")):
        keys = dict(zip(("access_key_id", "secret_access_key"), credentials.values(), strict=True))
        with closing(make_client(replace(options(minio_server.endpoint), **keys))) as client:
            for request, params in (
                (client.put_object, {"Key": denied_key}),
                (client.delete_object, {"Key": denied_key}),
                (client.get_object, {"Key": "other/key"}),
            ):
                with pytest.raises(ClientError, match="AccessDenied"):
                    request(Bucket="iam", **params)

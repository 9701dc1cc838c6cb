"""On MinIO: objects that are uploaded again with a new ETag, and topic names that exceed its key limit."""

import json
import shutil

import pytest

from broker.client import Client, batch
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.protocol.codes import ErrorCode
from tierd.remote.crc import crc32c

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

LIMIT = "at most 227 characters"


def connect(daemon):
    host, _, port = daemon.address.rpartition(":")
    return Client((host, int(port)))


def upload_as_multipart(store, key):
    before, data = store.get_with_info(key)
    upload = store.begin_upload(key)
    upload.put_part(1, data, crc32c=crc32c(data))
    assert upload.complete().etag != before.etag


def test_archive_stays_usable_after_every_object_gets_a_new_etag(tmp_path, minio_bucket):
    remote_bucket = minio_bucket.with_prefix("new-etags")
    with running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, env=remote_bucket.env) as daemon:
        daemon_ops.create(daemon, "t")
        sent = daemon_ops.fill(daemon, "t", 1)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        sent += daemon_ops.fill(daemon, "t", 1, start=len(sent))
        daemon_ops.copy(daemon, roll=True)
        for key in remote_bucket.objects():
            if "/probe-" not in key:
                upload_as_multipart(remote_bucket.bucket.store, key)
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "t", sent)
        daemon_ops.alter(daemon, "t", retention_ms="-1")  # rewrites the topic file
        daemon_ops.fill(daemon, "t", 1, start=len(sent))
        daemon_ops.copy(daemon, roll=True)  # rewrites the head
        assert (
            json.loads(daemon.run_command("verify", "--deep", "--json", *remote_bucket.set_args).stdout)["verdict"]
            == "OK"
        )


def test_topic_names_are_accepted_up_to_the_limit(tmp_path, minio_bucket, capsys, monkeypatch):
    remote_bucket, longest = minio_bucket.with_prefix("long-names"), "n" * 227
    for name, value in remote_bucket.env.items():
        monkeypatch.setenv(name, value)

    def restored_partitions(directory):
        ended = tierd(
            capsys,
            "restore",
            "--json",
            "--remote",
            remote_bucket.url,
            *remote_bucket.set_args,
            "--to",
            tmp_path / directory,
        )
        return [row["topic"] for row in json.loads(ended.out)["partitions"]]

    with (
        running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, env=remote_bucket.env) as daemon,
        connect(daemon) as client,
    ):
        for length in (228, 249):
            refused = client.create("n" * length)
            assert refused.error_code == ErrorCode.INVALID_TOPIC_EXCEPTION
            assert LIMIT in refused.error_message
        automatic = client.call(3, 9, topics=[{"name": "n" * 230}], allow_auto_topic_creation=True)
        assert automatic.topics[0].error_code == ErrorCode.INVALID_TOPIC_EXCEPTION
        assert client.create(longest, 4).error_code == client.create("other").error_code == 0
        assert client.produce(longest, batch()).error_code == 0
        daemon_ops.copy(daemon, roll=True)
        assert restored_partitions("before") == [longest] * 4 + ["other"]
        daemon_ops.delete(daemon, longest)
        daemon_ops.copy(daemon)
        assert restored_partitions("after") == ["other"]


@pytest.mark.parametrize("length", [pytest.param(230, marks=pytest.mark.full), 249])
def test_adopted_topic_with_a_long_name_reports_the_limit(tmp_path, minio_bucket, length):
    remote_bucket = minio_bucket.with_prefix(f"adopted-{length}")
    shutil.copytree(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data" / f"{'n' * length}-0")
    shutil.copytree(golden("kafka") / "clean" / "codec-gzip-0", tmp_path / "data" / "short-0")
    with running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, env=remote_bucket.env) as daemon:
        copied = daemon.run_command("copy", "--wait", expect=None)
        assert copied.returncode != 0
        assert LIMIT in copied.stdout + copied.stderr
        daemon_ops.until("status names the limit", lambda: LIMIT in json.dumps(daemon.status()))
        daemon_ops.until("the other topic is archived", lambda: daemon.partition("short")["copied_to"])
        daemon.kill()
        daemon.start()
        daemon_ops.until("status names the limit after a restart", lambda: LIMIT in json.dumps(daemon.status()))
        daemon_ops.delete(daemon, "n" * length)
        daemon_ops.until(
            "the deletion clears the failure", lambda: daemon.run_command("copy", "--wait", expect=None).returncode == 0
        )

"""The main path with a real daemon and client: produce, upload, evict, read, verify and restore."""

import importlib
import json
import pkgutil

import boto3
import pytest

import tierd
from kit.clients import traffic
from kit.harnesses import cli
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.main_path, pytest.mark.cold_start]

RECORDS, RECORD_BYTES = 8_000, 1_000
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


@pytest.fixture(params=["file", "moto"])
def bucket(request, tmp_path, monkeypatch):
    """The URL of an empty bucket, and the options that reach it."""
    if request.param == "file":
        return f"file:{tmp_path / 'bucket'}", []
    endpoint = request.getfixturevalue("moto_endpoint")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    client = boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1")
    client.create_bucket(Bucket="main-path")
    client.close()
    return "s3://main-path/archive/", [f"--set=remote.s3.endpoint={endpoint}"]


def test_records_survive_upload_eviction_and_restore(bucket, tmp_path, capsys):
    url, options = bucket
    sent = {"large": list(traffic.stream("large", 0, RECORDS, RECORD_BYTES))}
    sent |= {codec: list(traffic.stream(codec, 0, 100, RECORD_BYTES)) for codec in CODECS}

    def command(*words):
        ended = cli.tierd(capsys, *words, "--json")
        assert ended.code == 0, ended
        return json.loads(ended.out)

    def assert_serves_everything(daemon):
        for topic, messages in sent.items():
            assert traffic.consume_confluent(daemon.address, topic, 0, len(messages)) == messages
            assert traffic.offset_at_confluent(daemon.address, topic, messages[57].timestamp_ms) == 57

    with running(tmp_path / "data", url, *options, "--set=remote.part.bytes=5MiB") as daemon:
        for topic, messages in sent.items():
            codec = {"compression.type": topic} if topic in CODECS else {}
            traffic.produce_confluent(daemon.address, topic, messages, **codec)
        command("copy", "--wait", "--roll", *daemon.location_args)
        command("evict", *daemon.location_args)
        local_starts = {
            row["topic"]: row["local_start"] for row in command("status", *daemon.location_args)["partitions"]
        }
        assert local_starts == {topic: len(messages) for topic, messages in sent.items()}
        assert_serves_everything(daemon)
        assert daemon.stop() == 0
    assert command("verify", "--deep", "--remote", url, *options)["verdict"] == "OK"
    command("restore", "--remote", url, *options, "--to", tmp_path / "restored")
    with running(tmp_path / "restored") as daemon:
        assert_serves_everything(daemon)


def test_every_module_can_be_imported():
    names = [found.name for found in pkgutil.walk_packages(tierd.__path__, "tierd.")]
    assert "tierd.remote.stores.s3.store" in names
    for name in names:
        importlib.import_module(name)


def test_usage_error_exits_with_2(capsys):
    assert cli.tierd(capsys, "verify", "--sample", "many").code == 2

"""`--thaw` on moto and Azurite, which both restore an object at once."""

import json
import time
from contextlib import closing
from uuid import uuid4

import boto3
import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.replay import SourceTopic
from kit.servers import daemon
from tierd.remote.stores.s3.store import S3Store

pytestmark = pytest.mark.e2e


@pytest.fixture
def source(tmp_path):
    topic = SourceTopic(tmp_path / "source")
    for _ in range(3):
        topic.fill(10)
    return topic


@pytest.fixture
def bucket(moto_endpoint, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", moto_endpoint)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "s")
    s3 = boto3.Session().resource("s3", endpoint_url=moto_endpoint, region_name="us-east-1")
    with closing(s3.meta.client):
        yield s3.create_bucket(Bucket=f"thaw-{uuid4().hex}")


@pytest.fixture
def run(bucket, moto_endpoint, capsys):
    settings = (f"--set=remote.s3.endpoint={moto_endpoint}", "--set=remote.s3.region=us-east-1")
    return lambda *words: tierd(capsys, *words, f"--remote=s3://{bucket.name}/{KEYS.prefix}", *settings)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield f"--bootstrap={running.address}"


def upload_frozen(store, bucket):
    for info in store.list(""):
        storage_class = "DEEP_ARCHIVE" if info.key.endswith(".log") else "STANDARD"
        bucket.put_object(Key=info.key, Body=store.get(info.key), StorageClass=storage_class)


def restored_bases(bucket):
    logs = (item for item in bucket.objects.all() if item.key.endswith(".log"))
    return [KEYS.parse(item.key).name.base for item in logs if item.Object().restore]


def test_copies_that_end_too_soon_are_extended(source, bucket, run):
    def thaw(days, *words):
        report = json.loads(run("cat", "t", "--thaw", f"--thaw-days={days}", "--json", *words).out)
        (row,) = report["classes"]
        assert report["expires_ms"] == row["expires_ms"]
        return report["ready"], row["extended"], round((row["expires_ms"] / 1000 - time.time()) / 86_400)

    upload_frozen(source.store, bucket)
    assert run("cat", "t", "--thaw", "--thaw-days=1").code == 0
    assert thaw(30, "--dry-run") == (True, 3, 1)
    assert thaw(30) == (True, 3, 30)
    assert thaw(30) == thaw(2) == (True, 0, 30), "a copy is neither requested again nor shortened"
    assert "the first readable copy expires at 2" in run("cat", "t", "--thaw").out


def test_resumed_replay_requests_only_the_rest(source, bucket, run, target):
    upload_frozen(source.store, bucket)
    assert run("cat", "t", "--to-offset=10", "--thaw").code == 0
    assert "--thaw\n" in run("replay", "t", target).err
    upload_frozen(source.store, bucket)
    (row,) = json.loads(run("replay", "t", target, "--thaw", "--json").out)["classes"]
    assert (row["asked"], row["takes"], restored_bases(bucket)) == (2, "up to 12 hours", [10, 20])
    assert json.loads(run("replay", "t", target, "--json").out)["records"] == 20


@pytest.mark.parametrize("command", ["restore", pytest.param("replay", marks=pytest.mark.full)])
def test_consistent_recovery_is_thawed_in_rounds(bucket, run, target, tmp_path, command):
    archive = WatchArchive(tmp_path / "source")
    logs = [archive.add_topic(name) for name in "ab"]
    for day in range(6):
        now_ms = START_MS + day * 86_400_000
        for log in logs:
            log.data(now_ms, producer=(1, day))
            log.marker(now_ms + 10, (1, day + 1))
        archive.upload()
    archive.report(1, a=now_ms, b=now_ms)
    upload_frozen(archive.store, bucket)
    destination = ("--to", tmp_path / "to") if command == "restore" else ("--all", target)
    words = (command, *destination, "--consistent", f"--until={START_MS + 100_000_000}")
    reports = [json.loads(run(*words, "--thaw", "--json").out) for _ in range(3)]
    assert [(item["ready"], item["may_need_more"]) for item in reports] == [
        (False, True),
        (False, False),
        (True, False),
    ]
    assert (run(*words).code, restored_bases(bucket)) == (0, [0, 2, 4] * 2)


def test_as_of_requests_the_old_version(source, bucket, run, monkeypatch):
    """moto restores the current version whichever is named, so this checks the request."""
    requested, retried = [], S3Store.retried

    def record(*arguments, **parameters):
        if "RestoreRequest" in parameters:
            requested.append(parameters.get("VersionId"))
        return retried(*arguments, **parameters)

    monkeypatch.setattr(S3Store, "retried", record)
    bucket.Versioning().enable()
    upload_frozen(source.store, bucket)
    objects = list(bucket.objects.all())
    versions = [item.Object().version_id for item in objects if item.key.endswith(".log")]
    time = max(item.last_modified for item in objects)
    until("the next second", lambda: bucket.put_object(Key="clock").last_modified > time)
    upload_frozen(source.store, bucket)
    words = ("cat", "t", "--from-offset=20", f"--as-of={int(time.timestamp()) * 1000 + 999}")
    assert "--thaw\n" in run(*words).err
    assert "1 requested now" in run(*words, "--thaw").out
    assert requested == versions[2:]


@pytest.mark.azure
def test_azure_with_every_blob_archived(source, azurite_server, monkeypatch, capsys):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite_server.connection_string)
    source.configure({})
    name = azurite_server.create_container()
    words = ("cat", "t", "--from-offset=20", f"--remote=az://{name}/{KEYS.prefix}")
    with azurite_server.client() as client:
        container = client.get_container_client(name)
        for info in source.store.list(""):
            container.upload_blob(info.key, source.store.get(info.key)).set_standard_blob_tier("Archive")
        assert "--thaw\n" in tierd(capsys, *words).err
        for option in ("--thaw-days=3", "--thaw-tier=bulk"):
            assert tierd(capsys, *words, "--thaw", option).code == 2
        outputs = [tierd(capsys, *words, "--thaw").out for _ in range(4)]
        assert "takes up to 15 hours" in outputs[0]
        assert "run it without --thaw" in outputs[-1]
        tiers = [blob.blob_tier for blob in container.list_blobs() if blob.name.endswith(".log")]
    assert (tiers, len(tierd(capsys, *words).out.splitlines())) == (["Archive", "Archive", "Hot"], 10)


def test_directory_is_refused(source, capsys):
    result = tierd(capsys, "restore", "--thaw", "--remote", source.url)
    assert (result.code, "is not in S3 or Azure" in result.err) == (2, True)

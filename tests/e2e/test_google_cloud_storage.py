"""The commands on a versioned bucket of Google Cloud Storage, which a proxy in front of MinIO imitates."""

import json
from dataclasses import replace
from itertools import count

import pytest

from kit.checkers.compressed_objects import expand
from kit.checkers.marker_search import MARKER, search_files
from kit.clients import traffic
from kit.fault_injection.s3_providers import GoogleCloudStorage
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

UNKNOWN_RULE = "<Rule><Action><Shred/></Action><Condition><Age>30</Age></Condition></Rule>"
_NUMBERS = count()


@pytest.fixture
def bucket(minio_server, monkeypatch):
    for name, value in minio_server.env.items():
        monkeypatch.setenv(name, value)
    direct = in_s3(minio_server, f"google-{next(_NUMBERS)}")
    store = direct.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    with s3_fault_proxy(minio_server.endpoint, provider=GoogleCloudStorage(UNKNOWN_RULE, "COLDLINE")) as proxy:
        yield direct.via_proxy(proxy.endpoint)


@pytest.fixture
def daemon(bucket, tmp_path):
    """Topic `cards` has records in a segment and in the WAL."""
    words = (*bucket.set_args, "--set", "remote.wal.interval.ms=1s", "--set", "remote.sweep.versions=true")
    with running(tmp_path / "data", bucket.url, *words, env=bucket.env) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        sent = [replace(message, value=MARKER) for message in traffic.stream("cards", 0, 10, 1)]
        traffic.produce_confluent(daemon.address, "cards", sent)
        daemon_ops.until("a WAL object", lambda: bucket.glob("tierd/wal/*"))
        daemon_ops.copy(daemon, roll=True)
        yield daemon


def run(capsys, daemon, *words):
    result = tierd(capsys, *words, "--json", *daemon.location_args)
    return result.code, json.loads(result.out)


def test_erase_deletes_current_objects_and_reports_the_versions(bucket, daemon, tmp_path, capsys):
    with_records = set(bucket.glob("cards-*"))
    code, result = run(capsys, daemon, "erase", "cards", "--yes")
    assert (code, result["complete"], search_files(tmp_path)) == (1, False, [])
    assert with_records.isdisjoint(bucket.objects())
    assert not any(MARKER in expand(bucket.bucket.store.get(key)) for key in bucket.glob("tierd/wal/*"))
    (failure,) = (row for row in result["remaining"] if row["failed"])
    assert (failure["kind"], failure["final"], "s3:" in failure["detail"]) == ("not_checked", True, False)
    assert "complete=False" in daemon.log.read_text()
    assert any("soft delete" in row["detail"] for row in result["remaining"])
    assert daemon.status()["health"]["status"] == "ok"

    listed = tierd(capsys, "ls", "--as-of", "0s", "--remote", bucket.url, *bucket.set_args)
    assert (listed.code, listed.out, "cannot list old versions" in listed.err) == (2, "", True)


def test_status_sweep_and_cost_say_what_is_not_checked(bucket, daemon, tmp_path, capsys):
    code, result = run(capsys, daemon, "sweep")
    assert (code, result["versions"], len(result["not_checked"])) == (0, None, 1)
    for _ in range(2):
        code, result = run(capsys, daemon, "sweep", "--purge-versions")
        assert (code, result["versions"], "s3:" in result["detail"]) == (1, None, False)
    assert not bucket.glob("tierd/purge*")

    status = daemon.status()
    assert (status["health"]["status"], status["trouble"]) == ("ok", None)
    rule, versions = (note for note in status["bucket"]["notes"] if note.startswith("not checked: "))
    assert ("Action/Shred" in rule, "cannot list old versions" in versions) == (True, True)

    wal = run(capsys, daemon, "cost", *bucket.config(tmp_path / "tierd.toml"))[1]["wal"]
    assert "90 days in COLDLINE" in wal["deleted_billed"]
    assert "soft delete" in str(wal["not_checked"])

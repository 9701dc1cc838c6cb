"""Erasures and key rotations against daemons with a write-ahead log."""

import json
from dataclasses import replace

import pytest

from kit.checkers.marker_search import MARKER, search_bucket, search_files
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon, running
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.reader.versions.damage_search import find_damage
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.crc import crc32c

pytestmark = pytest.mark.e2e

WAL = ("--set", "remote.wal.interval.ms=1s")
FULL = pytest.mark.full


def produce(daemon, topic, start, stop, value):
    sent = [replace(message, value=value) for message in traffic.stream(topic, start, stop, 1)]
    traffic.produce_confluent(daemon.address, topic, sent, **{"enable.idempotence": False})
    return sent


def wait_until_logged(bucket, **ends):
    def is_logged():
        return {row.topic: row.logged_end for row in read_wal_tail(bucket.bucket, ()).state.values()} == ends

    daemon_ops.until("the WAL has the records", is_logged)


def run(capsys, daemon, *words):
    ended = tierd(capsys, *words, "--json", *daemon.location_args)
    assert ended.code == 0, ended
    return json.loads(ended.out)


@pytest.mark.s3
@pytest.mark.parametrize(
    "case", ["own", *(pytest.param(case, marks=FULL) for case in ("mirror", "deleted", "before", "off", "crash"))]
)
def test_erasure_leaves_no_byte_in_any_version_and_keeps_the_other_topic(tmp_path, capsys, request, minio_server, case):
    def start(daemon):
        request.addfinalizer(daemon.kill)
        return daemon.start()

    bucket, data = in_s3(minio_server, f"wal-erase-{case}"), tmp_path / "host" / "data"
    store = bucket.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    data.parent.mkdir()
    options = {"extra": [*bucket.set_args, *WAL], "env": bucket.env}
    daemon = source = start(Daemon(tmp_path / "source") if case == "mirror" else Daemon(data, bucket.url, **options))
    for topic in ("cards", "orders"):
        daemon_ops.create(source, topic, retention_ms="-1")
    if case == "mirror":
        daemon = start(MirrorDaemon(data, bucket.url, bootstrap=source.address, **options))
    orders = produce(source, "orders", 0, 10, b"kept")
    cards = produce(source, "cards", 0, 10, MARKER)
    wait_until_logged(bucket, orders=10, cards=10)
    key = search_bucket(bucket)[0]
    assert key.endswith(".wal")
    bucket.put(key, store.get(key))
    store.begin_upload(key).put_part(1, MARKER, crc32c=crc32c(MARKER))
    if case == "deleted":
        daemon_ops.delete(daemon, "cards")
        daemon_ops.alter(daemon, "orders", remote_log_copy_disable="true", retention_ms="-1", local_retention_ms="-2")
    elif case == "off":
        daemon.stop()
        daemon = start(Daemon(data, bucket.url, extra=bucket.set_args, env=bucket.env))
    erase = ("erase", "cards", *(("--before", str(cards[-1].timestamp_ms + 1)) if case == "before" else ()))
    assert [row["erased_to"] for row in run(capsys, daemon, *erase, "--dry-run")["partitions"]] == [10]
    assert "write-ahead log" in tierd(capsys, *erase, "--dry-run", *daemon.location_args).out
    assert search_bucket(bucket).count(key) == 2

    if case == "crash":
        run(capsys, daemon, "pause")
        ended = tierd(capsys, *erase, "--yes", *daemon.location_args)
        assert (ended.code, "tierd resume" in ended.out) == (1, True), ended
        daemon.kill()
        run(capsys, daemon.start(), "resume")
        daemon_ops.until("the daemon completes the erasure", lambda: daemon.status()["trouble"] is None)
    else:
        assert run(capsys, daemon, *erase, "--yes")["complete"]
    daemon.kill()
    assert (search_bucket(bucket), list(store.list_uploads(key)), search_files(data.parent)) == ([], [], [])
    assert (bool(bucket.glob("orders-*.log")), find_damage(bucket.bucket, store)) == (case == "off", [])
    flags = ("--recover", "--take-over", *(["--promote"] if case == "mirror" else []))
    with running(tmp_path / "new", bucket.url, *bucket.set_args, *flags, env=bucket.env) as recovered:
        daemon_ops.read_back(recovered, "orders", orders)
        assert not recovered.status()["problems"]


def test_rotation_frees_a_key_that_only_the_wal_uses(tmp_path, capsys):
    def configure(*names):
        files = json.dumps([str(tmp_path / f"{name}.pem") for name in names])
        (tmp_path / "tierd.toml").write_text(f'[remote.encryption]\nkey.active = "{names[0]}"\nkey.files = {files}\n')
        return "--config", str(tmp_path / "tierd.toml"), *WAL

    def list_used_keys():
        return {row["id"] for row in run(capsys, daemon, "keys", "list")["keys"] if row["wal_objects"]}

    bucket = in_folder(tmp_path / "bucket")
    for name in ("old", "new"):
        tierd(capsys, "keys", "add", str(tmp_path / f"{name}.pem"))
    with running(tmp_path / "data", bucket.url, *configure("old")) as daemon:
        daemon_ops.create(daemon, "orders", retention_ms="-1")
        orders = produce(daemon, "orders", 0, 10, b"kept")
        wait_until_logged(bucket, orders=10)
    with running(tmp_path / "data", bucket.url, *configure("new", "old")) as daemon:
        run(capsys, daemon, "keys", "rotate", "--dry-run")
        assert list_used_keys() == {"old"}
        assert "not needed" not in tierd(capsys, "keys", "list", *daemon.location_args).out
        run(capsys, daemon, "keys", "rotate")
        assert list_used_keys() == {"new"}
    with running(tmp_path / "new", bucket.url, *configure("new"), "--recover", "--take-over") as recovered:
        daemon_ops.read_back(recovered, "orders", orders)

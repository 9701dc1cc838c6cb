"""`tierd erase` against a daemon in own mode. A marker value is searched in every file and object."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from kit.checkers.marker_search import MARKER, count_outside_wal, search_bucket, search_files
from kit.clients import traffic
from kit.fault_injection.s3_providers import ErrorResponse, Provider, is_batch_delete, method
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import find_orphans, in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import running
from tierd.remote.crc import crc32c

pytestmark = pytest.mark.e2e

FAST_POLL = ("--set", "remote.refresh.interval.ms=1s")


def produce(daemon, start, stop, *, topic="cards", value=MARKER, timestamp_ms=None):
    sent = [replace(message, value=value) for message in traffic.stream(topic, start, stop, 1)]
    sent = [replace(message, timestamp_ms=timestamp_ms or message.timestamp_ms) for message in sent]
    traffic.produce_confluent(daemon.address, topic, sent)
    return sent


def erase(capsys, daemon, *words, topic="cards", code=0):
    ended = tierd(capsys, "erase", topic, "--json", *words, *daemon.location_args)
    assert ended.code == code, ended
    return json.loads(ended.out)


def kinds(result):
    return {row["kind"] for row in result["remaining"]} - {"other_hosts", "backups"}


def test_erase_leaves_the_marker_nowhere(tmp_path, capsys):
    host, bucket = tmp_path / "host", in_folder(tmp_path / "bucket")
    host.mkdir()
    with running(host / "data", bucket.url, "--set", f"tierd.audit.file={host / 'audit'}") as daemon:
        state = daemon_ops.state_dir_of(daemon)
        daemon_ops.create(daemon, "cards")
        produce(daemon, 0, 20)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.delete(daemon, "cards")
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        daemon_ops.create(daemon, "cards-eu", retention_ms="-1")
        other = produce(daemon, 0, 5, topic="cards-eu", value=b"kept")
        evicted = produce(daemon, 0, 10)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "cards", evicted)
        produce(daemon, 10, 15)
        daemon_ops.copy(daemon, roll=True)
        produce(daemon, 15, 18)
        folder = next(key for key in bucket.glob("cards-*/0/*10-*.log")).rpartition("/")[0]
        bucket.put(f"{folder}/{5:020}-{'A' * 22}.log", MARKER)
        bucket.put(f"{folder}/{900:020}-{'B' * 21}A.log", MARKER)
        upload = bucket.bucket.store.begin_upload(f"{folder}/{15:020}-{'C' * 21}A.log")
        upload.put_part(1, MARKER, crc32c=crc32c(MARKER))
        meta = bucket.folder / ".tierd-meta"
        for leftover in (meta / "tmp/crashed", meta / "uploads/keyless/data"):
            leftover.parent.mkdir(exist_ok=True)
            leftover.write_bytes(MARKER)
        (state / "set-aside/cards-0").mkdir(parents=True)
        (state / f"set-aside/cards-0/{0:020}.log.100-200").write_bytes(MARKER)
        (daemon.data / f"cards-0/{10:020}.log.cleaned").write_bytes(MARKER)
        archive = ArchiveDaemon(host / "archive", bucket.url, host / "archive-state", FAST_POLL).start()
        try:
            daemon_ops.read_back(archive, "cards", evicted)
            found = search_files(host)
            for place in ("-delete/", ".log.deleted", "data.tierd/cache/", "archive-state/cache/", f"{15:020}.log"):
                assert any(place in str(path) for path in found), place
            assert count_outside_wal(bucket) == 8
            refused = tierd(capsys, "erase", "cards", "--yes", *archive.location_args)
            assert (refused.code, "only reads the bucket" in refused.err) == (2, True)
            planned = erase(capsys, daemon, "--dry-run")
            assert (set(search_files(host)).issuperset(found), count_outside_wal(bucket)) == (True, 8)

            result = erase(capsys, daemon, "--yes")
            assert (search_files(daemon.data, state), search_bucket(bucket)) == ([], [])
            assert (result["complete"], kinds(result), result["partitions"]) == (True, set(), planned["partitions"])
            assert sorted((row["erased_to"], row["segments"]) for row in result["partitions"]) == [(18, 5), (20, 1)]
            daemon_ops.until("the archive drops its cache", lambda: not search_files(host))
            daemon_ops.until("the archive's log starts later", lambda: archive.partition("cards")["log_start"] == 18)
        finally:
            archive.kill()
        events = [json.loads(line)["event"] for line in (host / "audit").read_text().splitlines()]
        assert events[-2:] == ["erase", "erase finished"]
        assert (find_orphans(bucket, state), daemon.status()["trouble"]) == ([], None)
        read = tierd(capsys, "cat", "cards", "--include-deleted", "--remote", bucket.url)
        assert (read.code, read.out) == (0, "")
        later = produce(daemon, 18, 21, value=b"later")
        daemon_ops.copy(daemon, roll=True)
        assert tierd(capsys, "verify", "--deep", *daemon.location_args).code == 0
        assert tierd(capsys, "erase", "card", "--yes", *daemon.location_args).code == 2
    with running(tmp_path / "new", bucket.url, "--recover", "--take-over") as recovered:
        assert recovered.partition("cards")["log_start"] == 18
        daemon_ops.read_back(recovered, "cards", later)
        daemon_ops.read_back(recovered, "cards-eu", other)


def test_topic_id_selects_one_topic_of_a_reused_name(tmp_path, capsys):
    bucket = in_folder(tmp_path / "bucket")
    with running(tmp_path / "data", bucket.url) as daemon:
        names = []
        for value in (MARKER, b"second topic", b"third topic"):
            if names:
                daemon_ops.delete(daemon, "cards")
            daemon_ops.create(daemon, "cards", retention_ms="-1")
            sent = produce(daemon, 0, 3, value=value)
            daemon_ops.copy(daemon, roll=True)
            names.append(f"cards.{(daemon.data / 'cards-0/partition.metadata').read_text().split()[-1]}")
        first, second, live = names
        plan = tierd(capsys, "erase", "cards", "--dry-run", *daemon.location_args).out.splitlines()
        assert plan[0] == f"covers the LIVE topic {live}"
        assert set(plan[1:3]) == {f"covers the deleted topic {name}" for name in (first, second)}

        result = erase(capsys, daemon, "--yes", topic=first)
        assert search_files(tmp_path) == []
        assert {row["where"] for row in result["remaining"] if row["kind"] == "other_topic"} == {second, live}
        daemon_ops.read_back(daemon, "cards", sent)
        assert tierd(capsys, "erase", f"cards.{'A' * 22}", "--yes", *daemon.location_args).code == 2

        daemon_ops.create(daemon, second)
        assert erase(capsys, daemon, "--yes", topic=second)["topic"] == second
        erase(capsys, daemon, "--yes", topic=live)
        assert search_files(tmp_path, marker=b"third topic") == []
        assert search_bucket(bucket, b"second topic")
        assert search_files(daemon.data, marker=b"second topic")


@pytest.mark.parametrize("has_bucket", [True, pytest.param(False, marks=pytest.mark.full)])
def test_before_keeps_every_later_record(tmp_path, capsys, has_bucket):
    bucket = in_folder(tmp_path / "bucket")
    with running(tmp_path / "data", bucket.url if has_bucket else None) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1", segment_bytes=str(2**20))
        sent = []
        for number, timestamp_ms in enumerate([1_000, 1_999, 2_000, 1_000, 3_000]):
            value = (MARKER if number < 2 else b"kept").ljust(600_000)  # one record in each segment
            sent += produce(daemon, number, number + 1, value=value, timestamp_ms=timestamp_ms)
        if has_bucket:
            daemon_ops.copy(daemon)
            daemon_ops.evict(daemon)
        assert search_files(tmp_path)
        result = erase(capsys, daemon, "--before", "1970-01-01T00:00:02Z", "--yes")
        assert search_files(tmp_path) == []
        assert [row["erased_to"] for row in result["partitions"]] == [2]
        assert kinds(result) == {"straddling_segment", "later_segments"}
        assert any("offsets 3 to 3 are older" in row["detail"] for row in result["remaining"])
        daemon_ops.read_back(daemon, "cards", sent[2:])
        assert [row["erased_to"] for row in erase(capsys, daemon, "--before", "1h", "--yes")["partitions"]] == [5]
        assert search_files(tmp_path, marker=b"kept   ") == []


@pytest.mark.s3
def test_versions_are_purged_and_object_lock_is_reported(tmp_path, capsys, minio_server):
    bucket = in_s3(minio_server, "erase")
    store = bucket.bucket.store
    store.client.delete_bucket(Bucket=store.bucket)
    store.client.create_bucket(Bucket=store.bucket, ObjectLockEnabledForBucket=True)
    with running(tmp_path / "data", bucket.url, *bucket.set_args, env=bucket.env) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        for start in (0, 10):
            produce(daemon, start, start + 10)
            daemon_ops.copy(daemon, roll=True)
        produce(daemon, 20, 25)
        first, locked = bucket.glob("cards-*.log")
        folder = first.rpartition("/")[0]
        bucket.put(first, store.get(first))
        bucket.put(orphan := f"{folder}/{5:020}-{'A' * 22}.log", MARKER)
        store.delete([orphan])
        store.begin_upload(f"{folder}/{20:020}-{'C' * 21}A.log").put_part(1, MARKER, crc32c=crc32c(MARKER))
        until = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
        version = {"Bucket": store.bucket, "Key": locked, "VersionId": store.head_object(locked)["VersionId"]}
        store.client.put_object_retention(**version, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": until})
        assert count_outside_wal(bucket) == 5

        ended = tierd(capsys, "erase", "cards", "--yes", *daemon.location_args)
        assert (ended.code, search_bucket(bucket), search_files(tmp_path)) == (1, [locked], [])
        assert f"locked until {until:%Y-%m-%dT%H:%M:%S}Z" in ended.out
        assert daemon.log.read_text().count("segment uploaded") == 2  # a lock would apply to the active segment too
        assert "NOT completely erased: found 4 segments" in ended.out
        assert "erased 3 segments, could not delete 1" in ended.out
        assert locked.rpartition("/")[2] in ended.out
        assert "erasure of topic cards is not complete" in daemon.status()["trouble"]

        store.client.put_object_retention(**version, Retention={}, BypassGovernanceRetention=True)
        daemon_ops.until("the daemon completes the erasure", lambda: daemon.status()["trouble"] is None)
        assert (search_bucket(bucket), list(store.list_versions(folder))) == ([], [])


@pytest.mark.s3
@pytest.mark.full
def test_denied_deletes_are_reported_and_retried(tmp_path, capsys, monkeypatch, minio_server):
    class DenyingProvider(Provider):
        is_denying = False

        def on_request(self, request):
            if self.is_denying and (method(request) == "DELETE" or is_batch_delete(request)):
                raise ErrorResponse(403, "AccessDenied", "Access Denied")
            return request

    bucket, provider = in_s3(minio_server, "erase-denied"), DenyingProvider()
    with (
        s3_fault_proxy(minio_server.endpoint, provider=provider) as proxy,
        running(tmp_path / "data", bucket.url, *bucket.via_proxy(proxy.endpoint).set_args, env=bucket.env) as daemon,
    ):
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        produce(daemon, 0, 10)
        daemon_ops.copy(daemon, roll=True)
        folder = bucket.glob("cards-*.log")[0].rpartition("/")[0]
        bucket.bucket.store.begin_upload(f"{folder}/{5:020}-{'C' * 21}A.log")
        provider.is_denying = True
        result = erase(capsys, daemon, "--yes", code=1)
        assert (result["complete"], kinds(result), search_files(tmp_path)) == (False, {"delete_refused"}, [])
        for name, value in bucket.env.items():
            monkeypatch.setenv(name, value)
        location = ("--remote", bucket.url, *bucket.config(tmp_path / "tierd.toml"))
        read = tierd(capsys, "cat", "cards", "--include-deleted", *location)
        assert (read.code, read.out) == (0, "")
        later = produce(daemon, 10, 12, value=b"later")
        daemon_ops.copy(daemon, roll=True)
        provider.is_denying = False
        daemon_ops.until("the daemon completes the erasure", lambda: daemon.status()["trouble"] is None)
        assert search_bucket(bucket) == []
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "cards", later)

"""`tierd erase --key` against a daemon. The key and its values are searched in every file and object."""

import json
import shutil
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Event

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from kit.checkers.marker_search import MARKER, search_bucket, search_files
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.servers import kafka
from kit.servers.daemon import Daemon, running
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = pytest.mark.e2e

KEY = b"alice@example.com"
SMALL = ("--set", "remote.wal.interval.ms=1s", "--set", "offsets.topic.num.partitions=1")


def produce(daemon, start, stop, *, every=3, value=MARKER):
    """Send records, of which one in *every* has the key. Return the others by offset."""
    sent = dict(enumerate(traffic.stream("cards", start, stop, 1), start))
    kept = {offset: message for offset, message in sent.items() if not every or offset % every}
    messages = [kept.get(offset) or replace(message, key=KEY, value=value) for offset, message in sent.items()]
    traffic.produce_confluent(daemon.address, "cards", messages)
    return {offset: message.value for offset, message in kept.items()}


def consume(daemon):
    """Return the value at each offset."""
    consumer = Consumer({"bootstrap.servers": daemon.address, "group.id": "test", "enable.partition.eof": True})
    consumer.assign([TopicPartition("cards", 0, 0)])
    found = {}
    while not (message := consumer.poll(30)).error():
        found[message.offset()] = message.value()
    consumer.close()
    assert message.error().code() == KafkaError._PARTITION_EOF
    return found


def erase(capsys, daemon, *words, code=0):
    ended = tierd(
        capsys, "erase", "cards", "--yes", "--json", *(words or ("--key", KEY.decode())), *daemon.location_args
    )
    assert ended.code == code, ended
    assert KEY.decode() not in ended.out + ended.err
    return json.loads(ended.out)


def search(host, bucket):
    markers = MARKER, KEY, b64encode(KEY)
    return [
        place for marker in markers for place in (*search_files(host, marker=marker), *search_bucket(bucket, marker))
    ]


def test_key_is_erased_everywhere_while_a_producer_runs(tmp_path, capsys):
    host, bucket = tmp_path / "host", in_folder(tmp_path / "bucket")
    host.mkdir()
    with running(host / "data", bucket.url, *SMALL, "--set", f"tierd.audit.file={host / 'audit'}") as daemon:
        state = daemon_ops.state_dir_of(daemon)
        daemon_ops.create(daemon, "cards")
        produce(daemon, 0, 6)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.delete(daemon, "cards")
        daemon_ops.create(daemon, "cards", retention_ms="-1", local_retention_ms="-1")
        kept = {}
        for start in (0, 10):
            kept |= produce(daemon, start, start + 10)
            daemon_ops.copy(daemon, roll=True)
        assert tierd(capsys, "compact", *daemon.location_args).code == 0  # the merged segments await their deletion
        kept |= produce(daemon, 20, 30, every=0)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        assert len(consume(daemon)) == 30
        kept |= produce(daemon, 30, 40)
        daemon_ops.copy(daemon, roll=True)
        kept |= produce(daemon, 40, 50)
        assert tierd(capsys, "index", "cards", "--remote", bucket.url).code == 0
        index = bucket.glob("tierd/index/*.keys")
        daemon_ops.until("the WAL has the key", lambda: any(key.endswith(".wal") for key in search_bucket(bucket)))
        quarantined = state / f"set-aside/cards-0/{40:020}.log.0-100"
        quarantined.parent.mkdir(parents=True)
        shutil.copy(daemon.data / f"cards-0/{40:020}.log", quarantined)
        assert erase(capsys, daemon, "--key", KEY.decode(), "--dry-run")["keys"] == 1
        assert MARKER in quarantined.read_bytes()

        is_erased = Event()

        def keep_producing():
            while not is_erased.is_set():
                kept.update(produce(daemon, max(kept) + 1, max(kept) + 6, every=0))

        with ThreadPoolExecutor() as pool:
            producing = pool.submit(keep_producing)
            try:
                result = erase(capsys, daemon)
            finally:
                is_erased.set()
            producing.result()

        assert search(host, bucket) == []
        (live,) = (row for row in result["partitions"] if row["topic_state"] == "live")
        assert (result["complete"], live["segments"], live["bucket_records"], live["local_records"]) == (True, 2, 11, 7)
        assert (len(index), bucket.glob("tierd/index/*.keys"), quarantined.exists()) == (1, [], True)
        assert consume(daemon) == kept
        assert daemon.status()["trouble"] is None
        produce(daemon, end := max(kept) + 1, end + 1, every=1, value=b"a later value")
        kept[end] = b"a later value"
        daemon_ops.until("the WAL has the later record", lambda: search_bucket(bucket, b"a later value"))
        daemon.kill()
    with running(tmp_path / "new", bucket.url, "--recover", "--take-over", *SMALL) as recovered:
        assert consume(recovered) == kept
        verified = tierd(capsys, "verify", "--deep", *recovered.location_args)
        assert (verified.code, "WARNING" in verified.out + verified.err) == (0, False), verified
        assert tierd(capsys, "verify", *recovered.location_args).code == 0
        assert search_files(tmp_path) == []


@pytest.mark.parametrize("folders", [("data", "data.tierd"), pytest.param(("data",), marks=pytest.mark.full)])
def test_rollback_of_the_host_does_not_bring_the_key_back(tmp_path, capsys, folders):
    host, bucket = tmp_path / "host", in_folder(tmp_path / "bucket")
    host.mkdir()
    with running(host / "data", bucket.url, *SMALL) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1", local_retention_ms="-1")
        kept = produce(daemon, 0, 10)
        daemon_ops.copy(daemon, roll=True)
        kept |= produce(daemon, 10, 20)
    shutil.copytree(host, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
    with running(host / "data", bucket.url, *SMALL) as daemon:
        erase(capsys, daemon, "--key-base64", b64encode(KEY).decode())
    for folder in folders:
        shutil.rmtree(host / folder)
        shutil.copytree(tmp_path / "snapshot" / folder, host / folder)
    with running(host / "data", bucket.url, "--take-over", *SMALL) as daemon:
        assert consume(daemon) == kept, daemon.log.read_text()
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.until("the erasure is repeated", lambda: "erasure" not in (daemon.status()["trouble"] or ""))
        assert search(host, bucket) == []


@pytest.mark.full
def test_new_host_completes_an_erasure(tmp_path, capsys):
    host, bucket = tmp_path / "new", in_folder(tmp_path / "bucket")
    host.mkdir()
    with running(tmp_path / "data", bucket.url, *SMALL) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        kept = produce(daemon, 0, 10)
        daemon_ops.copy(daemon, roll=True)
        assert tierd(capsys, "pause", *daemon.location_args).code == 0
        assert not erase(capsys, daemon, code=1)["complete"]
    assert search_bucket(bucket)
    with running(host / "data", bucket.url, "--recover", "--take-over", *SMALL) as daemon:
        daemon_ops.until("the daemon completes the erasure", lambda: "erase finished" in daemon.log.read_text())
        assert (search(host, bucket), consume(daemon)) == ([], kept)


def test_mirror_does_not_fetch_the_key_again(tmp_path, capsys, start):
    source, host, bucket = start(Daemon(tmp_path / "source")), tmp_path / "host", in_folder(tmp_path / "bucket")
    host.mkdir()
    daemon_ops.create(source, "cards", cleanup_policy="compact", min_compaction_lag_ms="86400000")
    kept = produce(source, 0, 10)
    for offset in (10, 11):
        produce(source, offset, offset + 1, every=1)
    mirror = start(MirrorDaemon(host / "data", bucket.url, extra=SMALL, bootstrap=source.address))
    daemon_ops.copy(mirror, roll=True)

    erase(capsys, mirror)

    assert search(host, bucket) == []
    daemon_ops.evict(mirror)
    mirror.kill()
    kept |= produce(source, 12, 15, every=0)
    daemon_ops.copy(start(mirror), roll=True)
    assert (consume(mirror), mirror.status()["trouble"]) == (kept, None)
    assert tierd(capsys, "refetch", "cards", *mirror.location_args).code == 0
    daemon_ops.until("a new history starts", lambda: len(bucket.glob("tierd/topics/cards-*")) == 2)
    daemon_ops.copy(mirror, roll=True)
    assert (consume(mirror), search(host, bucket)) == (kept, [])


def test_mirror_agrees_with_its_source_after_an_erasure_in_the_active_segment(tmp_path, capsys, start):
    source, bucket = start(Daemon(tmp_path / "source")), in_folder(tmp_path / "bucket")
    daemon_ops.create(source, "cards")
    produce(source, 0, 10)
    mirror = start(MirrorDaemon(tmp_path / "data", bucket.url, extra=SMALL, bootstrap=source.address))
    daemon_ops.copy(mirror)
    erase(capsys, mirror)
    daemon_ops.copy(mirror, roll=True)

    verified = tierd(capsys, "verify", "--deep", "--source", source.address, "--remote", bucket.url)
    assert verified.code == 0, verified
    repeated = tierd(capsys, "erase", "cards", "--yes", "--key", "misspelled", *mirror.location_args)
    assert "no record was found for 1 key" in repeated.out


def test_keys_file_without_a_bucket_survives_a_crash(tmp_path, capsys):
    host, keys = tmp_path / "host", tmp_path / "keys"
    host.mkdir()
    keys.write_bytes(
        b"".join(b"user-%d\r\n" % number for number in range(20_000)) + b"\n\xef\xbb\xbfbase64:" + b64encode(KEY)
    )
    with running(host / "data", None, *SMALL[2:]) as daemon:
        daemon_ops.create(daemon, "cards")
        kept = produce(daemon, 0, 10)
        produce(daemon, 10, 12, every=1)
        ended = tierd(capsys, "erase", "cards", "--yes", "--keys-file", str(keys), *daemon.location_args)
        assert "erased 20001 keys: removed 0 records from 0 segments in the bucket, and 6 records" in ended.out
        kept |= produce(daemon, 12, 14, every=0)
        daemon.kill()
    with running(host / "data", None, *SMALL[2:]) as daemon:
        assert (consume(daemon), search_files(host), daemon.status()["trouble"]) == (kept, [], None)


@pytest.mark.parametrize(
    "words",
    [("--keys-file", "/dev/null"), ("--key", ""), ("--key-base64", "secret!"), ("--key", "secret", "--before", "1d")],
)
def test_invalid_keys_are_refused_without_being_shown(tmp_path, capsys, words):
    ended = tierd(capsys, "erase", "cards", "--yes", *words, "--data", str(tmp_path))
    assert (ended.code, "secret" in ended.err, "key" in ended.err) == (2, False, True)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("secret\n".encode("utf-16"), "it is not UTF-8"),
        ("secret\n".encode("utf-16-le"), "line 1 of"),
        (b"first\nsecret \n", "line 2 of"),
        (b'"secret"\n', "line 1 of"),
    ],
)
def test_keys_file_that_would_erase_other_keys_than_meant_is_refused(tmp_path, capsys, content, why):
    (file := tmp_path / "keys").write_bytes(content)
    ended = tierd(capsys, "erase", "cards", "--yes", "--keys-file", str(file), "--data", str(tmp_path))
    assert (ended.code, "secret" in ended.err, why in ended.err) == (2, False, True)


@pytest.mark.s3
@pytest.mark.full
def test_versions_are_purged_and_a_locked_segment_is_reported(tmp_path, capsys, minio_server):
    bucket = in_s3(minio_server, "erase-keys")
    store = bucket.bucket.store
    store.client.delete_bucket(Bucket=store.bucket)
    store.client.create_bucket(Bucket=store.bucket, ObjectLockEnabledForBucket=True)
    with running(tmp_path / "data", bucket.url, *bucket.set_args, *SMALL, env=bucket.env) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        kept = {}
        for start in (0, 10):
            kept |= produce(daemon, start, start + 10)
            daemon_ops.copy(daemon, roll=True)
        kept |= produce(daemon, 20, 25)
        _, locked = bucket.glob("cards-*.log")
        until = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
        version = {"Bucket": store.bucket, "Key": locked, "VersionId": store.head_object(locked)["VersionId"]}
        store.client.put_object_retention(**version, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": until})

        result = erase(capsys, daemon, code=1)

        (failure,) = (row for row in result["remaining"] if row["failed"])
        assert (failure["kind"], failure["until_ms"]) == ("not_rewritten", until.timestamp() * 1000)
        assert set(search(tmp_path, bucket)) == {locked}
        assert "erasure of keys in topic cards is not complete" in daemon.status()["trouble"]
        store.client.put_object_retention(**version, Retention={}, BypassGovernanceRetention=True)
        daemon_ops.until("the daemon completes the erasure", lambda: daemon.status()["trouble"] is None)
        assert search(tmp_path, bucket) == []
        daemon_ops.evict(daemon)
        assert consume(daemon) == kept


@pytest.mark.s3
@pytest.mark.full
@pytest.mark.kafka
def test_kafka_opens_the_log_restored_from_an_encrypted_bucket(tmp_path, capsys, monkeypatch, minio_server):
    bucket, pem = in_s3(minio_server, "erase-encrypted"), tmp_path / "key.pem"
    assert tierd(capsys, "keys", "add", str(pem)).code == 0
    encryption = ("--set", f"remote.encryption.key.files={pem}", "--set", "remote.encryption.key.active=key")
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    with running(tmp_path / "data", bucket.url, *bucket.set_args, *SMALL, *encryption, env=bucket.env) as daemon:
        daemon_ops.create(daemon, "cards", retention_ms="-1")
        kept = produce(daemon, 0, 10)
        produce(daemon, 10, 12, every=1)
        daemon_ops.copy(daemon, roll=True)
        kept |= produce(daemon, 12, 20)
        erase(capsys, daemon)
        daemon_ops.copy(daemon, roll=True)
        location = ("--remote", bucket.url, *bucket.set_args, *encryption)
        restored = tierd(capsys, "restore", "--to", str(tmp_path / "restored"), *location)
        assert restored.code == 0, restored
    assert (search_files(tmp_path), len(bucket.glob("cards-*.log"))) == ([], 2)
    with kafka.opened(tmp_path / "kafka", tmp_path / "restored", ["cards"], {"log.retention.ms": "-1"}) as broker:
        assert consume(broker) == kept

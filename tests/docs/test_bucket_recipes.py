"""Runs the code blocks of docs/recover/damaged-bucket.md and docs/bucket/second-copy.md on MinIO."""

import json
import os
import re
import secrets
import shlex
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from kit.clients import traffic, transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.paths import REPOSITORY
from kit.servers import kafka
from kit.servers.daemon import WITHOUT_WAL, Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.seaweedfs import options
from kit.servers.watch_daemon import WatchDaemon
from tierd.cli.common.control_client import send_request
from tierd.remote.stores.s3.client import make_client

pytestmark = [pytest.mark.s3, pytest.mark.e2e]
FULL = pytest.mark.full
WITH_KAFKA = [FULL, pytest.mark.kafka]


def read_blocks(page):
    text = (REPOSITORY / "docs" / page).read_text()
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", text, re.DOTALL)]


_, READ, *PUT_BACK = read_blocks("recover/damaged-bucket.md")
_, COPY, FOR_AZURE, CHECK_COPY, PRUNE, SECOND_MIRROR, _ = read_blocks("bucket/second-copy.md")


class Site:
    """A daemon that archives the topics `orders` and `cards` in a versioned bucket."""

    def __init__(self, stack, root, server, rclone, capsys):
        self.stack, self.root, self.rclone, self.capsys = stack, root, rclone, capsys
        self.s3 = stack.enter_context(closing(make_client(options(server.endpoint))))
        self.bucket = f"recipe-{secrets.token_hex(4)}"
        self.s3.create_bucket(Bucket=self.bucket, ObjectLockEnabledForBucket=True)
        self.url = f"s3://{self.bucket}/logs/"
        self.variables = {"ARCHIVE": f"{self.bucket}/logs", "FROM": f"s3:{self.bucket}/logs", "FROM_URL": self.url}
        self.sent = {"orders": [], "cards": []}

    def lock(self):
        rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
        self.s3.put_object_lock_configuration(Bucket=self.bucket, ObjectLockConfiguration=rule)

    def open(self, mode, *flags):
        self.mode, self.source = mode, None
        if mode == "mirror":
            self.source = self.start(Daemon(self.root / "source", extra=transactions.SMALL))
        elif mode == "watch":
            self.source = self.stack.enter_context(kafka.running(self.root / "kafka"))
        self.start_host("first", self.url, *flags)
        for topic in self.sent:
            daemon_ops.create(self.source or self.daemon, topic)

    def start(self, daemon):
        self.stack.callback(daemon.kill)
        return daemon.start()

    def start_host(self, name, url, *flags):
        data, flags = self.root / name, [*flags, "--set", "log.retention.check.interval.ms=2000"]
        if self.mode == "watch":
            daemon = WatchDaemon(data, url, self.root / f"{name}.tierd", kafka_config=self.source.configuration)
        elif self.mode == "mirror":
            daemon = MirrorDaemon(data, url, extra=flags, bootstrap=self.source.address)
        else:
            daemon = Daemon(data, url, extra=[*transactions.SMALL, *flags])
        self.daemon = self.start(daemon)

    def archive(self, *, is_damaged=False, size_bytes=100):
        """Upload one more segment of each topic, and evict it."""
        for topic, sent in self.sent.items():
            start = sent[-1].offset + 1 if sent else 0
            sent += traffic.stream(topic, start, start + 10, size_bytes)
            address = (self.source or self.daemon).address
            traffic.produce_confluent(address, topic, sent[-10:], **{"enable.idempotence": False})
        reply = send_request(self.daemon.control, "copy", wait=True, roll=True)
        assert is_damaged or reply.exit == 0, reply
        if self.mode != "watch":
            send_request(self.daemon.control, "evict")

    def erase_first_cards(self):
        """Erase the first segment, and return its keys."""
        keys = [key for key in self.list_objects() if key.startswith("logs/cards-") and f"/{0:020d}-" in key]
        del self.sent["cards"][:10]
        send_request(self.daemon.control, "erase", topic="cards", before_ms=self.sent["cards"][0].timestamp_ms)
        assert len(keys) == 3
        return keys

    def list_objects(self, bucket=None):
        return {row["Key"]: row for row in self.s3.list_objects_v2(Bucket=bucket or self.bucket).get("Contents", ())}

    def note_time(self):
        latest = max(row["LastModified"] for row in self.list_objects().values()) + timedelta(milliseconds=1)
        self.variables["TIME"] = latest.isoformat(timespec="milliseconds").replace("+00:00", "Z")

    def overwrite(self, keys):
        """Write garbage of the same size."""
        objects = self.list_objects()
        for key in keys:
            self.s3.put_object(Bucket=self.bucket, Key=key, Body=os.urandom(objects[key]["Size"]))

    def delete(self, keys):
        for key in keys:
            self.s3.delete_object(Bucket=self.bucket, Key=key)

    def damage(self, keys):
        self.overwrite(sorted(keys)[::2])
        self.delete(sorted(keys)[1::2])

    def run(self, *blocks, succeeds=True):
        (folder := self.root / "shell").mkdir(exist_ok=True)
        env = os.environ | self.rclone.env | self.variables | {"TMPDIR": str(folder)}
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        command = ["sh", "-ec", "".join(blocks)]
        done = subprocess.run(
            command, cwd=folder, env=env, capture_output=True, errors="replace", timeout=300, check=False
        )
        assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
        return done.stdout

    def tierd(self, *words):
        result = tierd(self.capsys, *words)
        assert result.code == 0, result
        return result.out

    def check_records(self, url, *flags):
        for topic, sent in self.sent.items():
            found = self.tierd("cat", topic, "--include-deleted", "--remote", url, "-f", "%o %k\\n", *flags)
            assert found.splitlines() == [f"{item.offset} {item.key.decode()}" for item in sent]

    def check_archiving(self, url):
        daemon_ops.until(
            "no loss is reported", lambda: send_request(self.daemon.control, "copy", wait=True, roll=True).exit == 0
        )
        self.archive()
        self.check_records(url)
        self.tierd("verify", "--deep", "--remote", url)
        if self.mode != "watch":
            daemon_ops.read_back(self.daemon, "orders", self.sent["orders"])
        assert not self.daemon.status()["problems"]

    def add_copy(self):
        self.s3.create_bucket(Bucket=f"{self.bucket}-copy")
        self.variables |= {"TO": f"other:{self.bucket}-copy/logs", "TO_URL": f"s3://{self.bucket}-copy/logs/"}
        return self.variables["TO_URL"]


@pytest.fixture
def site(tmp_path, minio_server, rclone, capsys, monkeypatch):
    for name, value in {**minio_server.env, "AWS_ENDPOINT_URL": minio_server.endpoint}.items():
        monkeypatch.setenv(name, value)
    rclone.add_minio("other", minio_server.endpoint)
    with ExitStack() as stack:
        yield Site(stack, tmp_path, minio_server, rclone, capsys)


@pytest.mark.parametrize(
    ("mode", "host", "is_locked"),
    [
        ("own", "new", True),
        pytest.param("own", "old", False, marks=FULL),
        pytest.param("mirror", "new", False, marks=FULL),
        pytest.param("mirror", "old", True, marks=FULL),
        pytest.param("watch", "new", True, marks=WITH_KAFKA),
        pytest.param("watch", "old", False, marks=WITH_KAFKA),
    ],
)
def test_archive_is_put_back_with_later_uploads_and_erasures(site, mode, host, is_locked):
    if is_locked:
        site.lock()
    site.open(mode)
    site.archive()
    site.archive()
    site.note_time()
    erased = site.erase_first_cards()
    before = site.list_objects()
    segments = {key for key in before if not key.startswith("logs/tierd/")}
    metadata = {key: site.s3.head_object(Bucket=site.bucket, Key=key)["Metadata"] for key in segments}
    site.damage(segments)
    site.archive(is_damaged=True)
    site.daemon.stop()
    site.damage(before.keys() & site.list_objects().keys() - segments)
    site.damage([key for key in site.list_objects().keys() - before.keys() if key.startswith("logs/orders-")])

    assert "orders-19" in site.run(READ, *PUT_BACK)
    site.check_records(site.url)
    assert not site.list_objects().keys() & erased
    for key, values in metadata.items():
        assert values.items() <= site.s3.head_object(Bucket=site.bucket, Key=key)["Metadata"].items()

    if host == "old":
        site.daemon.start()
    else:
        site.start_host("second", site.url, "--recover", "--take-over")
    site.check_archiving(site.url)


@pytest.mark.parametrize("deleted_to", [25, pytest.param(5, marks=FULL)])
def test_archive_is_put_back_with_later_deletions_and_settings(site, deleted_to):
    site.open("own")
    site.archive()
    site.archive()
    site.note_time()
    site.archive()
    admin = AdminClient({"bootstrap.servers": site.daemon.address})
    for result in admin.delete_records([TopicPartition("orders", 0, deleted_to)]).values():
        result.result()
    del admin  # it would keep connecting to the stopped daemon
    daemon_ops.alter(site.daemon, "orders", retention_ms="123456789")
    daemon_ops.delete(site.daemon, "cards")
    site.daemon.stop()
    site.damage(site.list_objects())

    site.run(*PUT_BACK)
    site.start_host("second", site.url, "--recover", "--take-over")
    assert "cards" not in daemon_ops.topics(site.daemon)
    assert "123456789" in site.tierd("topics", "describe", "orders", "--json", *site.daemon.location_args)
    offsets = site.tierd("cat", "orders", "--remote", site.url, "-f", "%o\\n").split()
    assert list(map(int, offsets)) == list(range(deleted_to, 30))
    del site.sent["cards"]
    site.archive()
    site.tierd("verify", "--deep", "--remote", site.url)
    assert not site.daemon.status()["problems"]


def start_with_wal(site):
    site.open("own")
    site.daemon.stop()
    site.start_host("first", site.url, "--set", "remote.wal.interval.ms=1s")


def log_records(site):
    """Add records that only the WAL has."""
    for topic, sent in site.sent.items():
        start = sent[-1].offset + 1 if sent else 0
        sent += traffic.stream(topic, start, start + 10, 100)
        traffic.produce_confluent(site.daemon.address, topic, sent[-10:], **{"enable.idempotence": False})
    assert send_request(site.daemon.control, "copy", wait=True).exit == 0


@FULL
@pytest.mark.parametrize("has_erasure", [False, True])
def test_wal_is_put_back_with_its_later_objects(site, has_erasure):
    start_with_wal(site)
    log_records(site)
    site.archive()
    log_records(site)
    site.note_time()
    if has_erasure:
        site.tierd("erase", "cards", "--yes", *site.daemon.location_args)
        del site.sent["cards"]
    log_records(site)
    site.daemon.kill()
    site.damage([key for key in site.list_objects() if "/tierd/wal" in key])
    site.run(*PUT_BACK)
    site.start_host("second", site.url, "--recover", "--take-over")
    site.check_archiving(site.url)


@FULL
def test_copy_has_the_wal_and_follows_its_erasure(site):
    start_with_wal(site)
    url = site.add_copy()
    log_records(site)
    site.run(COPY)
    before = site.list_objects()
    site.tierd("erase", "cards", "--yes", *site.daemon.location_args)
    del site.sent["cards"]
    erased = before.keys() - site.list_objects().keys()
    site.run(PRUNE, COPY)
    assert erased
    assert not site.list_objects(f"{site.bucket}-copy").keys() & erased
    site.start_host("second", url, "--recover", "--take-over")
    site.check_archiving(url)


@FULL
def test_erasure_in_a_later_partition_is_repeated(site):
    site.lock()
    site.open("own")
    del site.sent["cards"]
    site.archive()
    site.note_time()
    site.sent["cards"] = []
    site.archive()
    site.archive()
    site.erase_first_cards()
    site.daemon.stop()
    site.delete(site.list_objects())
    site.run(*PUT_BACK)
    site.check_records(site.url)


@FULL
def test_erasure_of_a_partition_that_had_only_wal_records_is_repeated(site):
    """It had no head at that time, and the lock keeps the WAL objects with the erased records."""
    site.lock()
    start_with_wal(site)
    log_records(site)
    assert not any(key.startswith("logs/tierd/partitions/cards-") for key in site.list_objects())
    site.note_time()
    send_request(site.daemon.control, "erase", topic="cards")
    del site.sent["cards"]
    site.daemon.kill()
    site.delete(site.list_objects())
    site.run(*PUT_BACK)
    site.start_host("second", site.url, "--recover", "--take-over")
    assert site.daemon.partition("cards", 0)["log_start"] == 10
    assert not site.tierd("cat", "cards", "--include-deleted", "--remote", site.url)
    site.check_records(site.url)


@FULL
def test_erasure_of_kept_segments_is_repeated(site):
    def read_head():
        (key,) = (key for key in site.list_objects() if key.startswith("logs/tierd/partitions/cards-"))
        return json.load(site.s3.get_object(Bucket=site.bucket, Key=key)["Body"])

    site.open("own")
    site.archive()
    site.archive()
    daemon_ops.alter(site.daemon, "cards", retention_ms="1000", local_retention_ms="-2")
    daemon_ops.until("the expiry", lambda: read_head().get("log_start") == 20)
    daemon_ops.alter(site.daemon, "cards", retention_ms="-1")
    daemon_ops.until("the cancellation", lambda: read_head().get("kept_from") == 0)
    site.note_time()
    site.erase_first_cards()
    site.daemon.stop()
    site.check_records(site.url, "--as-of", site.variables["TIME"])
    site.delete(site.list_objects())
    site.run(*PUT_BACK)
    site.check_records(site.url)


@FULL
def test_only_damaged_segments_are_copied(site):
    """The ETag of a multipart upload is no MD5, so rclone has no checksum to compare."""
    site.open("own")
    site.daemon.stop()
    site.start_host("first", site.url, "--set", "remote.part.bytes=5MiB", "--set", "remote.compression=none")
    site.archive(size_bytes=800_000)
    site.note_time()
    before = site.list_objects()
    intact, damaged = (key for key, row in before.items() if key.endswith(".log") and "-" in row["ETag"])
    site.overwrite([damaged])
    site.archive(is_damaged=True)
    site.daemon.stop()

    site.run(*PUT_BACK)
    assert site.list_objects()[intact] == before[intact]
    site.daemon.start()
    site.check_archiving(site.url)


@pytest.mark.parametrize("mode", [pytest.param("own", marks=FULL), pytest.param("watch", marks=WITH_KAFKA)])
def test_archive_is_put_back_after_the_daemon_has_restarted_with_the_damage(site, mode):
    site.open(mode, WITHOUT_WAL)  # the daemon would repair such recent segments from it
    site.archive()
    site.archive()
    site.daemon.stop()
    site.note_time()
    site.damage([key for key in site.list_objects() if "/orders-" in key])
    site.daemon.start()
    site.archive(is_damaged=True)
    tierd(site.capsys, "verify", "--deep", "--heal", *site.daemon.location_args)
    site.daemon.stop()
    site.delete(["logs/tierd/archive.json"])
    if mode == "own":  # watch mode can upload the records again from Kafka
        found = tierd(site.capsys, "verify", "--deep", "--remote", site.url)
        site.variables["TIME"] = re.findall(r"--as-of (\S+Z)", found.out + found.err)[0]

    site.run(*PUT_BACK)
    site.daemon.start()
    site.tierd("verify", "--deep", *site.daemon.location_args)
    site.check_archiving(site.url)


def test_copy_follows_erasures_and_survives_damage_to_the_original(site):
    site.open("mirror")
    url = site.add_copy()
    site.archive()
    site.archive()
    site.run(COPY)
    erased = site.erase_first_cards()
    site.archive()
    site.daemon.stop()
    site.run(PRUNE)
    assert not site.list_objects(f"{site.bucket}-copy").keys() & erased

    site.overwrite([key for key in site.list_objects() if not key.endswith(".json")])
    assert "fell back" not in site.run(COPY, CHECK_COPY)
    site.overwrite([key for key in site.list_objects() if key.endswith("/0.json")])
    site.run(COPY, succeeds=False)
    site.delete(site.list_objects())
    site.run(COPY, succeeds=False)
    site.run(PRUNE, succeeds=False)
    site.check_records(url)
    site.start_host("second", url, "--recover", "--take-over")
    site.check_archiving(url)


@pytest.mark.parametrize("mode", [pytest.param("mirror", marks=FULL), pytest.param("watch", marks=WITH_KAFKA)])
def test_copy_is_complete_while_the_daemon_uploads(site, mode):
    site.open(mode, WITHOUT_WAL)  # it would have the records of the segments that are not copied
    url = site.add_copy()
    site.archive()
    is_done = threading.Event()

    def upload():
        while not is_done.is_set():
            site.archive()

    with ThreadPoolExecutor(1) as pool:
        uploading = pool.submit(upload)
        try:
            site.run(COPY)
        finally:
            is_done.set()
        uploading.result()
    assert "fell back" not in site.run(CHECK_COPY)

    site.archive()
    site.rclone.run("copy", "--ignore-times", *(f"{site.variables[side]}/tierd" for side in ("FROM", "TO")))
    result = tierd(site.capsys, "restore", "--remote", url, "--to", site.root / "to", "--json")
    restored = json.loads(result.out)
    assert (result.code, bool(restored["consistent"]["fallback_from_ms"])) == (1, True)
    assert all(10 <= row["log_end"] < len(site.sent["orders"]) for row in restored["partitions"])


@FULL
@pytest.mark.azure
def test_copy_to_azure_keeps_the_user_metadata(site, azurite_server, monkeypatch):
    container = azurite_server.create_container()
    site.rclone.add_azurite("azure", azurite_server)
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite_server.connection_string)
    url = f"az://{container}/logs/"
    site.variables |= {"TO": f"azure:{container}/logs", "TO_URL": url}
    site.open("mirror")
    for _ in range(2):
        site.archive()
        site.run(FOR_AZURE, COPY)
    site.daemon.stop()
    site.run(CHECK_COPY)
    manifest = next(key for key in site.list_objects() if key.endswith(".rsm-manifest"))
    with azurite_server.client() as client:
        assert "tierd_log_crc32c" in map(
            str.lower, client.get_blob_client(container, manifest).get_blob_properties().metadata
        )
    site.start_host("second", url, "--recover", "--take-over")
    site.check_archiving(url)


@FULL
def test_second_mirror_has_its_own_archive(site, monkeypatch):
    site.open("mirror")
    url = site.add_copy()
    site.archive()
    _, *words = shlex.split(SECOND_MIRROR.replace("kafka:9092", site.source.address).replace("$TO_URL", url))
    second = Daemon(site.root / "second")
    words[words.index("second")] = str(second.data)
    monkeypatch.setattr(second, "command", lambda: [sys.executable, "-m", "tierd", *words, "--listen", "127.0.0.1:0"])
    site.daemon = site.start(second)
    site.delete(site.list_objects())
    site.check_archiving(url)
    site.run(CHECK_COPY)

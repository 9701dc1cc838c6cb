"""With the configuration of `tierd init`, several times the disk's size passes through it, and no operator acts."""

import json
import random
import shutil
import struct
import time
import zlib
from dataclasses import dataclass
from datetime import datetime

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from broker.client import batch
from e2e.disks import connect, read_all
from kit.fault_injection import mounts
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon, run_tierd
from tierd.config.topic_settings import GIB, MIB

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

BYTES_PER_S = 20_000_000
RECORD_BYTES = 50_000
_NUMBER = struct.Struct(">q")


@dataclass(frozen=True)
class Size:
    partitions: int
    disk_bytes: int
    total_bytes: int
    settings: tuple[str, ...] = ()
    outage_s: int = 0
    """The outage lasts this long before a burst fills the disk, and a quarter of that afterwards."""


SMALL = Size(20, 96 * MIB, 200 * MIB, ("--set", "tierd.disk.reserve.bytes=12MiB"))
LARGE = Size(200, 2 * GIB, 10 * GIB, outage_s=120)


class InitializedDaemon(Daemon):
    @property
    def log(self):
        return self.data.parent.with_name("daemon.log")

    def list_events(self, message):
        """Return the time and the fields of each log line with this message."""
        lines = (json.loads(line) for line in self.log.read_text().split("\n")[:-1] if f'"{message}"' in line)
        return [(datetime.fromisoformat(line["time"]).timestamp(), line["fields"]) for line in lines]


class Load:
    """An idempotent producer that offers `BYTES_PER_S`, and does not catch up after a delay."""

    def __init__(self, address, partitions):
        settings = {"enable.idempotence": True, "linger.ms": 100, "message.timeout.ms": 0, "log_level": 0}
        self._producer = Producer({"bootstrap.servers": address, "queue.buffering.max.kbytes": 65_536, **settings})
        self._partitions = partitions
        self._padding = random.Random(0).randbytes(RECORD_BYTES - _NUMBER.size)
        self._due_s = 0
        self.sent = 0
        self.acknowledged = {}

    def run_briefly(self):
        """Send the records of a tenth of a second, as far as the producer's buffer takes them."""
        while (left_s := self._due_s - time.monotonic()) > 0:
            self._producer.poll(left_s)
        self._producer.poll(0)
        self._due_s = max(self._due_s + 0.1, time.monotonic())
        for _ in range(BYTES_PER_S // RECORD_BYTES // 10):
            value = _NUMBER.pack(self.sent) + self._padding
            try:
                self._producer.produce("t", value, partition=self.sent % self._partitions, on_delivery=self._record)
            except BufferError:
                return
            self.sent += 1

    def run_for(self, duration_s):
        end_s = time.monotonic() + duration_s
        while time.monotonic() < end_s:
            self.run_briefly()

    def run_to(self, total_bytes):
        while self.sent * RECORD_BYTES < total_bytes:
            self.run_briefly()
        assert self._producer.flush(300) == 0

    def _record(self, error, message):
        assert error is None, error
        self.acknowledged[message.partition(), message.offset()] = zlib.crc32(message.value())


def consume(address, partitions, count):
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g", "fetch.queue.backoff.ms": 10})
    consumer.assign([TopicPartition("t", number, 0) for number in range(partitions)])
    found = {}
    try:
        while len(found) < count:
            message = consumer.poll(120)
            assert message is not None
            assert message.error() is None
            found[message.partition(), message.offset()] = zlib.crc32(message.value())
    finally:
        consumer.close()
    return found


@pytest.fixture
def link(minio_server):
    proxy = TcpProxy("127.0.0.1", int(minio_server.endpoint.rpartition(":")[2]))
    yield proxy
    proxy.close()


@pytest.mark.parametrize(
    "size", [SMALL, pytest.param(LARGE, marks=[pytest.mark.chaos, pytest.mark.timeout(3600)])], ids=["small", "large"]
)
def test_writes_are_refused_only_because_of_an_outage(tmp_path, minio_bucket, link, size):
    bucket = minio_bucket.with_prefix(tmp_path.name).via_proxy(link.endpoint)
    with mounts.ext4(tmp_path / "disk", size.disk_bytes, "-b", "4096") as disk:
        data, etc = disk.path / "data", tmp_path / "etc"
        words = ["--dir", str(etc), "--data", str(data), "--remote", bucket.url, "--user", "root", *bucket.set_args]
        done = run_tierd("init", *words, *size.settings, env=bucket.env, timeout_s=60)
        assert done.returncode == 0, done.stderr
        extra = ["-c", str(etc / "tierd.toml"), "--set", "log.format=json", "--set", "http.address=127.0.0.1:0"]
        daemon = InitializedDaemon(data, extra=extra, env=bucket.env)
        try:
            run_through_outage(daemon.start(), link, size)
        finally:
            daemon.kill()


def run_through_outage(daemon, link, size):
    with connect(daemon) as client:
        assert client.create("t", size.partitions).error_code == 0
        assert client.create("burst").error_code == 0
    load = Load(daemon.address, size.partitions)
    started_s = time.time()
    load.run_to(size.total_bytes // 2)
    assert not daemon.list_events("append failed")
    assert "cannot write the WAL" not in daemon.log.read_text()

    link.cut()
    burst_end = 0
    cut_s, cut_count = time.time(), load.sent
    load.run_for(size.outage_s)
    while not (daemon.list_events("append failed") and daemon.status()["health"]["status"] == "failing"):
        load.run_briefly()
        with connect(daemon) as client:  # The throttle delays each connection, so one alone would take very long.
            if (response := client.produce("burst", batch(1, size=900_000))).error_code == 0:
                burst_end = response.base_offset + 1
    load.run_for(size.outage_s / 4)
    free_bytes = shutil.disk_usage(daemon.data).free

    link.restore()
    restored_s = time.time()
    load.run_to(0)
    until("the end of the outage", lambda: daemon.status()["health"]["status"] == "ok", timeout_s=300)
    recovered_s, recovered_count = time.time(), load.sent
    load.run_to(size.total_bytes)
    ended_s = time.time()
    refused_s = [time_s for time_s, _ in daemon.list_events("append failed")]
    assert refused_s[-1] < recovered_s

    assert len(load.acknowledged) == load.sent
    assert consume(daemon.address, size.partitions, load.sent) == load.acknowledged
    with connect(daemon) as client:
        assert read_all(client, "burst", 0, burst_end) == list(range(burst_end))
    segment_sizes = sorted(fields["bytes"] for _, fields in daemon.list_events("segment uploaded"))
    assert segment_sizes[len(segment_sizes) // 2] > MIB
    figures = {
        "records": load.sent,
        "MB/s before the outage": cut_count * RECORD_BYTES / (cut_s - started_s) / 1e6,
        "s of outage": restored_s - cut_s,
        "MiB free at the refusal": free_bytes / MIB,
        "refused batches": len(refused_s),
        "s from the outage's end to the last refusal": refused_s[-1] - restored_s,
        "s from the outage's end to ok": recovered_s - restored_s,
        "MB/s afterwards": (load.sent - recovered_count) * RECORD_BYTES / (ended_s - recovered_s) / 1e6,
        "s to consume": time.time() - ended_s,
        "segments": len(segment_sizes),
        "MiB in the smallest": segment_sizes[0] / MIB,
        "MiB in the median": segment_sizes[len(segment_sizes) // 2] / MIB,
    }
    print(*(f"{value:10.1f} {name}" for name, value in figures.items()), sep="\n")

"""Replays and comparisons that include the write-ahead log."""

import json
import time
from unittest.mock import patch

import pytest

from e2e.test_restore import position
from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import produce
from kit.harnesses.wal_recovery import WalArchive
from kit.servers import kafka
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.base.errors import DiskFull
from tierd.recovery.restore.restorer import Restorer

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("broker") / "data", extra=transactions.SMALL, warm=True)
    yield daemon.start()
    daemon.kill()


@pytest.fixture
def wal(tmp_path):
    archive = WalArchive(in_folder(tmp_path / "bucket").bucket)
    archive.now_ms = int(time.time() * 1000) - 600_000
    return archive


def replay(capsys, wal, address, target, *words, code=0):
    words = "--remote", wal.bucket.url, "--bootstrap", address, "--to-topic", target, "--timeout", "60s", *words
    done = tierd(capsys, "replay", "t", "--json", *words)
    assert done.code == code, done
    return json.loads(done.out)


def read_values(address, topic):
    return [record.value for record in Target(address).read(topic).get(0, ())]


def check_repeated_replay(capsys, wal, address):
    wal.fill()
    wal.logs[0].append(b"open", producer=1)
    wal.fill()
    assert replay(capsys, wal, address, "logged")["records"] == 3
    wal.roll(wal.logs[0])
    wal.logs[0].end_transaction(1)
    wal.fill()
    wal.commit(2)
    assert replay(capsys, wal, address, "logged", "--groups")["records"] == 4
    wal.roll()
    assert replay(capsys, wal, address, "logged")["records"] == 0
    until("the records are committed", lambda: read_values(address, "logged") == [b"v0", b"open", b"v2", b"v4"])
    assert Target(address).committed("g", "logged") == {0: Target(address).read("logged")[0][2].offset}


@pytest.mark.full
def test_repeated_replay_sends_each_record_once(capsys, wal, broker):
    check_repeated_replay(capsys, wal, broker.address)


def test_lost_offsets_end_a_replay_unless_skipped(capsys, wal, broker):
    keys = [wal.fill() for _ in range(3)]
    wal.bucket.store.delete([keys[1]])
    assert replay(capsys, wal, broker.address, "gap", code=1)["records"] == 2
    found = replay(capsys, wal, broker.address, "gap", "--skip-missing", code=1)
    assert found["records"] == 2
    assert "transactions may be incomplete" in found["wal"]["warnings"][0]


def test_unknown_end_fails_a_replay(capsys, wal, broker, tmp_path):
    wal.fill()
    (tmp_path / "bucket" / wal.fill()).write_bytes(b"corrupt")
    found = replay(capsys, wal, broker.address, "unknown", code=1)
    assert (found["records"], found["complete"]) == (2, False)


@pytest.mark.full
def test_consistent_restore_resumes_at_its_cut_after_the_wal_became_segments(capsys, broker, tmp_path):
    def restore(*words):
        words = "--remote", mirror.remote, "--to", tmp_path / "restored", "--topic", "orders", *words
        return json.loads(tierd(capsys, "restore", "--consistent", "--json", *words).out)

    def has_records_and_group(found):
        return [row["log_end"] for row in found.get("partitions", ())] == [10] and found["groups"]

    Target(broker.address).create("orders")
    produce(broker.address, "orders", 10)
    commit(broker.address, "app", {"orders": 4})
    mirror = MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=broker.address, warm=True)
    mirror.extra = ["--set=remote.wal.interval.ms=1s"]
    try:
        mirror.start()
        until("the WAL has a recovery point", lambda: has_records_and_group(restore("--dry-run")))
        with patch.object(Restorer, "_write_checkpoints", side_effect=DiskFull("interrupted")):
            assert restore()["error"] == "interrupted"
        produce(broker.address, "orders", 5)
        daemon_ops.copy(mirror, roll=True)
    finally:
        mirror.kill()
    found = restore()
    assert found["ok"]
    assert has_records_and_group(found)
    assert found["wal"]["partitions"][0]["stop"] == 10


@pytest.mark.kafka
@pytest.mark.full
def test_kafka_opens_a_restore(capsys, wal, tmp_path):
    wal.fill()
    wal.roll(wal.logs[0])
    for producer, value in enumerate((b"committed", b"aborted", b"open")):
        wal.logs[0].append(value, producer=producer)
    wal.logs[0].end_transaction(0)
    wal.logs[0].end_transaction(1, commits=False)
    wal.fill()
    wal.commit(2)
    with kafka.formatted(tmp_path / "kafka") as broker:
        assert tierd(capsys, "restore", "--remote", wal.bucket.url, "--to", broker.data, "--kafka").code == 0
        address = broker.start().address
        assert position(address, "g", "t") == {"t": 2}
        assert read_values(address, "t") == [b"v0", b"committed", b"v6"]
        assert broker.recovered_nothing(3)
        broker.kill()

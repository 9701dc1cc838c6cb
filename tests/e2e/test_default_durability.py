"""What a daemon without any setting keeps through a lost host, a wrong limit and a deletion."""

import json
import shutil
import time
from dataclasses import replace

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.config.topic_settings import DAY_MS

pytestmark = pytest.mark.e2e

SENT = list(traffic.stream("t", 0, 1000, 200))


@pytest.fixture
def url(tmp_path):
    return f"file:{tmp_path / 'bucket'}"


def count_recoverable(capsys, url):
    result = tierd(capsys, "cat", "t", "--remote", url, "--include-deleted", "--json")
    assert result.code == 0, result
    return len(result.out.splitlines())


def test_records_outlive_their_host_and_are_compressed(tmp_path, url):
    (tmp_path / "lost").mkdir()
    with running(tmp_path / "lost" / "data", url) as daemon:
        traffic.produce_confluent(daemon.address, "t", SENT)
        assert daemon.stop() == 0
    shutil.rmtree(tmp_path / "lost")
    with running(tmp_path / "data", url, "--recover", "--take-over") as daemon:
        daemon_ops.read_back(daemon, "t", SENT)
    (manifest,) = (tmp_path / "bucket").rglob("*.rsm-manifest")
    assert json.loads(manifest.read_text())["compression"]


@pytest.mark.parametrize("lag", ["0", str(DAY_MS)])
def test_records_are_uploaded_before_they_expire(tmp_path, url, capsys, lag):
    old_ms = time.time_ns() // 1_000_000 - 3 * DAY_MS
    with running(tmp_path / "data", url, "--set=log.retention.check.interval.ms=200") as daemon:
        daemon_ops.create(daemon, "t", tierd_copy_lag_ms=lag)
        traffic.produce_confluent(daemon.address, "t", [replace(message, timestamp_ms=old_ms) for message in SENT])
        daemon_ops.alter(daemon, "t", retention_ms=str(DAY_MS))
        daemon_ops.until("the records expire", lambda: daemon.partition("t")["log_start"] == len(SENT))
        daemon_ops.copy(daemon)
        assert count_recoverable(capsys, url) == len(SENT)


@pytest.mark.parametrize("transaction", [None, "committed", "open"])
def test_records_are_uploaded_before_their_topic_is_deleted(tmp_path, url, capsys, transaction):
    with running(tmp_path / "data", url, "--set=remote.head.interval.ms=1h") as daemon:
        traffic.produce_confluent(daemon.address, "t", SENT)
        if transaction is not None:
            producer = Producer({"bootstrap.servers": daemon.address, "transactional.id": "app"})
            producer.init_transactions(60)
            producer.begin_transaction()
            producer.produce("t", b"last")
            assert producer.flush(60) == 0
            if transaction == "committed":
                producer.commit_transaction(60)
        daemon_ops.delete(daemon, "t")
        assert "t" not in daemon_ops.topics(daemon)
        daemon_ops.until("the bucket shows the deletion", lambda: tierd(capsys, "cat", "t", "--remote", url).code == 2)
        assert count_recoverable(capsys, url) == len(SENT) + (transaction == "committed")
        assert daemon.status()["problems"] == []


@pytest.mark.parametrize("offset", [400, len(SENT)])
def test_records_are_uploaded_although_a_client_deletes_them(tmp_path, url, capsys, offset):
    with running(tmp_path / "data", url) as daemon:
        traffic.produce_confluent(daemon.address, "t", SENT)
        admin = AdminClient({"bootstrap.servers": daemon.address})
        (deletion,) = admin.delete_records([TopicPartition("t", 0, offset)]).values()
        assert deletion.result(60).low_watermark == offset
        daemon_ops.copy(daemon, roll=True)
        assert count_recoverable(capsys, url) == len(SENT)


def test_topic_is_deleted_while_the_bucket_is_unavailable(tmp_path, url):
    with running(tmp_path / "data", url) as daemon:
        traffic.produce_confluent(daemon.address, "t", SENT)
        (tmp_path / "bucket").rename(tmp_path / "unmounted")
        daemon_ops.delete(daemon, "t")
        assert "t" not in daemon_ops.topics(daemon)
        assert "deleting records that could not be uploaded" in daemon.log.read_text()

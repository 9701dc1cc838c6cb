"""Whatever goes by time uses the records' timestamps, although the batch's header claims an older one."""

import json
import struct
import time

import pytest
from crc32c import crc32c

from broker.client import offsets_of
from e2e.disks import connect
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e


def encode_with_max_timestamp(times_ms, claimed_ms):
    raw = bytearray(encode_batch([Record(offset, time_ms, None, b"v") for offset, time_ms in enumerate(times_ms)]))
    struct.pack_into(">q", raw, 35, claimed_ms)
    struct.pack_into(">I", raw, 17, crc32c(raw[21:]))
    return bytes(raw)


def test_new_records_under_an_old_header_are_kept_and_found(tmp_path, capsys):
    """KafkaJS writes such a header if only some messages have an explicit timestamp."""
    now_ms, url = time.time_ns() // 1_000_000, f"file:{tmp_path / 'bucket'}"
    old_ms, recent_ms = now_ms - 3 * DAY_MS, now_ms - HOUR_MS
    with running(tmp_path / "data", url, "--set=log.retention.check.interval.ms=200") as daemon:
        with connect(daemon) as client:
            for topic, limit_ms in (("t", -1), ("limited", DAY_MS), ("old", DAY_MS)):
                daemon_ops.create(daemon, topic, retention_ms=str(limit_ms))
                times_ms = [old_ms] if topic == "old" else [old_ms, now_ms, now_ms]
                assert client.produce(topic, encode_with_max_timestamp(times_ms, old_ms)).error_code == 0
            daemon_ops.copy(daemon, roll=True)
            daemon_ops.until("retention has been applied", lambda: daemon.partition("old")["log_start"] or None)
            assert offsets_of(client.fetch("limited", 0).records) == [0, 1, 2]
            assert client.list_offsets("t", recent_ms).offset == 1
        assert daemon.stop() == 0
    assert tierd(capsys, "cat", "t", "--remote", url, "--since", "1h", "-f", "%o ").out.split() == ["1", "2"]
    words = "restore", "--remote", url, "--topic", "t", "--to", tmp_path / "restored", "--until", recent_ms, "--json"
    (restored,) = json.loads(tierd(capsys, *words).out)["partitions"]
    assert restored["log_end"] <= 1

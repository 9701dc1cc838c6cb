"""What `config check`, the log and `status` say while a wrong retention limit is set and taken back."""

import json
import time
from dataclasses import replace

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.config.topic_settings import DAY_MS

pytestmark = pytest.mark.e2e

QUICK = ("--set", "log.retention.check.interval.ms=200", "--set", "remote.head.interval.ms=100")
RIGHT = ("--set", "retention.ms=365d")
WRONG = ("--set", "retention.ms=12m")


def archive_old_records(daemon):
    """Archive offsets 0 to 29, and leave 30 to 39 in the active segment."""
    old_ms = time.time_ns() // 1_000_000 - 3 * DAY_MS
    messages = [replace(message, timestamp_ms=old_ms) for message in traffic.stream("t", 0, 40, 100)]
    daemon_ops.create(daemon, "t")
    traffic.produce_confluent(daemon.address, "t", messages[:30])
    daemon_ops.copy(daemon, roll=True)
    traffic.produce_confluent(daemon.address, "t", messages[30:])


def wait_for_state(daemon, state):
    def has_state():
        rows = daemon.status()["deleted_records"] or ()
        return [(row["state"], row["ranges"]) for row in rows] == [(state, [[0, 0, 40]])]

    daemon_ops.until(state, has_state)
    daemon_ops.copy(daemon)


def test_wrong_limit_is_announced_and_its_deletes_are_shown(tmp_path, capsys):
    data, url = tmp_path / "data", f"file:{tmp_path / 'bucket'}"

    def check(*words):
        result = tierd(capsys, "config", "check", "--data", data, "--remote", url, *words)
        assert result.code == 0
        return result

    def status(*words):
        return " ".join(tierd(capsys, "status", *words).out.split())

    with running(data, url, *QUICK, *RIGHT) as daemon:
        archive_old_records(daemon)
        daemon_ops.until("the record of the limits", lambda: "from 365 days to 12 minutes" in check(*WRONG).err)
        assert check(*RIGHT).err == check().err == ""
        assert "nothing is beyond it yet" in check("--set", "retention.ms=30d").err
        assert daemon.stop() == 0
    assert "topic t: retention" not in daemon.log.read_text()
    (change,) = json.loads(check(*WRONG, "--json").out)["retention"]["changes"]
    assert (change["offsets"], change["delete_delay_ms"]) == (40, DAY_MS)
    assert change["remote_bytes"] == change["archived_bytes"] > change["never_uploaded_bytes"] == 0
    assert "cannot be taken back" in check(*WRONG, "--set", "tierd.delete.delay.ms=0").err

    with running(data, url, *QUICK, *WRONG) as daemon:
        wait_for_state(daemon, "expired")
        assert daemon.log.read_text().count("from 365 days to 12 minutes; this expires 40 offsets") == 1
        assert check(*WRONG).err == ""
        assert daemon.status()["health"]["status"] == "ok"
        assert daemon.stop() == 0
    for where in (("--data", data), ("--remote", url)):
        assert "t: offsets 0 to 39 of partition 0 have expired and will be removed after 2" in status(*where)

    with running(data, url, *QUICK, *RIGHT) as daemon:
        wait_for_state(daemon, "kept")
        for where in (("--data", data, "--topic", "t"), ("--remote", url)):
            assert "t: offsets 0 to 39 of partition 0 have expired, but are kept" in status(*where)
        daemon_ops.until("a preview of the kept records", lambda: "archived (100.0%)" in check(*WRONG).err)


@pytest.mark.full
def test_recovery_logs_what_its_limit_expires(tmp_path):
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "lost", url, *QUICK) as daemon:
        archive_old_records(daemon)
        assert daemon.stop() == 0
    with running(tmp_path / "new", url, "--recover", "--take-over", *QUICK, *WRONG) as daemon:
        wait_for_state(daemon, "expired")
    assert "12 minutes, and this host has no record of the previous limit; this expires 40" in daemon.log.read_text()

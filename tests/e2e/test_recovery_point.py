"""A mirror's recovery point in `tierd status`, on the page and in the metrics, and what holds it back."""

import json
import re
from urllib.request import urlopen

import pytest
from confluent_kafka import Producer

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import WITHOUT_WAL, running
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.base.clock import format_utc

pytestmark = pytest.mark.e2e


def await_cause(mirror, cause):
    def probe():
        mirror.run_command("copy", "--wait")  # it writes the node report
        row = mirror.status()["recovery_point"]
        return row if row["cause"] == cause else None

    return daemon_ops.until(f"the cause is {cause}", probe)


def get(mirror, path):
    with urlopen(daemon_ops.http_url(mirror, path)) as response:
        return response.read().decode()


def test_every_view_shows_the_time_that_a_restore_chooses(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "source", None) as source:
        daemon_ops.fill(source, "orders", 1)
        mirror = MirrorDaemon(
            tmp_path / "data", url, extra=["--set=http.address=127.0.0.1:0", WITHOUT_WAL], bootstrap=source.address
        )
        try:
            daemon_ops.copy(mirror.start(), roll=True)
            assert await_cause(mirror, "next report")["state"] == "available"
            producer = Producer({"bootstrap.servers": source.address, "transactional.id": "t"})
            producer.init_transactions()
            producer.begin_transaction()
            producer.produce("orders", b"x")
            producer.flush()
            time_ms = await_cause(mirror, "pinned")["time_ms"]
            producer.commit_transaction()
            del producer
            assert await_cause(mirror, "active")["time_ms"] == time_ms
            (value,) = re.findall(r"\ntierd_recovery_point_timestamp_seconds (\S+)", get(mirror, "/metrics"))
            assert float(value) == time_ms / 1000
            page = get(mirror, "/")
            assert page.index("Recovery point") < page.index("held back by orders-0") < page.index("Archive lag")
        finally:
            mirror.kill()
    for location in (mirror.location_args, ("--remote", url)):
        row = json.loads(tierd(capsys, "status", "--json", *location).out)["recovery_point"]
        assert (row["time_ms"], row["topic"], row["cause"]) == (time_ms, "orders", "active")
        assert format_utc(time_ms) in tierd(capsys, "status", *location).out.splitlines()[1]
    restore = tierd(capsys, "restore", "--remote", url, "--to", tmp_path / "new", "--consistent", "--dry-run")
    assert format_utc(time_ms) in restore.out
    (tmp_path / "bucket").rename(tmp_path / "moved")
    assert "\nRecovery point: none (" in tierd(capsys, "status", *mirror.location_args).out

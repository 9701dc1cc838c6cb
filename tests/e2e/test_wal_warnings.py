"""What `pause`, `topics delete` and the health say about topics that depend on the write-ahead log."""

import pytest

from broker.client import batch
from e2e.disks import connect, health, sets, tierd
from kit.harnesses.daemon_ops import until

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    root = tmp_path_factory.mktemp("wal-warnings")
    extra = sets(remote_wal_interval_ms="1000", http_address="127.0.0.1:0")
    with tierd(root / "data", state=root / "state", remote=root / "bucket", extra=extra) as daemon:
        with connect(daemon) as client:
            client.create("plain")
            assert client.create("durable", tierd_acks_durability="bucket").error_code == 0
            assert client.produce("durable", batch(), timeout=60_000).error_code == 0
        yield daemon


def test_pause_warns_and_degrades_the_health_while_it_refuses_writes(daemon):
    assert daemon.run_command("pause", "--dry-run").stderr.endswith("until `tierd resume`: durable\n")
    assert health(daemon)["status"] == "ok"
    assert daemon.run_command("pause").stderr.endswith("until `tierd resume`: durable\n")
    with connect(daemon) as client:
        assert client.produce("durable", batch(), timeout=100).error_code != 0
        assert client.produce("plain", batch()).error_code == 0
        (problem,) = daemon.status()["problems"]
        assert (problem["kind"], problem["topic"]) == ("waiting", "durable")
        assert health(daemon)["status"] == "degraded"
        rows = [line.split() for line in daemon.run_command("status").stdout.splitlines()]
        assert [row[-1] for row in rows if row[:1] == ["durable"]] == ["problem"]
        daemon.run_command("resume")
        until("a write", lambda: client.produce("durable", batch()).error_code == 0)
    until("the health", lambda: health(daemon)["status"] == "ok")

"""A daemon with an unsafe setting turns off only what is unsafe, reports a problem, and keeps archiving."""

import pytest

from broker.client import batch
from e2e.disks import connect
from kit.servers.daemon import running
from tierd.testing import ServerStartFailed, run_daemon

pytestmark = pytest.mark.e2e


def list_refusals(daemon):
    return [row["detail"] for row in daemon.status()["problems"] if row["kind"] == "setting"]


def test_retention_without_a_unit_deletes_nothing(tmp_path):
    file = tmp_path / "tierd.toml"
    file.write_text("[defaults]\nretention.ms = 365")
    with running(tmp_path / "data", f"file:{tmp_path}/bucket", "-c", str(file)) as daemon:
        with connect(daemon) as client:
            client.create("t")
            assert client.produce("t", batch(5)).error_code == 0
        daemon.run_command("copy", "--roll", "--wait")
        assert daemon.partition("t")["copied_to"] == 5
        assert "nothing expires" in daemon.run_command("retention", "--within", "365d").stdout
        (detail,) = list_refusals(daemon)
        assert detail.startswith("defaults.retention.ms = 365: ")
        assert detail in daemon.log.read_text()
        assert daemon.status()["health"] == {"status": "degraded", "reasons": [f"settings: {detail}"]}

        file.write_text('remote.requests.per.second = 900\n[defaults]\nretention.ms = "365d"\nretention.bytes = 9')
        reloaded = daemon.run_command("config", "reload", expect=2)
        assert "changed: remote.requests.per.second" in reloaded.stdout
        assert "refused: defaults.retention.bytes = 9: " in reloaded.stderr
        assert list_refusals(daemon)[0] == detail  # the corrected limit needs a restart
        assert len(list_refusals(daemon)) == 2


def test_test_daemon_does_not_run_with_other_settings_than_it_was_given():
    with pytest.raises(ServerStartFailed, match="add a unit"), run_daemon(settings={"retention.ms": 1000}):
        pass

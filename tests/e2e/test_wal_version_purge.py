"""A sweep without any option purges the old versions of the write-ahead log from a real versioned bucket."""

import pytest

from compat.versioned_bucket import VersionedInstallation
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from tierd.config.topic_settings import DAY_MS

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SENT = list(traffic.stream("t", 0, 100, 200))


def test_sweep_purges_only_the_old_versions_of_the_wal(tmp_path, minio_server, capsys):
    installation = VersionedInstallation(tmp_path, capsys=capsys)
    url, env = installation.url, minio_server.env | {"AWS_ENDPOINT_URL": minio_server.endpoint}

    def list_keys():
        return [version["Key"] for version in bucket.list_versions()]

    with installation.connect(minio_server) as bucket:
        with running(tmp_path / "data", url, env=env) as daemon:
            traffic.produce_confluent(daemon.address, "t", SENT)
            daemon_ops.until("the records are logged", lambda: tierd(capsys, "cat", "t", "--remote", url).out or None)
            daemon_ops.copy(daemon, roll=True)
            daemon_ops.create(daemon, "later")
            traffic.produce_confluent(daemon.address, "later", SENT)
            assert daemon.stop() == 0
        covered, *needed = (key for key in list_keys() if "/wal/" in key)
        bucket.delete(covered)  # as the daemon does after 15 minutes
        bucket.save()
    with installation.connect(minio_server) as bucket:
        bucket.load(2 * DAY_MS)
        before = list_keys()
        with running(tmp_path / "data", url, env=env) as daemon:
            swept = tierd(capsys, "sweep", "--data", tmp_path / "data", "--json")
            assert (swept.code, daemon.status()["problems"]) == (0, []), swept
        after = list_keys()
        assert (before.count(covered), after.count(covered)) == (2, 0), swept
        assert needed
        assert all(after.count(key) >= before.count(key) for key in before if key != covered)
        for topic in ("t", "later"):
            assert len(tierd(capsys, "cat", topic, "--remote", url).out.splitlines()) == len(SENT)

"""A real daemon extends the key index in its child process."""

import pytest

from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

SCHEDULE = ("--set", "remote.index.topics=t", "--set", "remote.index.interval.ms=1s")


def test_the_daemon_indexes_only_the_chosen_topic(tmp_path, remote_bucket):
    with running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, *SCHEDULE) as daemon:
        for topic in ("other", "t"):
            daemon_ops.fill(daemon, topic, 1)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.until("an object of the key index", lambda: remote_bucket.glob("tierd/index/t-*.keys") or None)
        assert not remote_bucket.glob("tierd/index/other-*")

"""Prepares a daemon's directories once, and serves them repeatedly with an empty read cache."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from bench.archive import topics
from bench.archive.testbed import Testbed
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon
from tierd.config.state_files import CACHE


def archive_and_evict(testbed: Testbed, name: str) -> None:
    """Leave the whole workload in the bucket under *name*, and none of it on disk."""
    with serve(testbed, name) as daemon:
        topics.create_topic(daemon, testbed.workload)
        testbed.workload.produce(daemon.address)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        topics.check_offsets(daemon, testbed.workload, "local_start")


@contextmanager
def serve(testbed: Testbed, name: str, *arguments: str) -> Iterator[Daemon]:
    """Like `Testbed.serve`, but stop the daemon cleanly and delete its read cache afterwards."""
    with testbed.serve(name, *arguments) as daemon:
        yield daemon
        topics.stop_cleanly(daemon)
    shutil.rmtree(daemon_ops.state_dir_of(daemon) / CACHE)

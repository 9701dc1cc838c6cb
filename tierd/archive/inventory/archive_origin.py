"""Tells whether an archive follows a Kafka cluster, so that a recovery of it ends at a cut. Blocking."""

from tierd.archive.wal.presence import read_last_run
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.store_factory import Bucket


def has_recovery_points(bucket: Bucket) -> bool:
    """Return whether the archive's last writer is one that publishes recovery points: a mirror, or watch mode.

    The points that such a writer has left do not cover what own mode has added since. An unreadable report counts, so
    that damage makes a recovery fail instead of making it inexact. Raises the bucket's errors.
    """
    if last_run := read_last_run(bucket):
        return last_run[0].mirror
    unreadable: dict[int, str] = {}
    reports = list(read_nodes(bucket.store, bucket.keys, unreadable.__setitem__))
    return bool(unreadable) or any(report.recovery_points is not None for report in reports)

"""What the rewriter must read from the archive of a Kafka cluster, in mirror and watch mode. Blocking."""

from collections.abc import Container, Iterable

from tierd.config.topic_settings import DAY_MS
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket
from tierd.status.recovery_point import RecoveryState

RETIRED_AFTER_MS = 7 * DAY_MS


def read_recovery_point_ms(reader: RecoveryReader, scanned: Iterable[ArchivedTopic]) -> int | None:
    """Return the time that a consistent recovery would reach, or None if it is refused. Raises the bucket's errors."""
    status = reader.read(scanned)
    return status.time_ms if status.state is RecoveryState.AVAILABLE else None


def explain_outdated_node(
    bucket: Bucket, live_brokers: Container[int], now_ms: int, *, erases_keys: bool = False
) -> str | None:
    """Name a node that may be unable to read a rewritten partition, or to erase keys. Raises RemoteUnavailable.

    A stopped node counts too, unless its broker has left the cluster and it has not reported for `RETIRED_AFTER_MS`.
    If it returns after that, it refuses the rewritten partitions until it is upgraded.
    """
    unreadable: dict[int, str] = {}
    for report in read_nodes(bucket.store, bucket.keys, unreadable.__setitem__):
        is_retired = report.node not in live_brokers and now_ms - report.written_ms > RETIRED_AFTER_MS
        if not (report.erases_keys if erases_keys else report.reads_rewrites) and not is_retired:
            ability = "erase keys" if erases_keys else "read rewritten segments"
            return (
                f"node {report.node} last ran a release that cannot {ability}; upgrade it, or if it is "
                f"retired, delete {bucket.keys.node(report.node)} from the bucket"
            )
    node = min((node for node in unreadable if node in live_brokers), default=None)
    return None if node is None else f"the release of node {node} is unknown until it replaces its unreadable report"

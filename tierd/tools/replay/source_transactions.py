"""Recognizes the topics that had transactions, so that their readers are used to commit markers. Blocking."""

from collections.abc import Sequence

from tierd.archive.records.events import UNREADABLE
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.segments.open_transactions import read_producers
from tierd.remote.store_factory import Bucket


def had_transactions(bucket: Bucket, logs: Sequence[PartitionLog]) -> bool:
    """Return whether the newest segments of a topic prove that it had a transaction. It takes at most one request.

    A wrong False is harmless, since plain records suit every reader. Raises RemoteUnavailable.
    """
    last = None
    for log in sorted(logs, key=lambda log: log.log_end):
        for last in (row.remote for row in log.segments.tail.rows if row.remote.size_bytes):
            if last.layout.transaction is not None:
                return True
    try:
        producers = [] if last is None else read_producers(bucket, last)
    except UNREADABLE:
        return False
    return any(entry.coordinator_epoch is not None or entry.txn_first_offset is not None for entry in producers)

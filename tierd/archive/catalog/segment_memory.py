"""Sizes the memory that work on all segments of one partition needs, before their rows are read."""

from collections.abc import Iterable

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.memory import Reservation

_SEGMENT_BYTES = 4096
"""The approximate memory for one segment's catalog row, head entry and listed objects."""


def reserve_for_segments(bucket: Bucket, catalog: Catalog, *parts: PartitionId) -> Reservation:
    """Reserve memory for the metadata of all segments of *parts*. Blocks until it is available."""
    return bucket.transfers.memory.reserve(_SEGMENT_BYTES * sum(map(catalog.count_segments, parts)))


def count_partitions_at_once(bucket: Bucket, lengths: Iterable[int]) -> int:
    """Return how many partitions, with these numbers of segments, fit into half of the memory budget together.

    This is for work that cannot hold a reservation, because it spans several tasks or reserves buffers itself.
    """
    return max(1, bucket.transfers.memory.limit_bytes // 2 // (_SEGMENT_BYTES * max([1, *lengths])))

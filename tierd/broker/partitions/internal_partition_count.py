"""Finds the partition count of an internal topic that the registry does not have.

Its last partitions may be lost, or on another Kafka broker. With a wrong count, the coordinators would look for each
group and transactional id in the wrong partition.
"""

import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice

from tierd.base.errors import TierdError
from tierd.broker.common.key_partitioner import partition_of
from tierd.storage.format.records import iter_records
from tierd.storage.log.log import Log

_SAMPLED_BATCHES = 100
_KEY_PREFIX = struct.Struct(">hH")
"""Every key begins with its type, and the length of the group id or transactional id that follows."""


def infer_partition_count(logs: Mapping[int, Log], configured: int, *, has_empty_disk: bool) -> int:
    """Return the most likely count with which the ids in *logs* hash to their partitions. Blocking."""
    least = max(logs) + 1
    may_be_incomplete = len(logs) < least or has_empty_disk
    ids = {(name, number) for number, local_log in logs.items() for name in _sample_ids(local_log)}
    preferred = max(configured, least) if may_be_incomplete else least
    candidates = (preferred, *range(least, least + configured))
    fitting = (count for count in candidates if all(partition_of(name, count) == number for name, number in ids))
    return next(fitting, least)


def _sample_ids(local_log: Log) -> Iterator[str]:
    with suppress(TierdError, OSError, struct.error, UnicodeDecodeError):  # the coordinator reports a corrupt log
        for header, batch in islice(local_log.batches(local_log.local_start), _SAMPLED_BATCHES):
            record = None if header.control else next(iter_records(batch, header, str(local_log.name)), None)
            if record is not None and record.key is not None:
                _, length = _KEY_PREFIX.unpack_from(record.key)
                yield bytes(record.key[_KEY_PREFIX.size :][:length]).decode()

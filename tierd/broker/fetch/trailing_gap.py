"""Lets a consumer pass a gap at the end of a log.

Only a batch advances a consumer's position. One that reads up to the end offset before it writes, as Kafka Streams does
with a changelog, would otherwise wait forever. It gets an empty batch, like those that compaction leaves.
"""

import os
from functools import partial

from tierd.base.files import open_memory_file
from tierd.broker.partitions.partition import Partition
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.batch_rewrite import rebuild_batch
from tierd.storage.format.records import Record
from tierd.storage.view import EMPTY_SLICE, FileSpan, LogSlice

_UNKNOWN = -1


def read_trailing_gap(partition: Partition, empty_to: int | None) -> LogSlice:
    """Return an empty batch at the last offset if that is lost. Call it if no batch follows a consumer's position.

    A remote read may have found no records before offset *empty_to*. Raises OSError.
    """
    local_log, end = partition.log, partition.log.log_end
    is_final = local_log.last_stable == end and not local_log.may_lag and not local_log.found_gaps
    gaps = (*local_log.gaps, *(partition.remote.accepted if partition.remote else ()))
    if not is_final or end not in (empty_to, *(stop for _, stop in gaps)):
        return EMPTY_SLICE
    header = parse_header(encode_batch([Record(end - 1, _UNKNOWN, None, None)], leader_epoch=_UNKNOWN))
    batch = rebuild_batch(header, [])
    with open_memory_file() as file:
        file.write(batch)
        fd = os.dup(file.fileno())
    return LogSlice((FileSpan(fd, 0, len(batch)),), len(batch), (), on_release=partial(os.close, fd))

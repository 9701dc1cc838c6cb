"""Lets a consumer pass a gap at the end of a log.

Only a batch advances a consumer's position. One that reads up to the end offset before it writes, as Kafka Streams does
with a changelog, would otherwise wait forever. It gets an empty batch, like those that compaction leaves.
"""

import os
from functools import partial

from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.batch_rewrite import rebuild_batch
from tierd.storage.format.records import Record
from tierd.storage.log.log import Log
from tierd.storage.view import EMPTY_SLICE, FileSpan, LogSlice

_UNKNOWN = -1


def read_trailing_gap(local_log: Log) -> LogSlice:
    """Return an empty batch at the last offset if that is lost. Call it if no batch follows a consumer's position.

    Raises OSError.
    """
    end = local_log.log_end
    is_final = local_log.last_stable == end and not local_log.may_lag and not local_log.found_gaps
    if not is_final or all(stop != end for _, stop in local_log.gaps):
        return EMPTY_SLICE
    header = parse_header(encode_batch([Record(end - 1, _UNKNOWN, None, None)], leader_epoch=_UNKNOWN))
    batch = rebuild_batch(header, [])
    with open(os.memfd_create("gap"), "wb") as file:
        file.write(batch)
        fd = os.dup(file.fileno())
    return LogSlice((FileSpan(fd, 0, len(batch)),), len(batch), (), on_release=partial(os.close, fd))

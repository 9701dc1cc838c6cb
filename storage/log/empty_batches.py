"""Leaves the batches that an erasure has emptied out of a local read, because adjacent ones crash kafka-go."""

import os
from dataclasses import replace

from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.view import FileSpan, LogSlice

_MAX_BATCHES = 1_000
_MAX_SPANS = 16


def without_empty_batches(found: LogSlice) -> LogSlice:
    """Return the first batches of *found* that have records, or else its last empty one, which advances a consumer.

    The result takes the place of *found*, which is released on an error. Raises CorruptFile, OSError.
    """
    fd, position, length = found.spans[0]
    end, spans, last = position + length, list[FileSpan](), found.spans[0]
    try:
        for _ in range(_MAX_BATCHES):
            header = parse_header(os.pread(fd, HEADER_BYTES, position))
            last = FileSpan(fd, position, header.size_bytes)
            if header.is_legacy or header.count:
                before = spans.pop() if spans and spans[-1].position + spans[-1].length == position else None
                spans.append(last if before is None else before._replace(length=before.length + last.length))
            position += header.size_bytes
            if position >= end or len(spans) == _MAX_SPANS:
                break
    except BaseException:
        found.release()
        raise
    spans = spans or [last]
    return replace(found, spans=tuple(spans), length=sum(span.length for span in spans))

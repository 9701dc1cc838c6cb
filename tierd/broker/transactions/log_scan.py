"""Reads the outcomes of recent transactions from a local log, for a recovery. Event loop thread only."""

import logging
from collections.abc import AsyncIterator

from tierd.base.errors import TierdError
from tierd.base.offset_ranges import Span
from tierd.broker.common.tasks import iter_yielding
from tierd.storage.format.batch import is_commit_marker
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.log.log import Log
from tierd.storage.state.producer_state import CompletedTxn, apply_batch

log = logging.getLogger(__name__)

_BATCHES_PER_YIELD = 256


def read_batches(local_log: Log, start: int, stop: int | None = None) -> AsyncIterator[tuple[BatchHeader, bytes]]:
    """Like `Log.batches`, but let other tasks run meanwhile."""
    return iter_yielding(local_log.batches(start, stop), _BATCHES_PER_YIELD)


async def find_committed(local_log: Log, span: Span) -> list[CompletedTxn]:
    """Return the committed transactions that were open anywhere from the start to the end of *span*.

    If those offsets cannot be read locally, assume that every transactional producer had one.
    """
    start, stop = span
    if stop < local_log.log_start:
        return []
    start = max(start, local_log.log_start)
    try:
        if start >= local_log.local_start:
            return await _read_committed(local_log, start, stop)
    except (TierdError, OSError) as error:
        log.error("cannot read the last transactions: %s", error, extra={"partition": str(local_log.name)})
    last = max(start, stop - 1)
    producers = (producer for producer in local_log.producers if producer.coordinator_epoch is not None)
    return [CompletedTxn(producer.producer_id, start, last, False, stop) for producer in producers]


async def _read_committed(local_log: Log, start: int, stop: int) -> list[CompletedTxn]:
    replay_from, producers = local_log.load_producers_before(start)
    committed = []
    async for header, batch in read_batches(local_log, replay_from):
        oldest = producers.first_open
        stable_end = header.base_offset if oldest is None else oldest[0]
        if stable_end >= stop:
            break
        txn = apply_batch(producers, header, batch, seen_ms=0)
        if txn is not None and not txn.aborted and start <= txn.marker_offset and txn.first_offset < stop:
            committed.append(txn)
    return committed


async def list_committers(local_log: Log, start: int, time_ms: int) -> set[int]:
    """Return the producers with a COMMIT marker from offset *start* and *time_ms* on. Raise TierdError or OSError."""
    found = set()
    async for header, batch in read_batches(local_log, start):
        is_late = header.base_offset >= start and header.max_timestamp_ms >= time_ms
        if is_late and is_commit_marker(header, batch):
            found.add(header.producer_id)
    return found


async def has_marker_since(local_log: Log, producer_id: int, time_ms: int) -> bool:
    """Return whether the log has a marker of the producer from *time_ms* or later. Raise TierdError or OSError."""
    older = (segment.next_base for segment in local_log.closed() if segment.append_ms < time_ms)
    async for header, _ in read_batches(local_log, max(older, default=0)):
        if header.control and header.producer_id == producer_id and header.max_timestamp_ms >= time_ms:
            return True
    return False

"""Reads how transactions have moved the offsets in a partition of `__consumer_offsets`. Event loop thread only."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tierd.broker.groups.log_replay import GroupReplay
from tierd.broker.transactions.log_scan import read_batches
from tierd.storage.log.log import Log
from tierd.storage.state.producer_state import CompletedTxn
from tierd.wire.offset_records import CommitKey


class OffsetAdvance(NamedTuple):
    """Transactions of one producer have moved a committed offset from *start* to *stop*."""

    key: CommitKey
    producer_id: int
    is_selected: bool
    start: int
    stop: int


async def read_offset_advances(offsets_log: Log, selected: Iterable[CompletedTxn]) -> list[OffsetAdvance]:
    """Return, for each offset and producer, one advance for the *selected* transactions and one for all others.

    Raise TierdError or OSError.
    """
    markers = {txn.marker_offset for txn in selected}
    replay = GroupReplay(str(offsets_log.name))
    advances: dict[tuple[CommitKey, int, bool], OffsetAdvance] = {}
    async for header, batch in read_batches(offsets_log, offsets_log.log_start):
        if header.control:
            is_selected = header.base_offset in markers
            for key, start, stop in _list_pending(replay, header.producer_id):
                identity = key, header.producer_id, is_selected
                first = advances.get(identity, OffsetAdvance(*identity, start, stop))
                advances[identity] = first._replace(stop=stop)
        replay.feed(batch)
    return list(advances.values())


def _list_pending(replay: GroupReplay, producer_id: int) -> Iterator[tuple[CommitKey, int, int]]:
    """Yield the key, the committed offset and the new offset of each commit in the producer's open transaction."""
    for key, pending in replay.pending.of_producer(producer_id).items():
        committed = replay.commits.get(key)
        yield key, 0 if committed is None else committed.offset, pending.offset

"""Ends the problem `unreadable` once its cause has ended, by repeating the read that has failed.

Damage can end in many ways: a new upload, an accepted gap, an eviction, a compaction, or an operator who puts a file or
an object back. tierd is not notified of all of them, and a consumer that has given up does not return. A repeated read
that cannot tell, as during an outage of the bucket, leaves the problem. It counts in no metric of consumers' reads.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.corrupt_reads import CorruptRead
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.remote.status.views import RemotePartition

_POLL_S = 5.0
_RETRY_MS = 60_000
"""A read is repeated this often, and also when the partition's segments have changed. It may need a download."""


class _Attempt(NamedTuple):
    segments: tuple[RemotePartition | None, int]
    """The partition's remote state and local start offset."""
    time_ms: int


class UnreadableMonitor:
    """The background task that repeats the reads, one at a time. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None) -> None:
        self._partitions = partitions
        self._tier = tier
        self._attempts: dict[Partition, _Attempt] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            await self.step()

    async def step(self) -> None:
        """Repeat the reads that are due."""
        served = (*self._partitions, *self._partitions.read_only)
        damaged = [partition for partition in served if partition.corrupt_reads or partition.view_error is not None]
        self._attempts = {partition: self._attempts[partition] for partition in damaged if partition in self._attempts}
        for partition in damaged:
            now = _Attempt((partition.remote, partition.log.local_start), self._partitions.clock.monotonic_ms())
            last = self._attempts.get(partition)
            if last is None or last.segments != now.segments or now.time_ms - last.time_ms >= _RETRY_MS:
                self._attempts[partition] = now
                with suppress(TierdError, OSError):  # The first read has logged its error.
                    await self._check(partition)
                await asyncio.sleep(0)

    async def _check(self, partition: Partition) -> None:
        """Stop at the first read that still fails, because the problem then stays anyway."""
        if partition.view_error is not None and not partition.is_gone:
            partition.view()
            partition.notify_tierer(self._tier)
        for read in partition.corrupt_reads:
            if partition.is_gone:
                return
            try:
                if not read.is_remote:
                    _read_local(partition, read)
                elif not await self._read_remote(partition, read):
                    return
            except CorruptFile as error:
                partition.corrupt_reads.update(read, error)
                return
            partition.corrupt_reads.remove(read)

    async def _read_remote(self, partition: Partition, read: CorruptRead) -> bool:
        """Return whether a consumer now gets past the offset, or no longer needs the bucket for it."""
        log = partition.log
        if self._tier is None or not log.log_start <= read.offset < log.local_start:
            return True
        stop = log.remote_end(read.offset, committed=read.committed)
        if read.offset >= stop:
            return False
        records = await self._tier.read(
            partition.id, read.offset, max_bytes=read.max_bytes, stop=stop, committed=read.committed
        )
        has_records = records.length > 0
        records.release()
        return has_records or not partition.has_remote_hole(read.offset, stop)


def _read_local(partition: Partition, read: CorruptRead) -> None:
    """Read what is still local of the same range, since the damage may be in a later segment than the first offset."""
    log = partition.log
    if read.committed and log.log_start <= read.offset < log.local_start:
        log.aborted(read.offset, log.local_start)
    offset = min(max(read.offset, log.local_start), log.log_end)
    log.read(offset, read.max_bytes, committed=read.committed).release()

"""Uploads the records that a request is about to delete, so that `tierd.delete.delay.ms` covers them too.

A deletion waits for as long as the uploads make progress. It proceeds without them if the bucket is unreachable, so an
outage does not keep an operator from freeing the disk. Event loop thread only.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import RemoteTier
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.broker.partitions.partition import Partition

log = logging.getLogger(__name__)

_CUT_TIMEOUT_S = 10


@dataclass(frozen=True, slots=True)
class DeletionUploader:
    housekeeping: Housekeeping
    tier: RemoteTier | None
    write_cut: Callable[[], Awaitable[object]] | None
    """Writes a cut of the write-ahead log, if there is one. A segment with a committed transaction waits for it."""

    async def upload(self, ends: Mapping[Partition, int], *, is_last_attempt: bool = True) -> None:
        """Upload the segments that have offsets below *ends*. A failure of the last attempt is logged."""
        pending = {partition: end for partition, end in ends.items() if _needs_upload(partition, end)}
        if self.tier is None or not pending:
            return
        try:
            reasons = await self._upload(self.tier, pending)
        except (TierdError, OSError) as error:
            reasons = {partition.id: str(error) for partition in pending}
        for partition in pending if is_last_attempt else ():
            if partition.id in reasons:
                fields = {"partition": str(partition), "why": reasons[partition.id]}
                log.warning("deleting records that could not be uploaded, so they cannot be recovered", extra=fields)

    async def _upload(self, tier: RemoteTier, ends: Mapping[Partition, int]) -> Mapping[PartitionId, str]:
        # An active segment that keeps a record is uploaded later, with the deleted ones.
        await self.housekeeping.roll({partition.id for partition, end in ends.items() if end >= partition.log.log_end})
        await self.housekeeping.flush(ends)
        if self.write_cut is not None and any(partition.log.uncut_start is not None for partition in ends):
            with suppress(TimeoutError):
                async with asyncio.timeout(_CUT_TIMEOUT_S):
                    await self.write_cut()
        for partition in ends:
            partition.notify_tierer(tier)
        return await tier.upload_now({partition.id: end for partition, end in ends.items()})


def _needs_upload(partition: Partition, end: int) -> bool:
    settings = partition.log.settings
    is_delayed = partition.tiered and settings.is_uploaded and settings.tierd_delete_delay_ms > 0
    return is_delayed and not partition.is_gone and end > max(partition.copied_to or 0, partition.log.log_start)

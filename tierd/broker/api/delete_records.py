"""The DeleteRecords handler: moves log start offsets durably, then waits until the bucket has recorded them.

In the bucket, only the partition's head (its metadata object) stores the log start offset. Without it, a recovered host
would serve the deleted records again.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from tierd.base.errors import TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.maintenance.deletion_uploads import DeletionUploader
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_names import is_repartition_topic
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)

_HIGH_WATERMARK = -1
_RETRY_DELAY_S = 5.0


class DeleteRecords:
    """Handles DeleteRecords requests. `close` cancels the pending writes of the new log start offsets to the bucket."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None, uploader: DeletionUploader) -> None:
        self._uploader = uploader
        self._partitions = partitions
        self._tier = tier
        self._publishing: dict[Partition, asyncio.Task[None]] = {}
        self._unrecorded: dict[Partition, int] = {}
        """The requested offsets that the tierer has not recorded yet."""

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        rows: list[tuple[str, int, Partition | ErrorCode]] = []
        targets: dict[Partition, int] = {}
        for topic in request.topics:
            for requested in topic.partitions:
                index = requested.partition_index
                partition, target = self._resolve_target(topic.name, index, requested.offset)
                rows.append((topic.name, index, partition))
                if isinstance(partition, Partition):
                    targets[partition] = max(target, targets.get(partition, 0))
        # Kafka Streams purges what it has consumed every 30 seconds, which is no mistake that anyone would take back.
        await self._uploader.upload({p: end for p, end in targets.items() if not is_repartition_topic(p.name.topic)})
        passed = [partition for partition, target in targets.items() if 0 < target <= partition.log.log_start]
        failed = await self._move(targets)
        moved = {partition: target for partition, target in targets.items() if partition not in failed}
        await self._publish(moved, request.timeout.total_seconds())
        failed |= await self._confirm([partition for partition in passed if partition in moved])
        response: dict[str, list[dict[str, object]]] = {topic.name: [] for topic in request.topics}
        for name, index, partition in rows:
            code = partition if isinstance(partition, ErrorCode) else failed.get(partition, ErrorCode.NONE)
            low = partition.log.log_start if isinstance(partition, Partition) and code is ErrorCode.NONE else -1
            response[name].append({"partition_index": index, "low_watermark": low, "error_code": code})
        return {"topics": [{"name": name, "partitions": found} for name, found in response.items()]}

    async def close(self) -> None:
        for task in self._publishing.values():
            task.cancel()
        await asyncio.gather(*self._publishing.values(), return_exceptions=True)

    def _resolve_target(self, topic: str, index: int, offset: int) -> tuple[Partition | ErrorCode, int]:
        """Return the partition and its new log start offset, or an error code."""
        partition = self._partitions.serving(topic, index)
        if partition is None:
            return self._partitions.missing_error(topic, index), 0
        if partition.log.read_only is not None or not partition.log.settings.deletes:
            return ErrorCode.POLICY_VIOLATION, 0
        end = partition.log.high_watermark
        target = end if offset == _HIGH_WATERMARK else offset
        if not 0 <= target <= end:
            return ErrorCode.OFFSET_OUT_OF_RANGE, 0
        return partition, target

    async def _move(self, targets: Mapping[Partition, int]) -> dict[Partition, ErrorCode]:
        """Move the log start offsets durably. Return the error code of each partition that failed."""
        errors = {}
        moving = {partition: target for partition, target in targets.items() if target > partition.log.log_start}
        failed = await self._partitions.log_starts.move(moving) if moving else {}
        for partition in targets:
            if partition.deleted:
                errors[partition] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            elif partition.offline or partition in failed:
                reason = str(failed.get(partition, "its data directory is offline"))
                log.error("cannot move the log start offset", extra={"partition": str(partition), "why": reason})
                errors[partition] = ErrorCode.KAFKA_STORAGE_ERROR
            else:
                partition.notify_tierer(self._tier)
        return errors

    async def _publish(self, moved: Mapping[Partition, int], timeout_s: float) -> None:
        """Wait up to the request timeout until the bucket has recorded the new log start offsets.

        Writes that take longer continue in the background and show in `tierd status`.
        """
        if self._tier is None:
            return
        waiting = [self._publish_task(partition, to, self._tier) for partition, to in moved.items() if partition.tiered]
        if waiting:
            await asyncio.wait(waiting, timeout=timeout_s)

    async def _confirm(self, passed: Sequence[Partition]) -> dict[Partition, ErrorCode]:
        """Fail the partitions whose log start had *passed* the requested offset, unless the tierer records it.

        Nothing else would show that their expired records must no longer be kept.
        """
        if self._tier is not None:
            with suppress(TierdError, TimeoutError):
                async with asyncio.timeout(_RETRY_DELAY_S):
                    for partition in passed:
                        await self._record(partition, self._tier)
        return {partition: ErrorCode.REQUEST_TIMED_OUT for partition in passed if partition in self._unrecorded}

    async def _record(self, partition: Partition, tier: RemoteTier) -> None:
        while (offset := self._unrecorded.get(partition)) is not None:
            await tier.record_deletion(partition.id, offset)
            if self._unrecorded.get(partition) == offset:
                del self._unrecorded[partition]

    def _publish_task(self, partition: Partition, offset: int, tier: RemoteTier) -> asyncio.Task[None]:
        self._unrecorded[partition] = max(offset, self._unrecorded.get(partition, 0))
        partition.unpublished_start = partition.log.log_start
        task = self._publishing.get(partition)
        if task is None:
            task = self._publishing[partition] = asyncio.ensure_future(self._until_published(partition, tier))
        return task

    async def _until_published(self, partition: Partition, tier: RemoteTier) -> None:
        try:
            while partition.unpublished_start is not None and not partition.deleted:
                start = partition.unpublished_start
                try:
                    await self._record(partition, tier)
                    await tier.publish_head(partition.id)
                except TierdError as error:
                    log.info("head update failed, will retry", extra={"partition": str(partition), "why": str(error)})
                    await asyncio.sleep(_RETRY_DELAY_S)
                    continue
                if partition.unpublished_start == start and partition not in self._unrecorded:
                    partition.unpublished_start = None
        finally:
            self._publishing.pop(partition, None)
            if partition.deleted:
                self._unrecorded.pop(partition, None)

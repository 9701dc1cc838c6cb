"""Removes the records of erased keys from the bucket (remote/PROTOCOLS.md, "Erasing keys"). Event loop thread only.

The broker has removed them from the local logs before, so no later upload has them. Every step can be repeated.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.format.key_erasures import KeyErasure
from tierd.tiering.erase.key_records import KeyErasureRecords, select_keys
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.erase.partition_keys import PartitionErasure, PartitionKeyEraser
from tierd.tiering.erase.plan import (
    ErasedPartition,
    EraseProgress,
    Erasure,
    KeyEraseResult,
)
from tierd.tiering.erase.topic_objects import TopicObjects
from tierd.tiering.interface.command_results import ProgressCallback
from tierd.tiering.retention.remote_deleter import RemoteDeleter
from tierd.tiering.rewrite.rewriter import Rewriter


@dataclass(slots=True)
class KeyEraser:
    """Methods raise TierdError and OSError."""

    eraser: OwnEraser
    rewriter: Rewriter
    deleter: RemoteDeleter
    records: KeyErasureRecords
    _has_keys: defaultdict[Uuid, dict[Uuid, bool]] = field(default_factory=lambda: defaultdict(dict))
    """By the id of an incomplete erasure."""

    async def read_records(self) -> tuple[KeyErasure, ...]:
        context = self.eraser.context
        if not context.held:
            raise RemoteUnavailable(f"the bucket is not claimed: {context.claim_status.why_not_owned}")
        if records := await context.blocking(self.records.read_all):
            await self.eraser.purge_cache()  # it may be from before an erasure
        return records

    async def record(self, erasure: KeyErasure) -> None:
        await self.eraser.require_claim()
        await self.eraser.context.blocking(partial(self.records.store, erasure))
        if erasure.is_complete:
            self._has_keys.pop(erasure.erasure_id, None)

    async def erase(self, erasure: KeyErasure, plain_keys: Sequence[bytes], report: ProgressCallback) -> KeyEraseResult:
        """Erase a recorded erasure. Only a first attempt has the *plain_keys*, which the key index needs."""
        context, records = self.eraser.context, await self.read_records()
        self.eraser.scheduler.retry_now()  # uploads that had the keys
        partitions = tuple(
            ErasedPartition(
                topic_id=end.topic_id,
                partition=end.partition,
                stop=end.stop,
                segments=context.catalog.count_segments(end.part),
            )
            for end in erasure.ends
        )
        progress, runs = EraseProgress(partitions, report), []
        objects = await context.blocking(partial(TopicObjects, context.bucket, erasure.topic))
        for end, erased in zip(erasure.ends, partitions, strict=True):
            if (keys := select_keys(records, partial(KeyErasure.find_stop, part=end.part))) is not None:
                run = PartitionErasure(erasure=erasure, end=end, keys=keys, has_keys=self._has_keys[erasure.erasure_id])
                await self._erase_partition(run, objects, plain_keys)
                runs.append(run)
            progress.add(erased)
        await self.eraser.purge_cache()
        logged = Erasure(topic=erasure.topic, before_ms=None, requested_ms=erasure.requested_ms, partitions=partitions)
        in_wal = await self.eraser.wal.replace_objects(logged)
        await context.blocking(objects.remove_temporary_files)
        return KeyEraseResult(
            remainders=(*objects.remainders, *(item for run in runs for item in run.remainders), *in_wal.remainders),
            is_settled=in_wal.is_settled and all(run.is_settled for run in runs),
            segments={run.end.part: run.totals.segments_before for run in runs},
            records={run.end.part: run.totals.removed_records for run in runs},
        )

    async def _erase_partition(self, run: PartitionErasure, objects: TopicObjects, plain_keys: Sequence[bytes]) -> None:
        own = self.eraser
        eraser = PartitionKeyEraser(
            own.context, self.rewriter, self.deleter, lambda part: own.require_claim(), self._erase_expired
        )
        await own.context.pages.load(run.end.part)
        async with self.rewriter.replacer.session():
            await eraser.erase(run, objects, plain_keys)

    async def _erase_expired(self, run: PartitionErasure, stop: int) -> None:
        erased = ErasedPartition(topic_id=run.end.topic_id, partition=run.end.partition, stop=stop)
        erasure = Erasure(
            topic=run.erasure.topic, before_ms=0, requested_ms=run.erasure.requested_ms, partitions=(erased,)
        )
        await self.eraser.record(erasure)
        run.remainders += (await self.eraser.erase(erasure, lambda _: None)).remainders

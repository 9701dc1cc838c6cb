"""Handles `tierd erase --key` in watch mode (remote/PROTOCOLS.md, "Erasing keys in watch mode"). Event loop only.

The node that receives the command only writes the record, and waits for the results that the nodes add to it.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.head_pages import segment_tag
from tierd.remote.format.heads import ALL_OFFSETS, load_head
from tierd.remote.format.key_erasures import EndProgress, EndState, ErasureEnd, KeyErasure
from tierd.remote.transfer.priority import Priority
from tierd.storage.compaction.erased_keys import SALT_BYTES, ErasedKeys, hash_erased_key
from tierd.tiering.erase.key_records import hash_keys
from tierd.tiering.erase.leaderless_keys import check_leaderless
from tierd.tiering.erase.partition_keys import search_index
from tierd.tiering.erase.plan import ErasePlan, EraseTarget, KeyEraseResult, Remainder, RemainderKind, TopicLiveness
from tierd.tiering.erase.topic_objects import find_displaced_topics
from tierd.tiering.interface.options import ERASURE_CHECK_INTERVAL_MS
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.commands.key_erasure_worker import HEARTBEAT_MS, KeyErasureWorker

log = logging.getLogger(__name__)

_POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class KeyErasureCommand:
    worker: KeyErasureWorker
    report: Callable[[int], None] = lambda partitions: None
    """Receives the number of partitions without a result, whenever it changes."""

    async def run(self, target: EraseTarget, plan: ErasePlan, keys: Sequence[bytes], *, dry: bool) -> KeyEraseResult:
        """Raises TierdError unless the erasure is recorded, or this is a *dry* run."""
        await self.require_supported()
        if dry:
            predict = partial(self._predict, target, plan, keys)
            result = await self.worker.tierer.context.blocking(predict, Priority.BULK)
        else:
            result = describe_results(await self.wait(await self.record(target, plan, keys)))
        return replace(result, remainders=(*result.remainders, *_describe_kafka_files(plan)))

    def _predict(self, target: EraseTarget, plan: ErasePlan, keys: Sequence[bytes]) -> KeyEraseResult:
        """Search the deleted and the displaced topics, in which the *keys* would remain. Blocking."""
        bucket, salt = self.worker.tierer.context.bucket, os.urandom(SALT_BYTES)
        hashed = ErasedKeys.of([(salt, (hash_erased_key(key, salt) for key in keys), ALL_OFFSETS)])
        deleted = (item.part for item in plan.partitions if plan.topics[item.topic_id] is not TopicLiveness.LIVE)
        leaderless = [(target.topic, part) for part in deleted]
        for displaced in find_displaced_topics(bucket, EraseTarget(target.topic)):
            assert displaced.topic_id is not None
            numbers = sorted({item.partition for item in plan.partitions})
            leaderless += ((displaced.topic, PartitionId(displaced.topic_id, number)) for number in numbers)
        found = (check_leaderless(bucket, topic, part, hashed, {}, dry=True) for topic, part in leaderless)
        return KeyEraseResult(remainders=tuple(chain.from_iterable(found)))

    async def require_supported(self) -> None:
        context = self.worker.tierer.context
        if not context.held:
            raise RemoteUnavailable(f"the archive is not open yet: {context.claim_status.why_not_owned}")
        await context.blocking(partial(require_unclaimed, context.bucket))
        if (reason := await self.worker.tierer.find_outdated_node(erases_keys=True)) is not None:
            raise TierdError(f"nothing was erased, because {reason}")

    async def record(self, target: EraseTarget, plan: ErasePlan, keys: Sequence[bytes]) -> KeyErasure:
        context, records = self.worker.tierer.context, self.worker.tierer.key_erasures
        salt, digests = hash_keys(target.topic, keys, await context.blocking(records.read_all))
        indexed: dict[PartitionId, EndProgress] = {}

        async def search(part: PartitionId) -> None:
            indexed[part] = await context.blocking(partial(self._search_index, target.topic, part, keys), Priority.BULK)

        parts = [item.part for item in plan.partitions]
        await context.bucket.transfers.for_each(
            parts, search, self.worker.tierer.leadership.inventory.count_at_once(parts)
        )
        ends = (
            ErasureEnd(
                topic_id=item.topic_id,
                partition=item.partition,
                stop=ALL_OFFSETS if item.erases_all else item.stop,
                leader_epoch=item.leader_epoch,
                strays=item.strays,
                is_live=plan.topics[item.topic_id] is TopicLiveness.LIVE,
                progress=indexed[item.part],
            )
            for item in plan.partitions
        )
        erasure = KeyErasure(
            erasure_id=Uuid(os.urandom(16)),
            topic=target.topic,
            topic_id=target.topic_id,
            requested_ms=context.clock.now_ms(),
            ends=tuple(ends),
            salt=salt,
            digests=digests,
            node=context.node,
        )
        await context.blocking(partial(records.create, erasure))
        self.worker.wake()
        return erasure

    def _search_index(self, topic: str, part: PartitionId, keys: Sequence[bytes]) -> EndProgress:
        """Blocking."""
        bucket = self.worker.tierer.context.bucket
        excluded, clean_index = search_index(bucket, topic, part, keys)
        head_key = bucket.keys.head(topic, part.topic_id, part.partition)
        head, _ = load_head(bucket.store, bucket.keys, head_key, lambda raw, why: None)
        entries = () if head is None else head.entries
        clean = (item.segment_id for item in entries if excluded.covers(item.base, item.base + 1, segment_tag(item)))
        return EndProgress(clean_segments=tuple(clean), clean_index=tuple(sorted(clean_index)))

    async def wait(self, erasure: KeyErasure) -> KeyErasure:
        """Return the record once every partition has a result, or no node has shown any work for too long."""
        context, records = self.worker.tierer.context, self.worker.tierer.key_erasures
        patience_ms = context.options.remote.refresh_interval_ms + ERASURE_CHECK_INTERVAL_MS + 3 * HEARTBEAT_MS
        changed_ms, reported = context.clock.monotonic_ms(), 0
        while context.clock.monotonic_ms() - changed_ms < patience_ms:
            await asyncio.sleep(_POLL_S)
            try:
                found = await context.blocking(records.read_all)
                current = next(item for item in found if item.erasure_id == erasure.erasure_id)
                if current.revision != erasure.revision:
                    erasure, changed_ms = current, context.clock.monotonic_ms()
                if not (pending := sum(end.progress.state is EndState.PENDING for end in erasure.ends)):
                    await self.worker.drop_cached()
                    break
                if pending != reported:
                    self.report(reported := pending)
            except TierdError as error:
                log.warning("cannot read the progress of an erasure: %s", error, extra={"topic": erasure.topic})
        return erasure


def describe_results(erasure: KeyErasure) -> KeyEraseResult:
    remainders: list[Remainder] = []
    for end in erasure.ends:
        remainders += (
            Remainder(
                kind=RemainderKind.NOT_REWRITTEN,
                where=item.where,
                detail=item.detail,
                failed=True,
                until_ms=item.until_ms,
            )
            for item in end.progress.problems
        )
        if end.progress.state is EndState.PENDING:
            who = "its leader's tierd" if end.is_live else f"node {erasure.node}"
            detail = f"{who} has not finished, and continues when it runs; repeat the command to confirm that"
            remainders.append(Remainder.not_rewritten(erasure.topic, end.part, detail))
    return KeyEraseResult(
        remainders=tuple(remainders),
        segments={end.part: end.progress.segments for end in erasure.ends},
        records={end.part: end.progress.records for end in erasure.ends},
    )


def _describe_kafka_files(plan: ErasePlan) -> Iterator[Remainder]:
    """Return the remainders of *plan*, which describe an erasure of offsets, as they apply to one of keys."""
    for item in plan.remainders:
        if item.kind is RemainderKind.OTHER_HOSTS:
            yield replace(item, detail="each drops its cache at its next bucket scan; a stopped one at its next start")
        else:
            yield item
    detail = (
        "each node's pins are Kafka's own files, and keep the records until their segment is archived without them; "
        "a node serves those offsets from Kafka's log and the pins unchanged"
    )
    yield Remainder(kind=RemainderKind.PIN, where="pins", detail=detail)

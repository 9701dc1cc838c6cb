"""Applies the bucket's erasures of keys on one node (remote/PROTOCOLS.md, "Erasing keys in watch mode").

A *pass* erases one partition, and adds its result to the record. It begins only once every node's uploads leave the
keys out, and is repeated when no earlier request can take effect any more. Event loop only.
"""

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.config.state_files import CUTS
from tierd.config.topic_settings import HOUR_MS
from tierd.reader.catalog.schema import CopyState
from tierd.remote.errors import ClaimLost
from tierd.remote.format.heads import ALL_OFFSETS, read_head
from tierd.remote.format.key_erasures import EndProgress, EndState, ErasureEnd, ErasureProblem, KeyErasure
from tierd.remote.transfer.priority import Priority
from tierd.storage.format.file_names import Suffix
from tierd.tiering.erase.key_records import select_keys
from tierd.tiering.erase.leaderless_keys import check_leaderless
from tierd.tiering.erase.partition_keys import PartitionErasure, PartitionKeyEraser
from tierd.tiering.erase.plan import EraseTarget
from tierd.tiering.erase.topic_objects import TopicObjects, find_displaced_topics
from tierd.tiering.interface.options import ERASURE_CHECK_INTERVAL_MS
from tierd.tiering.retention.remote_deleter import delete_segments
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.watch_tierer import WatchTierer

log = logging.getLogger(__name__)

HEARTBEAT_MS = 15_000
"""A node updates a record this often while it works on it."""
_BACKOFF = Backoff(2_000, HOUR_MS)
_BUSY_POLL_S = 1.0


@dataclass(slots=True)
class _Work:
    """What this node knows of one incomplete erasure. Times are monotonic."""

    seen_ms: int
    has_keys: defaultdict[PartitionId, dict[Uuid, bool]] = field(default_factory=lambda: defaultdict(dict))
    retries: dict[tuple[PartitionId, bool], tuple[int, int]] = field(default_factory=dict)
    """The number of failed passes and the time of the next, by partition and whether this node led it."""
    unsaved: dict[PartitionId, EndProgress] = field(default_factory=dict)


@dataclass(slots=True)
class KeyErasureWorker:
    """Keep `run` running."""

    tierer: WatchTierer
    drop_cached: Callable[[], Awaitable[None]]
    """Scans the bucket, and removes the replaced segments from the read caches."""
    _work: dict[Uuid, _Work] = field(default_factory=dict)
    _dropped_for: dict[Uuid, int] = field(default_factory=dict)
    """The revision of each record when the caches were last dropped."""
    _woken: asyncio.Event = field(default_factory=asyncio.Event)

    def wake(self) -> None:
        self._woken.set()

    async def run(self) -> None:
        """Apply the erasures until cancelled."""
        context = self.tierer.context
        while True:
            self._woken.clear()
            timeout_s = context.options.remote.refresh_interval_ms / 1000
            try:
                await self.run_once()
            except (TierdError, OSError) as error:
                log.log(logging.WARNING if self._work else logging.DEBUG, "cannot apply erasures of keys: %s", error)
            else:
                timeout_s = _BUSY_POLL_S if self._work or not context.held else timeout_s
            with suppress(TimeoutError):
                await asyncio.wait_for(self._woken.wait(), timeout_s)

    async def run_once(self) -> None:
        """Run the passes that are due. Raises TierdError and OSError."""
        context = self.tierer.context
        if not context.held or context.outages.is_active:
            return
        read = partial(self.tierer.key_erasures.read_all, context.options.remote.refresh_interval_ms)
        records = await context.blocking(read)
        incomplete = [erasure for erasure in records if not erasure.is_complete]
        now_ms = context.clock.monotonic_ms()
        self._work = {item.erasure_id: self._work.get(item.erasure_id) or _Work(now_ms) for item in incomplete}
        if (revisions := {erasure.erasure_id: erasure.revision for erasure in records}) != self._dropped_for:
            await self.drop_cached()
            self._dropped_for = revisions
        for erasure in incomplete:
            work = self._work[erasure.erasure_id]
            if (due := [end for end in erasure.ends if self._is_due(erasure, end, work)]) or work.unsaved:
                await self._run_passes(erasure, due, work)

    def _is_due(self, erasure: KeyErasure, end: ErasureEnd, work: _Work) -> bool:
        context, state = self.tierer.context, end.progress.state
        is_leader, now_ms = context.ownership.owns(end.part), context.clock.monotonic_ms()
        if state is EndState.SETTLED or end.part in work.unsaved or not (is_leader or erasure.node == context.node):
            return False
        due_ms = self._find_settled_ms(work) if state is EndState.ERASED else work.seen_ms + ERASURE_CHECK_INTERVAL_MS
        return now_ms >= max(due_ms, work.retries.get((end.part, is_leader), (0, 0))[1])

    def _find_settled_ms(self, work: _Work) -> int:
        return work.seen_ms + ERASURE_CHECK_INTERVAL_MS + self.tierer.context.options.settle_ms

    async def _run_passes(self, erasure: KeyErasure, ends: Iterable[ErasureEnd], work: _Work) -> None:
        async def run() -> None:
            for end in ends:
                await self._run_pass(erasure, end, work)

        task = asyncio.create_task(run())
        try:
            while not (await asyncio.wait({task}, timeout=HEARTBEAT_MS / 1000))[0]:
                with suppress(TierdError):  # the last update reports it
                    await self._save(erasure, work)
            task.result()
        finally:
            task.cancel()
        if work.unsaved:
            await self._save(erasure, work)

    async def _save(self, erasure: KeyErasure, work: _Work) -> None:
        passes = dict(work.unsaved)
        await self.tierer.context.blocking(partial(self.tierer.key_erasures.update, erasure, passes))
        for part in passes:
            del work.unsaved[part]

    async def _run_pass(self, erasure: KeyErasure, end: ErasureEnd, work: _Work) -> None:
        context, part = self.tierer.context, end.part
        is_leader, is_last = context.ownership.owns(part), context.clock.monotonic_ms() >= self._find_settled_ms(work)
        has_keys = work.has_keys[part]
        has_keys.update(dict.fromkeys(end.progress.clean_segments, False))
        keys = select_keys([erasure], lambda _: max(end.stop, 1))
        assert keys is not None
        run = PartitionErasure(
            erasure=erasure, end=end, keys=keys, has_keys=has_keys, clean_index=set(end.progress.clean_index)
        )
        try:
            if is_leader:
                await self._erase_as_leader(run)
            elif not await context.blocking(partial(self._check_unled, run), Priority.BACKGROUND):
                self._retry_later(work, part, is_leader=False)
                return
            await context.blocking(partial(self._check_displaced, run, work), Priority.BACKGROUND)
        except (TierdError, OSError) as error:
            run.add_remainder(f"the erasure was interrupted: {printable(str(error))}")
            state = EndState.PENDING
        else:
            if any(item.failed and not item.final for item in run.remainders):
                state = EndState.FAILED
            else:
                state = EndState.PENDING if not run.is_settled else EndState.SETTLED if is_last else EndState.ERASED
        failures = dict.fromkeys(item for item in run.remainders if item.failed)
        result = EndProgress(
            state=state,
            segments=run.totals.segments_before,
            records=run.totals.removed_records,
            problems=tuple(ErasureProblem(where=i.where, detail=i.detail, until_ms=i.until_ms) for i in failures),
        )
        if result.segments or (state, result.problems) != (end.progress.state, end.progress.problems):
            work.unsaved[part] = result
        if state in (EndState.PENDING, EndState.FAILED):
            self._retry_later(work, part, is_leader=is_leader)
        for item in failures:
            log.warning("erased keys may remain: %s", item.detail, extra={"where": item.where})

    def _retry_later(self, work: _Work, part: PartitionId, *, is_leader: bool) -> None:
        failures = work.retries.get((part, is_leader), (0, 0))[0] + 1
        work.retries[part, is_leader] = failures, self.tierer.context.clock.monotonic_ms() + _BACKOFF.delay_ms(failures)

    # --- a partition that this node leads ----------------------------------------------------------------------------
    async def _erase_as_leader(self, run: PartitionErasure) -> None:
        tierer, context, part = self.tierer, self.tierer.context, run.end.part
        catalog, replacer = context.catalog, tierer.rewriter.replacer
        if (reason := await tierer.find_outdated_node(erases_keys=True)) is not None:
            return run.add_remainder(f"its segments cannot be rewritten now: {reason}")
        all_keys = await context.blocking(partial(context.find_erased_keys, part, 0))  # no rewrite may keep any
        run.keys = all_keys or run.keys
        await context.pages.load(part)
        async with replacer.session(), replacer.working_on(part):
            await tierer.scheduler.wait_for_uploads_below(part, run.end.stop)
            # An upload with an unknown outcome may be from before the erasure, and turn out to be committed.
            started = await asyncio.to_thread(catalog.segments, part, CopyState.COPY_STARTED)
            run.is_settled = not any(row.remote.base < run.end.stop for row in started)
            if not catalog.read_rewrites(part).has_rewritten:  # so that an earlier release cannot upload the keys
                await asyncio.to_thread(catalog.update_rewrites, part, partial(replace, has_rewritten=True))
            objects = await context.blocking(partial(TopicObjects, context.bucket, run.erasure.topic))
            require_leader = partial(self._require_leader, run.erasure.topic)
            eraser = PartitionKeyEraser(
                context, tierer.rewriter, tierer.retention.deleter, require_leader, self._delete_expired
            )
            await eraser.erase(run, objects)
            await context.blocking(objects.remove_temporary_files)
        run.remainders += objects.remainders
        folder = context.options.state_dir / CUTS / str(part)
        with suppress(FileNotFoundError):
            if any(name.endswith(Suffix.LOG) for name in os.listdir(folder)):
                run.add_remainder(f"{folder} on node {context.node} may have the keys until its segment is uploaded")

    async def _require_leader(self, topic: str, part: PartitionId) -> None:
        """A new leader writes the head before any other object, and so does a node that extends the archive's start."""
        context, bucket = self.tierer.context, self.tierer.context.bucket
        read = partial(read_head, bucket.store, bucket.keys, topic, part.topic_id, part.partition, omits=lambda _: True)
        if (stored := await context.blocking(read)) is not None:
            self.tierer.leadership.ownership.release_if_replaced(part, stored.head)
        if stored is None or not context.ownership.owns(part):
            raise ClaimLost("another node has written the partition's head")

    async def _delete_expired(self, run: PartitionErasure, stop: int) -> None:
        """The next step of the pass deletes their old versions."""
        context, part = self.tierer.context, run.end.part
        await self.tierer.rewriter.replacer.publish_head(part)
        await self._require_leader(run.erasure.topic, part)
        rows = await asyncio.to_thread(context.catalog.segments, part, CopyState.COPY_FINISHED)
        due = [row for row in rows if row.released_ms is not None and row.remote.next_base <= stop]
        delete = partial(delete_segments, context.bucket, context.catalog, context.refusals, due)
        await context.blocking(partial(delete, now_ms=context.now_ms()), Priority.BULK)

    # --- partitions without a leader; blocking -----------------------------------------------------------------------
    def _check_unled(self, run: PartitionErasure) -> bool:
        """Return False if the partition has segments for a leader to rewrite."""
        bucket, topic, part = self.tierer.context.bucket, run.erasure.topic, run.end.part
        folder = bucket.keys.partition_folder(topic, part.topic_id, part.partition)
        if run.end.is_live and any(bucket.store.list(folder)):
            return False
        self._check_leaderless(run, topic, part, run.has_keys, run.end.stop)
        return True

    def _check_displaced(self, run: PartitionErasure, work: _Work) -> None:
        """A takeover copies truncated segments as they are. It does so before the leader's pass."""
        for target in find_displaced_topics(self.tierer.context.bucket, EraseTarget(run.erasure.topic)):
            assert target.topic_id is not None
            part = PartitionId(target.topic_id, run.end.partition)
            self._check_leaderless(run, target.topic, part, work.has_keys[part], ALL_OFFSETS)

    def _check_leaderless(
        self, run: PartitionErasure, topic: str, part: PartitionId, known: dict[Uuid, bool], stop: int
    ) -> None:
        bucket, keys = self.tierer.context.bucket, select_keys([run.erasure], lambda _: max(stop, 1))
        assert keys is not None
        require_unclaimed(bucket)
        run.remainders += check_leaderless(bucket, topic, part, keys, known)
        run.remainders += TopicObjects(bucket, topic).erase_index(part, stop, run.clean_index)

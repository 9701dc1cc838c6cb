"""Keeps the bucket's own documents up with the catalog: heads (CAS, batched) and topic files."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.base.errors import DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.errors import BucketFull, ClaimLost, RequestRefused
from tierd.remote.failures import Operation
from tierd.remote.heads import Gap, Head, StoredHead, update_head
from tierd.remote.key_limits import is_limit_error
from tierd.remote.topics import TopicFile, put_topic
from tierd.storage.setaside import SetAside
from tierd.tiering.catalog import HEADS_MS
from tierd.tiering.divergence import local_epochs
from tierd.tiering.dropped import still_missing
from tierd.tiering.intake import entry_of
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.loss_record import compute_compacted_below, compute_lost
from tierd.tiering.options import TopicState
from tierd.tiering.ownership import COMMIT_WITHIN_MS
from tierd.tiering.rows import CatalogPartition
from tierd.tiering.settling import settle
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)


_LAST_WORDS_S = 2
_WHY_IS_LOST = "accepted; the head that said why did not parse"


class Publisher:
    """Writes what is dirty. A head or file that fails stays dirty and is tried at the next tick."""

    def __init__(self, state: TierState, set_aside: SetAside, on_tombstone: Callable[[Uuid], None]) -> None:
        """*set_aside* keeps the bytes of a head that does not parse and is written over."""
        self._state = state
        self._set_aside = set_aside
        self._on_tombstone = on_tombstone
        self._writing = asyncio.Lock()
        """One document at a time, removals too: a head that is removed does not come back behind its removal."""
        self._stored: dict[PartitionId, StoredHead] = {}
        """What this process wrote last, without entries: the next update needs no GET."""
        self._updated_ms = 0
        """See HEADS_MS."""
        self._kept: dict[tuple[TopicPartition, str], bytes] = {}
        """What was set aside last, by the name that it got there."""
        self._accepting: dict[PartitionId, Sequence[Gap]] = {}
        """Gaps on their way into a head."""
        self.last_error: TierdError | OSError | None = None
        """Of the most recent write that failed. Any successful write clears BucketFull."""
        self.on_gaps: Callable[[PartitionId, Sequence[Gap]], None] = lambda part, gaps: None
        """Told of those that a head has which was just written: also what an earlier run accepted, and was killed."""

    async def tick(self) -> None:
        """Everything that is dirty, after one look whether the bucket is still ours."""
        await self.catch_up()

    async def catch_up(self) -> bool:
        """As `tick`; True when all that was dirty is written: readers of the bucket see what the catalog has."""
        topics = self._state.catalog.topics(dirty=True)
        heads = [part for part in self._state.catalog.dirty_heads() if self._state.ownership.owns(part)]
        if not self._writing.locked():  # a head is not marked dirty while it is being written
            self._state.failures.retain(Operation.HEAD, set(heads))
        ours = {one.topic_id for one in topics if self._state.ownership.owns(PartitionId(one.topic_id, 0))}
        self._state.failures.retain(Operation.TOPIC_FILE, ours)
        if not topics and not heads:
            return True
        if not await self._state.ownership.verify():
            return False
        return all([await self._topics(topics), await self.heads(heads)])

    async def flush(self) -> TierdError | OSError | None:
        """Write all pending heads and topic files, including any in progress. Returns the error that prevents it."""
        self.last_error = None
        async with self._writing:
            pass  # if the write in progress fails, its head is dirty again
        if await self.catch_up():
            return None
        return self.last_error or RemoteUnavailable(self._state.claim_status.why_not_owned)

    async def last_words(self) -> None:
        """At a stop: what is behind, as far as the bucket takes it at once. The next start would write it, too."""
        try:
            async with asyncio.timeout(_LAST_WORDS_S):
                await self.tick()
        except (TimeoutError, DiskFull):
            log.info("some heads or topic files are behind when tierd stops")

    async def heads(self, parts: Sequence[PartitionId]) -> bool:
        """True when all of *parts* are written. The caller has just asked `owned`."""
        if parts:
            catalog = self._state.catalog
            self._updated_ms = max(self._state.clock.now_ms(), int(catalog.get(HEADS_MS) or 0) + 1)
            with suppress(DiskFull):  # the next start looks longer then
                catalog.put(HEADS_MS, str(self._updated_ms))
        return all([await self._head_written(part) for part in parts])

    async def is_told(self, part: PartitionId) -> bool:
        """Whether the head says all that the catalog does, written now if need be.

        Nothing else in the bucket knows of empty ranges: they are told before anything hides that they were there.
        """
        row = self._state.catalog.partition(part)
        if row is None or not (row.head_dirty or self._writing.locked()):
            return True
        return await self._state.ownership.verify(COMMIT_WITHIN_MS) and await self.heads([part])

    async def accept(self, part: PartitionId, gaps: Sequence[Gap]) -> bool:
        """Write *gaps* into the head, beside those that are there; False when that cannot be. As `heads` otherwise."""
        self._accepting[part] = gaps
        try:
            return await self.heads([part])
        finally:
            del self._accepting[part]

    async def _head_written(self, part: PartitionId) -> bool:
        on_error = partial(self._state.partition_failed, Operation.HEAD, part=part)
        if not await self._step(partial(self._write_head, part), part, on_error):
            return False
        self._state.failures.succeeded(Operation.HEAD, part)
        if self._state.rotten.pop(part, None) is not None:
            log.warning(
                "a head that did not parse is written again", extra={"partition": self._state.views.name_of(part)}
            )
            self._state.tell(part)
        stored = self._stored.get(part)
        if stored is not None and stored.head.gaps:
            self.on_gaps(part, stored.head.gaps)
        return True

    async def forget(self, part: PartitionId) -> None:
        """Its rows are about to be made anew: returns once no head is on its way that was made of the old ones."""
        async with self._writing:
            self._stored.pop(part, None)

    async def drop(self, partition: CatalogPartition) -> None:
        """The head, then the row, of a deleted topic's partition that has nothing else left. Raises TierdError."""
        async with self._writing:
            bucket, part = self._state.bucket, partition.part
            key = bucket.keys.head(partition.topic, part.topic_id, part.partition)
            await self._state.blocking(lambda: bucket.store.delete([key]))  # the sweep deletes its pages
            self._state.catalog.drop_partition(part)
            self._stored.pop(part, None)

    async def _topics(self, topics: Sequence[TopicState]) -> bool:
        """True when all of them that are ours to write are written."""
        behind, failures = False, self._state.failures
        for topic in topics:
            first = PartitionId(topic.topic_id, 0)
            if not self._state.ownership.owns(first):
                continue
            on_error = partial(failures.failed, Operation.TOPIC_FILE, key=topic.topic_id, topic=topic.topic)
            if not await self._step(partial(self._write_topic, topic), first, on_error):
                behind = True
                continue
            failures.succeeded(Operation.TOPIC_FILE, topic.topic_id)
            if topic.deleted_ms is not None:
                self._on_tombstone(topic.topic_id)
        return not behind

    async def _step(self, work: Callable[[], None], part: PartitionId, on_error: Callable[[Exception], None]) -> bool:
        """False when it has to be done again; once the claim is lost nothing is tried any more. *part* is what the
        document is about, the first one for a topic file."""
        try:
            async with self._writing:
                if self._state.stopping or not self._state.held:
                    return False
                await self._state.blocking(work)
        except ClaimLost as lost:
            self._state.ownership.mark_fenced(part, str(lost))
            return False
        except (TierdError, OSError) as error:  # away, or a document of a later format: the others go on
            log.warning("a head or topic file is behind: %s", error)
            self.last_error = error
            on_error(error)
            return False
        if isinstance(self.last_error, BucketFull):
            self.last_error = None
        return True

    # --- in a thread -------------------------------------------------------------------------------------------------
    def _write_topic(self, topic: TopicState) -> None:
        try:
            self._put_topic(topic)
        except RequestRefused as error:
            if not self._is_obsolete(topic.topic_id, error):
                raise
        self._state.catalog.topic_written(topic)

    def _is_obsolete(self, topic_id: Uuid, error: Exception) -> bool:
        """Whether the write concerns a deleted topic whose name is too long for the server: no such object exists."""
        row = self._state.catalog.topic(topic_id)
        is_deleted = row is not None and row[0].deleted_ms is not None
        return is_deleted and isinstance(error, RequestRefused) and is_limit_error(error.key, error.code)

    def _put_topic(self, topic: TopicState) -> None:
        bucket = self._state.bucket
        put_topic(
            bucket.store,
            bucket.keys,
            TopicFile(
                topic=topic.topic,
                topic_id=topic.topic_id,
                partitions=topic.partitions,
                config=topic.config,
                created_ms=topic.created_ms,
                deleted_ms=topic.deleted_ms,
                epoch=self._state.ownership.leader_epoch(PartitionId(topic.topic_id, 0)),
                adopted=topic.adopted,
            ),
            partial(self._keep, TopicPartition(topic.topic, 0), "topic.json"),
        )

    def _write_head(self, part: PartitionId) -> None:
        catalog, bucket = self._state.catalog, self._state.bucket
        if not self._state.ownership.owns(part):
            raise ClaimLost("it was let go while its head waited")
        catalog.head_taken(part)
        row = catalog.partition(part)
        if row is None:
            return
        try:
            dropped = self._dropped(part)
            stored = update_head(
                bucket.store,
                bucket.keys,
                lambda old: self._head(part, row.topic, old, dropped),
                topic=row.topic,
                topic_id=part.topic_id,
                partition=part.partition,
                known=self._stored.pop(part, None),
                on_rotten=partial(self._rotten, TopicPartition(row.topic, part.partition), part),
            )
        except (TierdError, OSError) as error:
            if self._is_obsolete(part.topic_id, error):
                return
            catalog.touch_head(part)
            raise
        self._stored[part] = StoredHead(replace(stored.head, entries=()), stored.etag)

    def _dropped(self, part: PartitionId) -> tuple[Gap, ...]:
        """What was dropped before it was copied, without copies that were committed after all. Raises
        RemoteUnavailable."""
        state, gaps = self._state, self._state.catalog.dropped.of(part)
        for row in state.catalog.segments(part, CopyState.COPY_STARTED) if gaps else ():
            if row.remote.next_base <= gaps[-1].stop:  # nobody has it in hand: copies go on behind the gap
                settle(state.bucket, state.catalog, state.clock, row, state.options.settle_ms)
        return still_missing(gaps, [(one.base, one.next_base) for one in state.catalog.views(part)] if gaps else ())

    def _rotten(self, name: TopicPartition, part: PartitionId, raw: bytes, why: str) -> None:
        """What a head says that nothing else does, log start and gaps, is then as disk and catalog know it."""
        self._state.rotten[part] = why
        self._keep(name, "head.json", raw, why)

    def _keep(self, name: TopicPartition, file: str, raw: bytes, why: str) -> None:
        """It is written over next: once, however often that has to be tried."""
        if self._kept.get((name, file)) != raw:
            kept = self._set_aside.keep(name, file, raw)
            self._kept[name, file] = raw
            facts = {"of": str(name), "kept": kept}
            log.error("what does not parse in the bucket is set aside and written again: %s", why, extra=facts)

    def known_gaps(self, part: PartitionId) -> tuple[Gap, ...]:
        """What the catalog knows of gaps that were accepted; who did it and why stood in the head alone."""
        return tuple(
            Gap(start=start, stop=stop, reason=_WHY_IS_LOST) for start, stop in self._state.catalog.gaps.spans(part)
        )

    def _head(self, part: PartitionId, topic: str, old: Head | None, dropped: Sequence[Gap]) -> Head:
        """The catalog's state; gaps, and a log start further on, stay as they are in the bucket."""
        state = self._state
        assert state.claim_status.run is not None
        row = state.catalog.partition(part)
        rows = state.catalog.segments(part, CopyState.COPY_FINISHED)
        log_start = row.log_start or 0 if row else 0
        view = state.views.get(part)
        lineage = () if view is None else local_epochs(view)
        topic_row = state.catalog.topic(part.topic_id)
        new = Head(
            topic=topic,
            topic_id=part.topic_id,
            partition=part.partition,
            epoch=state.ownership.leader_epoch(part),
            node=state.node,
            incarnation=state.claim_status.run.incarnation,
            updated_ms=self._updated_ms,
            lineage=lineage or (old.lineage if old else ()),
            log_start=max(log_start, old.log_start if old else 0),
            copied_to=row.copied_to if row else None,
            gaps=joined(old.gaps if old else self.known_gaps(part), (*self._accepting.get(part, ()), *dropped)),
            lost=compute_lost(old, view, log_start, rows),
            compacted_below=compute_compacted_below(old, view, None if topic_row is None else topic_row[0]),
            entries=tuple(entry_of(one) for one in rows),
        )
        return state.ownership.prepare_head(part, old, new)


def joined(old: Sequence[Gap], new: Sequence[Gap]) -> tuple[Gap, ...]:
    """Ascending; what is accepted again, or goes on, counts as it was accepted last."""
    left = [gap for gap in old if not any(one.start <= gap.start and gap.stop <= one.stop for one in new)]
    gaps = {(gap.start, gap.stop): gap for gap in (*left, *new)}
    return tuple(gaps[span] for span in sorted(gaps))

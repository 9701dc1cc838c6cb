"""Offsets that the bucket is known to have lost: which they are, and that somebody has accepted that they are.

An accepted gap stands in the partition's head with who and why; its segments are forgotten, so that they hold nothing
up any more. What is left of their objects stays in the bucket.
"""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile, RemoteUnavailable, Usage
from tierd.base.ids import PartitionId
from tierd.base.spans import covers, uncovered
from tierd.remote.heads import Gap, read_head
from tierd.tiering.copying import Copying
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import Loss
from tierd.tiering.publish import Publisher, joined
from tierd.tiering.rows import CatalogPartition
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)

HOLE = "no segment has these offsets"


@dataclass(frozen=True, slots=True)
class Missing:
    """Offsets [start, stop) that cannot be read from the bucket, though they should be there."""

    start: int
    stop: int
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class GapRow:
    """One gap of a partition."""

    topic: str
    partition: int
    start: int
    stop: int
    accepted: bool
    why: str
    """What was found, or the reason for which it was accepted."""
    who: str = ""
    accepted_ms: int | None = None


def holes(ranges: Iterable[tuple[int, int]], start: int, stop: int) -> list[Missing]:
    """What of [start, stop) no range has."""
    return [Missing(*span, HOLE) for span in uncovered(ranges, start, stop)]


def still_open(missing: Iterable[Missing], accepted: Sequence[Gap]) -> list[Missing]:
    """What nobody has accepted yet, ascending."""
    found = []
    for one in missing:
        inside = [(gap.start, gap.stop) for gap in accepted]
        found += [Missing(left.start, left.stop, one.why) for left in holes(inside, one.start, one.stop)]
    return sorted(found, key=lambda one: one.start)


def chosen(missing: Sequence[Missing], start: int | None, stop: int | None, name: str) -> list[Missing]:
    """Those that lie in [start, stop), all without both. Raises Usage unless they are whole, and all of it."""
    found = [one for one in missing if (start is None or one.stop > start) and (stop is None or one.start < stop)]
    if not found:
        raise Usage(f"{name}: nothing is known to be lost there (`tierd gaps list`)")
    first, last = found[0].start if start is None else start, found[-1].stop if stop is None else stop
    sound = [] if start is None else holes([(one.start, one.stop) for one in found], first, last)
    if sound:
        raise Usage(f"{name}: offsets {sound[0].start} to {sound[0].stop - 1} are not lost")
    cut = next((one for one in found if one.start < first or one.stop > last), None)
    if cut is not None:
        raise Usage(f"{name}: offsets {cut.start} to {cut.stop - 1} are lost together: accept all of them")
    return found


class Gaps:
    """Loop thread only."""

    def __init__(self, state: TierState, copying: Copying, publisher: Publisher) -> None:
        self._state = state
        self._copying = copying
        self._publisher = publisher
        publisher.on_gaps = self.settle

    async def known(self) -> tuple[GapRow, ...]:
        """Accepted ones and open ones. A head that does not parse has no accepted ones. Raises RemoteUnavailable, but
        not while offsets are dropped because the bucket is away: then what is known here is what there is."""
        rows: list[GapRow] = []
        live, of = self._live(), self._state.catalog.dropped.of
        dropping = any(of(row.part) for row in live)
        away = False
        for row in live:
            accepted: tuple[Gap, ...] = ()
            try:
                accepted = () if away else await self._accepted(row)
            except RemoteUnavailable:
                if not dropping:
                    raise
                away = True
            accepted = joined(accepted or self._publisher.known_gaps(row.part), of(row.part))
            rows += [accepted_row(row.topic, row.part.partition, gap) for gap in accepted]
            rows += [open_row(row.topic, row.part.partition, one) for one in still_open(self._missing(row), accepted)]
        return tuple(rows)

    async def accept(
        self, topic: str, partition: int, start: int | None, stop: int | None, *, who: str, why: str, dry: bool
    ) -> tuple[GapRow, ...]:
        """Accept what is lost in [start, stop), or all of the partition that is; gives what was.

        Raises Usage when that is not what is lost, or the disk still has it; RemoteUnavailable.
        """
        row = self._find(topic, partition)
        name = f"{topic}-{partition}"
        found = chosen(self._missing(row) + self._inside_segments(row, start, stop), start, stop, name)
        again = next((one for one in found if self._comes_back(row.part, one)), None)
        if again is not None:
            raise Usage(f"{name}: offsets {again.start} to {again.stop - 1} are on the disk: they are copied again")
        now_ms = self._state.clock.now_ms()
        gaps = tuple(Gap(start=one.start, stop=one.stop, reason=why, who=who, accepted_ms=now_ms) for one in found)
        if not dry:
            await self._keep(row, gaps)
        return tuple(accepted_row(row.topic, row.part.partition, gap) for gap in gaps)

    async def _keep(self, row: CatalogPartition, gaps: Sequence[Gap]) -> None:
        """Once the head has them, `settle` follows, after a kill with the next start's head."""
        state = self._state
        if not await state.ownership.verify() or not await self._publisher.accept(row.part, gaps):
            why = state.claim.detail or "the bucket does not answer"
            raise RemoteUnavailable(f"the head of {state.views.name_of(row.part)} could not be written: {why}")

    def settle(self, part: PartitionId, gaps: Sequence[Gap]) -> None:
        """The head of *part* has these *gaps*. What lies in those that are new is forgotten, and nothing waits for it
        any more."""
        state = self._state
        new = [gap for gap in gaps if not state.catalog.passes(part, gap.start, gap.stop)]
        lost = {loss.segment_id for loss in state.losses.of(part) if _is_in(loss, gaps)}
        if not new and not lost:
            return
        rows = state.catalog.segments(part, CopyState.COPY_FINISHED) if lost else []
        inside = [one for one in rows if one.remote.segment_id in lost]
        state.catalog.accept(part, [(gap.start, gap.stop) for gap in new], inside)
        for one in inside:
            state.forget(one.remote.segment_id)
        state.losses.mended(part, inside)
        for gap in new:
            facts = {"start": gap.start, "stop": gap.stop, "who": gap.who, "why": gap.reason}
            log.warning("lost offsets are accepted", extra={"partition": state.views.name_of(part), **facts})
        state.tell(part)
        self._copying.wake(part)

    def _missing(self, row: CatalogPartition) -> list[Missing]:
        """Holes between log start and copied end, and segments that are lost."""
        state = self._state
        committed = [one.remote for one in state.catalog.segments(row.part, CopyState.COPY_FINISHED)]
        ranges = [(one.base, one.next_base) for one in committed]
        view = state.views.get(row.part)
        told = [at for at in (row.log_start, view.log_start if view is not None else None) if at is not None]
        log_start = max(told or [min((first for first, _ in ranges), default=0)])
        lost = [Missing(loss.base, loss.next_base, loss.why) for loss in state.losses.of(row.part)]
        found = [*lost, *holes(ranges, log_start, row.copied_to or 0)]
        return sorted((one for one in found if one.stop > log_start), key=lambda one: one.start)

    def _inside_segments(self, row: CatalogPartition, start: int | None, stop: int | None) -> list[Missing]:
        """The range [start, stop), if intact segments span it and their record counts leave that many offsets empty.

        The catalog does not know which offsets of a segment have no record, so the operator has to name them.
        """
        if start is None or stop is None or any(one.start < stop and start < one.stop for one in self._missing(row)):
            return []
        catalog = self._state.catalog
        segments = catalog.committed(row.part, start, stop)
        spans = [(one.remote.base, one.remote.next_base) for one in segments]
        accepted = [*catalog.gaps.spans(row.part), (start, stop)]
        for segment, span in zip(segments, spans, strict=True):
            records = segment.records if segment.remote.size_bytes else 0
            if records is None or records > sum(end - begin for begin, end in uncovered(accepted, *span)):
                return []
        return [Missing(start, stop, "no record has these offsets")] if covers(spans, start, stop) else []

    def _comes_back(self, part: PartitionId, one: Missing) -> bool:
        """Whether the disk has a segment that takes the lost one's place."""
        mends = self._copying.mends(part) if part in self._state.views else ()
        return any((segment.base, segment.next_base) == (one.start, one.stop) for segment in mends)

    def _live(self) -> list[CatalogPartition]:
        deleted = {topic.topic_id for topic in self._state.catalog.topics() if topic.deleted_ms is not None}
        return [row for row in self._state.catalog.partitions() if row.part.topic_id not in deleted]

    def _find(self, topic: str, partition: int) -> CatalogPartition:
        found = [row for row in self._live() if (row.topic, row.part.partition) == (topic, partition)]
        if len(found) > 1:
            found = [row for row in found if row.part in self._state.views]
        if not found:
            raise Usage(f"{topic}-{partition}: the bucket has no such partition")
        return found[0]

    async def _accepted(self, row: CatalogPartition) -> tuple[Gap, ...]:
        bucket = self._state.bucket

        def read() -> tuple[Gap, ...]:
            try:
                head = read_head(bucket.store, bucket.keys, row.topic, row.part.topic_id, row.part.partition)
            except CorruptFile:
                return ()
            return head.head.gaps if head is not None else ()

        return await self._state.blocking(read)


def _is_in(loss: Loss, gaps: Iterable[Gap]) -> bool:
    return any(gap.start <= loss.base and loss.next_base <= gap.stop for gap in gaps)


def accepted_row(topic: str, partition: int, gap: Gap) -> GapRow:
    return GapRow(
        topic=topic,
        partition=partition,
        start=gap.start,
        stop=gap.stop,
        accepted=True,
        why=gap.reason,
        who=gap.who,
        accepted_ms=gap.accepted_ms,
    )


def open_row(topic: str, partition: int, one: Missing) -> GapRow:
    return GapRow(topic=topic, partition=partition, start=one.start, stop=one.stop, accepted=False, why=one.why)

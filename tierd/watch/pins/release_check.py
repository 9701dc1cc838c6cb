"""Confirms the bucket's objects before a pin that is the last local copy of a segment is released.

The bucket scan shows that they exist and have the right sizes. That is enough while Kafka still has the segment,
because releasing its pin then deletes nothing.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.partition_records import DroppedOffsets
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.listing.folders import list_pages
from tierd.reader.verify.segment_check import check_object, find_unconfirmed_kinds
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import HEAD, Gap
from tierd.tiering.context.tierer_context import TiererContext
from tierd.watch.pins.pin_store import PinStore, SoleCopy, oldest

log = logging.getLogger(__name__)

_WAIT_S = 2.0
"""How long pinning waits for a check, which then continues in the background."""
_RECHECK_MS = 60_000
"""How long a result is used. Damaged objects are then checked again."""

_Key = tuple[PartitionId, Span]


@dataclass(frozen=True, slots=True)
class _Result:
    checked_ms: int
    """Monotonic."""
    fault: Failure | None


@dataclass(slots=True)
class PinReleaseCheck:
    """The pin thread calls `request` and `is_confirmed`, which never block. `run` does the checks on the event loop."""

    context: TiererContext
    on_damaged: Callable[[PartitionId, int, int], object] = lambda part, start, stop: None
    """Starts the repair of the segments in an offset range."""
    _wanted: dict[_Key, HeadSummary] = field(default_factory=dict)
    _results: dict[_Key, _Result] = field(default_factory=dict)
    _task: asyncio.Task[None] | None = None

    def request(self, wanted: dict[_Key, HeadSummary]) -> None:
        """Replace the set of pins that need a check, or still need its result. Each has its partition's head."""
        self._wanted = wanted

    def is_confirmed(self, part: PartitionId, span: Span) -> bool:
        result = self._current_result((part, span))
        return result is not None and result.fault is None

    def list_failures(self) -> Iterator[Failure]:
        results = filter(None, map(self._results.get, self._wanted))
        return (result.fault for result in results if result.fault is not None)

    async def run(self) -> bool:
        """Check the requested pins, unless a check is in progress. Return whether some may be released now."""
        if self._task is not None:
            if not self._task.done():
                return False
            self._task.result()
        self._results = {key: result for key, result in self._results.items() if key in self._wanted}
        due = {key: head for key, head in self._wanted.items() if self._current_result(key) is None}
        if not due or self.context.outages.is_active:
            return False
        self._task = asyncio.create_task(self._check_all(due))
        await asyncio.wait({self._task}, timeout=_WAIT_S)
        return any(self.is_confirmed(*key) for key in due)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    def _current_result(self, key: _Key) -> _Result | None:
        result = self._results.get(key)
        is_current = result is not None and self.context.clock.monotonic_ms() - result.checked_ms < _RECHECK_MS
        return result if is_current else None

    async def _check_all(self, due: dict[_Key, HeadSummary]) -> None:
        async def check(key: _Key) -> None:
            (part, span), head = key, due[key]
            why = await self.context.blocking(partial(self._find_fault, part, span, head))
            fault = None if why is None else _describe_fault(head, span, why)
            self._results[key] = _Result(self.context.clock.monotonic_ms(), fault)
            if fault is not None:
                log.error("%s", fault.error, extra={"partition": f"{head.topic}-{head.partition}"})
                self.on_damaged(part, *span)

        try:
            await self.context.bucket.transfers.for_each(due, check)
        except (TierdError, OSError) as error:
            log.warning("cannot confirm uploaded segments yet, so their pins stay: %s", error)

    def _find_fault(self, part: PartitionId, span: Span, head: HeadSummary) -> str | None:
        """Return why an archived object of *span* is damaged, or None. Blocking."""
        bucket = self.context.bucket
        rows = self._load_rows(part, span, head)
        etags = {info.key: info.etag for info in list_pages(bucket, rows)}
        for row in rows:
            for kind in find_unconfirmed_kinds(row, etags, is_evicting=True):
                why = check_object(bucket, None, row, kind)
                if why is not None and not self._has_expired(row):
                    return why
        return None

    def _has_expired(self, row: CatalogSegment) -> bool:
        """Read the head again: any node may have released the segment and deleted its objects since. Blocking."""
        bucket, segment = self.context.bucket, row.remote
        key = bucket.keys.head(segment.topic, segment.part.topic_id, segment.part.partition)
        head, _ = HEAD.now(bucket.store, key, on_rotten=None)
        return head is not None and segment.next_base <= head.released_to

    def _load_rows(self, part: PartitionId, span: Span, head: HeadSummary) -> Sequence[CatalogSegment]:
        """Return the head's segments in *span*. This instance's catalog has the ETags of those that it uploaded."""
        start, stop = span
        entries = tuple(entry for entry in head.read_between(start, stop) if entry.next_base > head.released_to)
        rows = rows_from_head(self.context.bucket.keys, head.with_entries(entries), except_for=())
        return [self._find_finished(row) or row for row in rows]

    def _find_finished(self, row: CatalogSegment) -> CatalogSegment | None:
        """The row of an upload whose last response was lost lacks the sizes of its objects."""
        remote = row.remote
        known = self.context.catalog.segments_to_reload(remote.part, remote.base, remote.base + 1)
        finished = (other for other in known if other.state is CopyState.COPY_FINISHED)
        return next((other for other in finished if other.remote.segment_id == remote.segment_id), None)


def _describe_fault(head: HeadSummary, span: Span, why: str) -> Failure:
    error = f"offsets {span[0]} to {span[1] - 1} stay pinned, because the bucket's copy is damaged: {why}"
    return Failure(operation=Operation.ARCHIVE, error=error, topic=head.topic, partition=head.partition)


# --- Drops pins (hard links to Kafka's segments) that exceed `watch.pin.max.bytes` or `tierd.disk.drop.bytes`.
# Blocking.
#
# Only pins of segments that Kafka has deleted use disk space. Their records are lost unless another instance has them.
_DROPPED_KEY = "given_up"
_DROP_REASON = "dropped for lack of disk space: Kafka deleted the records before they were uploaded"


class DroppedPins:
    """Offsets whose pins were dropped for lack of space, kept until the bucket has them or records the loss.
    Thread-safe. Changes are durable on return, and may raise DiskFull."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._offsets = DroppedOffsets(catalog.get(_DROPPED_KEY))
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def of(self, part: PartitionId) -> tuple[Gap, ...]:
        return self._offsets.of(part)

    def add(self, part: PartitionId, gap: Gap) -> None:
        with self._lock:
            self._save(self._offsets.json_with(part, gap))

    def forget(self, part: PartitionId) -> None:
        with self._lock:
            self._save(self._offsets.json_without(part))

    def _save(self, text: str) -> None:
        self._catalog.put(_DROPPED_KEY, text)
        self._offsets.load(text)


def enforce_limits(
    context: TiererContext, pins: PinStore, kept: list[SoleCopy], dropped: DroppedPins, max_bytes: int | None
) -> list[SoleCopy]:
    """Drop the oldest pins until both limits hold. *kept* and the result are `pins.sole_copies()` before and after."""

    def drop(copies: Sequence[SoleCopy], setting: str) -> list[SoleCopy]:
        names, now_ms = pins.names, context.clock.now_ms()
        for copy in copies:
            start, stop = copy.view.base, copy.view.next_base
            gap = Gap(start=start, stop=stop, reason=_DROP_REASON, who=setting, accepted_ms=now_ms)
            dropped.add(copy.part, gap)  # durable before the pin is removed
            fields = {"partition": str(names[copy.part]), "start": start, "stop": stop}
            log.error(
                "%s forces a pin to be dropped; RECORDS ARE LOST unless another tierd has them", setting, extra=fields
            )
            pins.unpin(copy.part, [(start, stop)])
        return pins.sole_copies() if copies else kept

    if max_bytes is not None:
        kept = drop(oldest(kept, sum(copy.disk_bytes for copy in kept) - max_bytes), "watch.pin.max.bytes")
    if (min_free_bytes := context.options.disk_drop_bytes) is not None:
        for pin_dir in {copy.pin_dir for copy in kept}:
            copies = [copy for copy in kept if copy.pin_dir == pin_dir]
            kept = drop(oldest(copies, min_free_bytes - pins.disk.free_bytes(pin_dir)), "tierd.disk.drop.bytes")
    return kept

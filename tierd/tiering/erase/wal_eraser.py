"""Removes erased records from the write-ahead log (PROTOCOLS.md, "Deleting objects"). Event loop thread only.

An object is never edited. The other records in it are stored again first, and then the whole object is deleted.
"""

import asyncio
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted, printable
from tierd.config.topic_settings import HOUR_MS
from tierd.reader.catalog.status_queries import BatchRefusal
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, as_version_reader
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.wal.objects import Preamble, read_preamble_with
from tierd.remote.object_keys import WalKey, WalPosition
from tierd.remote.store import DeleteOutcome, ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.tiering.context.fan_out import require_ownership
from tierd.tiering.erase.plan import ErasedPartition, EraseResult, Erasure, Remainder, RemainderKind
from tierd.tiering.erase.topic_objects import ErasableObjects, select_all_versions
from tierd.tiering.sweep.old_versions import OldVersions, purge_versions
from tierd.tiering.wal.releaser import WalReleaser

_CLEARED = "wal erased"
"""The catalog key of the erased offsets that are known to be in no WAL object, by partition."""
_RETAINED_PREFIX = "wal retained/"
"""Starts the catalog key of an erasure's first barrier, if Azure retains objects before it."""


class WalEraser:
    """Methods raise TierdError."""

    def __init__(self, releaser: WalReleaser) -> None:
        self._releaser = releaser
        self._context = context = releaser.context
        self._objects = releaser.objects
        self._lock = asyncio.Lock()
        self._started_ms = self._next_pass_ms = context.clock.monotonic_ms()
        self._cleared: dict[str, int] = json.loads(context.catalog.get(_CLEARED) or "{}")
        self._checked_void: set[WalPosition] = set()
        self._refused: dict[Erasure | None, RefusedVersions] = {}
        self._remainders: Sequence[Remainder] = ()
        context.failures.add_source(self._iter_failures)

    async def read_logged_ends(self, topic: str) -> dict[PartitionId, int]:
        await self._releaser.keeper.load()
        return {part: row.logged_end for part, row in self._releaser.keeper.newest.state.items() if row.topic == topic}

    async def plan(self, partitions: Sequence[ErasedPartition]) -> list[Remainder]:
        """Describe what prevents the erasure until an operator acts. Nothing is changed."""
        context, newest = self._context, self._releaser.keeper.newest.position
        stops = {erased.part: erased.stop for erased in partitions}
        if not self._objects.list_needed():
            return []
        await self._objects.refresh()
        if await self._find_obstacle(newest, stops) is None:
            return []
        barrier = replace(newest, sequence=newest.sequence + 1)
        erased = ErasedRecords(stops, self._objects.is_void)
        objects = await context.blocking(partial(WalObjects, context.bucket, erased, barrier))
        found = await context.blocking(partial(objects.find_current, dict(self._objects.listed)))
        is_needed = bool(found) and found[-1] >= self._objects.first
        return self._describe_obstacle(await self._find_obstacle(found[-1], stops) if is_needed else None)

    async def erase(self, erasure: Erasure) -> EraseResult:
        """Call it once the erasure is recorded, and the local segments are deleted."""
        stops = {erased.part: erased.stop for erased in erasure.partitions}
        remainders = await self._erase(stops, erasure)
        self._next_pass_ms = self._context.clock.monotonic_ms()
        return EraseResult(tuple(remainders), is_settled=not self._has_recent_failure())

    async def replace_objects(self, erasure: Erasure) -> EraseResult:
        """Like `erase`, but the offsets stay in the local logs, from which they are logged again."""
        stops = {erased.part: erased.stop for erased in erasure.partitions if erased.stop}
        remainders = await self._erase(stops, erasure, clears_offsets=False)
        return EraseResult(tuple(remainders), is_settled=not self._has_recent_failure())

    async def tick(self) -> None:
        """Apply the erasures that no journal has, as of release 0.2.0 or a lost host, and check late objects."""
        context, now_ms = self._context, self._context.clock.monotonic_ms()
        if not context.held or not self.has_wal or now_ms < self._next_pass_ms or self._lock.locked():
            return
        void = set(filter(self._objects.is_void, self._objects.listed))
        if not void <= self._checked_void:
            self._cleared, self._checked_void = {}, void
        erased = context.catalog.erased.to_dict()
        stops = {part: stop for part, stop in erased.items() if stop > self._cleared.get(str(part), 0)}
        try:
            remainders = await self._erase(stops, None) if stops else ()
        except (TierdError, OSError) as error:
            context.failures.failed(Operation.MAINTENANCE, error, _CLEARED)
            return
        self._remainders = [remainder for remainder in remainders if not remainder.final]
        context.failures.succeeded(Operation.MAINTENANCE, _CLEARED)
        if stops:
            self._next_pass_ms = now_ms + (HOUR_MS if self._remainders else context.options.settle_ms)

    @property
    def has_wal(self) -> bool:
        return self._releaser.keeper.record is not None or bool(self._objects.listed)

    async def _erase(
        self, stops: Mapping[PartitionId, int], erasure: Erasure | None, *, clears_offsets: bool = True
    ) -> list[Remainder]:
        context, writer = self._context, self._releaser.writer
        complete = erasure if erasure is not None and erasure.before_ms is None else None
        erased = ErasedRecords(stops, self._objects.is_void, complete)
        async with self._lock:
            barrier = WalPosition(context.claim.epoch + 1, 0) if writer is None else await writer.barrier()
            has_just_started = context.clock.monotonic_ms() - self._started_ms < context.options.settle_ms
            may_arrive_late = has_just_started or self._has_recent_failure()
            objects = await context.blocking(partial(WalObjects, context.bucket, erased, barrier))
            remainders = await self._erase_current(objects)
            remainders += await self._erase_versions(objects, erasure)
            if erasure is not None:
                remainders += await context.blocking(partial(self._describe_retained, objects, erasure, barrier))
            if self.has_wal:
                remainders += (remainder for remainder in objects.remainders if remainder.failed)
                if clears_offsets and all(remainder.final for remainder in remainders) and not may_arrive_late:
                    await self._record_cleared(stops)
        return remainders

    async def _erase_current(self, objects: WalObjects) -> list[Remainder]:
        context = self._context
        await self._objects.refresh()
        found = await context.blocking(partial(objects.find_current, dict(self._objects.listed)))
        obstacle = await self._releaser.release_now(found[-1]) if found else None
        released = [position for position in found if position < self._objects.first]
        await require_ownership(context)
        refused = await context.blocking(partial(objects.delete_current, released))
        if released:
            await self._objects.refresh()
        if not refused:
            still_listed = (self._objects.listed[at].key for at in released if at in self._objects.listed)
            refused = [DeleteOutcome(key, "they are still listed after their deletion") for key in still_listed]
        return self._describe_obstacle(obstacle) + self._describe_refusal(len(refused), refused)

    async def _erase_versions(self, objects: WalObjects, erasure: Erasure | None) -> list[Remainder]:
        refused = await self._context.blocking(partial(objects.delete_old_versions, self._refused.pop(erasure, None)))
        if refused is None:
            return []
        self._refused[erasure] = refused
        return self._describe_refusal(refused.count, [refused.outcome])

    async def _record_cleared(self, stops: Mapping[PartitionId, int]) -> None:
        self._cleared |= {str(part): stop for part, stop in stops.items()}
        await asyncio.to_thread(self._context.catalog.put, _CLEARED, json.dumps(self._cleared))

    async def _find_obstacle(self, position: WalPosition, stops: Mapping[PartitionId, int]) -> str | None:
        holds = await self._releaser.list_holds(position)
        kept = (hold for hold in holds if hold.is_blocked and hold.state.logged_end > stops.get(hold.state.part, 0))
        return await self._releaser.describe_reuse() or next(map(str, kept), None)

    def _has_recent_failure(self) -> bool:
        """Return whether the object of a failed upload can still arrive."""
        context, writer = self._context, self._releaser.writer
        failed_ms = None if writer is None else writer.last_failed_ms
        return failed_ms is not None and context.now_ms() - failed_ms < context.options.settle_ms

    def _describe_retained(self, objects: WalObjects, erasure: Erasure, barrier: WalPosition) -> list[Remainder]:
        """List the deleted WAL objects that the bucket still retains.

        Blocking. A retry keeps the first barrier, because later objects are deleted and retained all the time.
        """
        catalog, name = self._context.catalog, f"{_RETAINED_PREFIX}{erasure.target}/{erasure.requested_ms}"
        before_key = catalog.get(name) or self._context.bucket.keys.wal_object(barrier)
        if remainders := objects.describe_retained(before_key):
            catalog.put(name, before_key)
        return remainders

    def _describe_obstacle(self, obstacle: str | None) -> list[Remainder]:
        if obstacle is None:
            return []
        detail = f"objects with erased records are still needed: {printable(obstacle)}"
        return [
            Remainder(kind=RemainderKind.WAL, where=self._context.bucket.keys.wal_folder, detail=detail, failed=True)
        ]

    def _describe_refusal(self, count: int, outcomes: Sequence[DeleteOutcome]) -> list[Remainder]:
        if (refusal := BatchRefusal.of(outcomes)) is None:
            return []
        detail = f"{counted(count, 'WAL object')} with erased records could not be deleted: {printable(refusal.why)}"
        where = self._context.bucket.keys.wal_folder
        return [
            Remainder(kind=RemainderKind.REFUSED, where=where, detail=detail, failed=True, until_ms=refusal.until_ms)
        ]

    def _iter_failures(self) -> Iterator[Failure]:
        for remainder in self._remainders:
            operation = Operation.REFUSED_DELETE if remainder.kind is RemainderKind.REFUSED else Operation.DELETE
            yield Failure(operation=operation, error=f"an erasure is not complete: {remainder.detail}")


# --- Finds the WAL objects and old versions that have erased records, and deletes them. Blocking.
_BATCH_KEYS = 1_000


@dataclass(frozen=True, slots=True)
class ErasedRecords:
    stops: Mapping[PartitionId, int]
    """The offsets below these are erased."""
    is_void: Callable[[WalPosition], bool]
    complete: Erasure | None = None
    """An erasure of all records. It includes later offsets of other histories, such as those of a replaced owner."""

    def are_in(self, preamble: Preamble) -> bool:
        """Raises CorruptFile."""
        ranges = [item for item in preamble.parse_ranges() if item.size_bytes and item.part in self.stops]
        if any(item.start < self.stops[item.part] for item in ranges):
            return True
        if not ranges or self.complete is None:
            return False
        return preamble.header.cut_ms <= self.complete.requested_ms or self.is_void(preamble.header.position)


@dataclass(frozen=True, slots=True)
class RefusedVersions:
    """The old versions that a pass could not delete."""

    count: int
    outcome: DeleteOutcome
    last: OldVersions
    """Its lock ends last, so a retry can test it before it reads all versions again."""


class WalObjects(ErasableObjects):
    """The WAL before *barrier*, for one erasure. An object that cannot be read counts as having erased records."""

    def __init__(self, bucket: Bucket, erased: ErasedRecords, barrier: WalPosition) -> None:
        super().__init__(bucket, bucket.keys.wal_folder)
        self._erased = erased
        self._barrier = barrier
        self._folder = bucket.keys.wal_folder

    def find_current(self, listed: Mapping[WalPosition, ObjectInfo]) -> list[WalPosition]:
        def has_erased(info: ObjectInfo) -> bool:
            return self._has_erased(info.key, info.size, partial(self._bucket.store.get, info.key)) is not False

        with self._bucket.transfers.group() as group:
            verdicts = group.imap(has_erased, listed.values())
            return [position for position, is_found in zip(listed, verdicts, strict=True) if is_found]

    def delete_current(self, positions: Iterable[WalPosition]) -> list[DeleteOutcome]:
        """Delete released objects and all multipart uploads, whose content is unknown. Return the refusals."""
        uploads = [upload for upload in self._uploads[self._folder] if self._parse_position(upload.key)]
        outcomes = self._bucket.store.delete(list(map(self._bucket.keys.wal_object, positions)))
        return [*self._abort_uploads(uploads).values(), *(item for item in outcomes if item.refused is not None)]

    def delete_old_versions(self, earlier: RefusedVersions | None) -> RefusedVersions | None:
        """Delete the noncurrent versions that have erased records. *earlier* is the result of the last attempt."""
        if self._versioned is None:
            return None
        if earlier is not None and purge_versions(self._versioned, [earlier.last]):
            return earlier
        result, listed = None, self._list_histories(self._folder)
        while batch := list(islice(listed, _BATCH_KEYS)):
            with self._bucket.transfers.group() as group:
                found = {old.key: old for old in group.imap(self._select_versions, batch) if old is not None}
            if refused := purge_versions(self._versioned, list(found.values())):
                count = len(refused) + (0 if result is None else result.count)
                result = RefusedVersions(count, refused[max(refused)], found[max(refused)])
        return result

    def describe_retained(self, before_key: str) -> list[Remainder]:
        """What Azure retains cannot be read, so every object before *before_key* counts."""
        return self._describe_retained(self._folder, lambda key: key < before_key)

    def _select_versions(self, newest_first: Sequence[ObjectVersion]) -> OldVersions | None:
        """tierd writes a key once, so a readable version also speaks for those that another client has damaged."""
        reader = as_version_reader(self._bucket.store)
        assert reader is not None
        old = newest_first if newest_first[0].marker else newest_first[1:]
        verdicts = set()
        for version in (version for version in old if not version.marker):
            get = partial(reader.get, version.key, version_id=version.version_id)
            verdicts.add(self._has_erased(version.key, version.size, get))
        is_unreadable = verdicts == {None}
        return select_all_versions(old) if any(verdicts) or is_unreadable else None

    def _has_erased(self, key: str, size_bytes: int, get: Callable[[int, int], bytes]) -> bool | None:
        """Return None if the object cannot be read."""
        if (position := self._parse_position(key)) is None:
            return False
        try:
            return self._erased.are_in(read_preamble_with(get, key, size_bytes, position))
        except AccessRefused as error:
            if not error.denied:
                raise
            return None
        except CorruptFile, NotFound, ObjectArchived, RequestRefused:
            return None

    def _parse_position(self, key: str) -> WalPosition | None:
        """Return None unless *key* is that of an object before the barrier."""
        name = self._bucket.keys.parse(key)
        return name.position if isinstance(name, WalKey) and name.position < self._barrier else None

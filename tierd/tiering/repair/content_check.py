"""Reads the full content of remote segments that are suspected to be corrupt, which a listing cannot detect.

A corrupt segment is recorded as lost, like a missing one, and is uploaded again if the local file still exists.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.lost_segments import Fault, FaultKind
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_loader import to_head_entry
from tierd.archive.verify.findings import Finding, FindingKind, Verdict
from tierd.archive.verify.object_check import check_object, find_unconfirmed_kinds
from tierd.archive.verify.segment_check import check_segment
from tierd.archive.verify.segment_to_verify import SegmentToVerify
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans
from tierd.remote.errors import NotFound
from tierd.remote.object_keys import ObjectKind, SegmentObject
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.context import TiererContext

_RECHECK_MS = 3_600_000
"""A segment that was found intact is not read again for this long, however often it is reported."""


class ContentChecker:
    """Downloads and verifies remote segments that are suspected to be corrupt.

    Runs on the event loop; the reads run in parallel on the transfer scheduler.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._stems: dict[PartitionId, dict[str, int]] = {}
        """The key stem and the base offset of each suspected segment."""
        self._verified_ms: dict[Uuid, int] = {}

    def add_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Queue every segment that overlaps offsets [start, stop) for a full read, and return their number."""
        found = self._context.catalog.in_range(part, start, stop)
        for remote in found:
            self.add(part, remote.log_key)
            self._verified_ms.pop(remote.segment_id, None)
        return len(found)

    def add(self, part: PartitionId, key: str) -> None:
        """Queue the segment to which the object *key* belongs for a full read."""
        if isinstance(parsed := self._context.bucket.keys.parse(key), SegmentObject):
            self._stems.setdefault(part, {})[key.rpartition(".")[0]] = parsed.name.base

    def list_ranges(self, part: PartitionId) -> list[Span]:
        """Return the offset ranges of the suspected segments that are loaded."""
        rows = self._read_rows(part, self._stems.get(part, {}).values())
        return merge_spans((row.remote.base, row.remote.next_base) for row in rows)

    def _read_rows(self, part: PartitionId, bases: Iterable[int]) -> Iterator[CatalogSegment]:
        catalog = self._context.catalog
        for base in sorted(set(bases)):
            if catalog.is_loaded(part, base, base + 1):
                rows = catalog.segments_between(part, base, base + 1)
                yield from (row for row in rows if row.state is CopyState.COPY_FINISHED)

    def has_suspects(self, part: PartitionId) -> bool:
        return part in self._stems

    async def check_suspects(self, part: PartitionId) -> None:
        """Read the partition's suspected segments, and its known corrupt ones again. Raises RemoteUnavailable."""
        context, now_ms = self._context, self._context.clock.monotonic_ms()
        stems = dict(self._stems.get(part, {}))
        missing = context.losses.ids(part)
        if not stems and not missing:
            return

        def needs_reading(row: CatalogSegment) -> bool:
            segment_id = row.remote.segment_id
            if row.released_ms is not None or not row.remote.size_bytes:
                return False
            is_suspect = row.remote.stem in stems and not self._is_recently_verified(segment_id, now_ms)
            return context.losses.is_corrupt(segment_id) or (is_suspect and segment_id not in missing)

        async def read(row: CatalogSegment) -> None:
            findings = await context.blocking(partial(verify_content, context.bucket, row), Priority.BACKGROUND)
            why = next((finding.reason for finding in findings if finding.verdict is Verdict.FAILURE), None)
            if why is None and context.losses.is_corrupt(row.remote.segment_id):
                if any(finding.kind is FindingKind.NOT_CHECKED for finding in findings):
                    return  # only a complete read clears a fault
                check = partial(check_object, context.bucket, context.catalog, row, ObjectKind.MANIFEST)
                why = await context.blocking(check, Priority.BACKGROUND)
            if why is None:
                self._verified_ms[row.remote.segment_id] = now_ms
            self._record(row, why)

        corrupt = [loss.base for loss in context.losses.of(part) if context.losses.is_corrupt(loss.segment_id)]
        rows = self._read_rows(part, [*stems.values(), *corrupt])
        await context.bucket.transfers.for_each(filter(needs_reading, rows), read)
        reported = self._stems.pop(part, {})
        if reported_meanwhile := {stem: base for stem, base in reported.items() if stem not in stems}:
            self._stems[part] = reported_meanwhile

    def _record(self, row: CatalogSegment, why: str | None) -> None:
        context, part = self._context, row.remote.part
        if context.losses.record_content_check(part, context.views.name_of(part), row, why):
            context.notify_broker(part)

    async def check_objects(
        self, rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo], *, is_evicting: bool
    ) -> None:
        """Check those objects of *rows* that their *listed* ETags do not confirm. See `find_unconfirmed_kinds`.

        A different object is recorded as a loss. Raises RemoteUnavailable.
        """
        await self._compare_objects(rows, listed, self._context.catalog, self._record, is_evicting=is_evicting)

    async def find_replaced(self, rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo]) -> dict[Uuid, Fault]:
        """Return the losses that `check_objects` would record before an eviction. Nothing is recorded."""
        found: dict[Uuid, Fault] = {}

        def collect(row: CatalogSegment, why: str) -> None:
            found.setdefault(row.remote.segment_id, Fault(FaultKind.DAMAGED, why))

        await self._compare_objects(rows, listed, None, collect, is_evicting=True)
        return found

    async def _compare_objects(
        self,
        rows: Iterable[CatalogSegment],
        listed: Iterable[ObjectInfo],
        catalog: Catalog | None,
        on_fault: Callable[[CatalogSegment, str], None],
        *,
        is_evicting: bool,
    ) -> None:
        """Check the objects that their ETags do not confirm, and call *on_fault* for each damaged one.

        *catalog* gets the evidence for the intact objects.
        """
        context = self._context
        etags = {info.key: info.etag for info in listed}
        unconfirmed = ((row, find_unconfirmed_kinds(row, etags, is_evicting=is_evicting)) for row in rows)

        async def compare(item: tuple[CatalogSegment, list[ObjectKind]]) -> None:
            row, kinds = item
            for kind in kinds:
                if context.losses.is_corrupt(row.remote.segment_id):
                    return
                check = partial(check_object, context.bucket, catalog, row, kind)
                if (why := await context.blocking(check, Priority.BACKGROUND)) is not None:
                    on_fault(row, why)

        await context.bucket.transfers.for_each((item for item in unconfirmed if item[1]), compare)

    def _is_recently_verified(self, segment_id: Uuid, now_ms: int) -> bool:
        seen_ms = self._verified_ms.get(segment_id)
        return seen_ms is not None and now_ms - seen_ms < _RECHECK_MS


def verify_content(bucket: Bucket, row: CatalogSegment) -> list[Finding]:
    """Verify the whole segment. Blocking. Raises RemoteUnavailable.

    Data that appears corrupt is read twice, to rule out a transfer error.
    """
    remote = row.remote
    try:
        objects = {kind: bucket.store.head(remote.stem + kind) for kind in ObjectKind}
    except NotFound as error:
        return [Finding(Verdict.FAILURE, remote.base, remote.next_base, str(error))]
    segment = SegmentToVerify(name=remote.name, stem=remote.stem, row=row, objects=objects, entry=to_head_entry(row))
    return check_segment(bucket, segment, deep=True, crc_expected=False)

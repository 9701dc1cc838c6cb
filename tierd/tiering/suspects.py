"""Committed segments that somebody found damaged: all their bytes are read, and what is wrong with them is noted.

A LIST sees sizes only. What is damaged is lost like what is missing: it is copied again while the disk has it.
"""

from collections.abc import Iterable
from functools import partial

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import NotFound, ObjectArchived
from tierd.remote.keys import ObjectKind, SegmentName
from tierd.remote.open import Bucket
from tierd.remote.store import ObjectInfo
from tierd.tiering.etags import DATA_KINDS, RecordedObject, find_difference, record_etag
from tierd.tiering.intake import entry_of
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.segments import RemoteSegment
from tierd.tiering.state import TierState
from tierd.tiering.verify.facts import Seen
from tierd.tiering.verify.segment import check_segment
from tierd.tiering.verify.verdicts import Verdict

_AGAIN_MS = 3_600_000
"""What was found sound is not read again earlier, however often it is suspected."""


class Suspects:
    """Loop thread only; the reading runs in a thread."""

    def __init__(self, state: TierState) -> None:
        self._state = state
        self._stems: dict[PartitionId, set[str]] = {}
        self._sound_ms: dict[Uuid, int] = {}

    def add_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Every segment that has an offset in [start, stop); how many these are."""
        rows = self._state.catalog.segments(part, CopyState.COPY_FINISHED)
        found = [row.remote for row in rows if row.remote.base < stop and row.remote.next_base > start]
        for remote in found:
            self.add(part, remote.log_key)
            self._sound_ms.pop(remote.segment_id, None)
        return len(found)

    def add(self, part: PartitionId, key: str) -> None:
        """*key*: of one of a segment's objects."""
        self._stems.setdefault(part, set()).add(key.rpartition(".")[0])

    async def look(self, part: PartitionId) -> None:
        """Read what is suspected of *part*, and once more what is known to be damaged. Raises RemoteUnavailable."""
        state, now_ms = self._state, self._state.clock.monotonic_ms()
        stems = self._stems.get(part, set())
        missing = {loss.segment_id for loss in state.losses.of(part)}
        if not stems and not missing:
            return
        for row in state.catalog.segments(part, CopyState.COPY_FINISHED):
            segment_id = row.remote.segment_id
            if row.released_ms is not None or not row.remote.size_bytes:
                continue
            if not state.losses.is_damaged(segment_id) and (
                segment_id in missing or row.remote.stem not in stems or self._is_sound(segment_id, now_ms)
            ):
                continue
            why = await state.blocking(lambda row=row: damage(state.bucket, row))  # type: ignore[misc]
            if why is None:
                self._sound_ms[segment_id] = now_ms
            if state.losses.read(part, state.views.name_of(part), row, why):
                state.tell(part)
        self._stems.pop(part, None)

    async def check_new_etags(self, rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo]) -> None:
        """Check the content of those *rows* whose *listed* ETag is empty or not the recorded one.

        Call it before local copies are evicted: a listing alone does not detect other content of the same size. A
        different object is recorded as a loss. Raises RemoteUnavailable.
        """
        state = self._state
        etags = {info.key: info.etag for info in listed}
        for row in rows:
            for kind in DATA_KINDS if row.remote.size_bytes else ():
                recorded = RecordedObject.of(row.remote, kind)
                if etags.get(recorded.key) == recorded.etag or state.losses.is_damaged(row.remote.segment_id):
                    continue
                why = await state.blocking(partial(self._compare, row.remote, kind))
                if why is not None and state.losses.read(
                    row.remote.part, state.views.name_of(row.remote.part), row, why
                ):
                    state.tell(row.remote.part)

    def _compare(self, segment: RemoteSegment, kind: ObjectKind) -> str | None:
        """Describe how the object differs from what was uploaded; record its ETag if it does not. Blocking."""
        store, recorded = self._state.bucket.store, RecordedObject.of(segment, kind)
        try:
            info = store.head(recorded.key)
            difference = find_difference(store, recorded, info)
        except (NotFound, ObjectArchived) as error:
            return str(error)
        if difference is not None:
            return f"{recorded.key} was replaced: {difference}"
        if info.etag and info.etag != recorded.etag:
            record_etag(self._state.catalog, segment, kind, info.etag)
        return None

    def _is_sound(self, segment_id: Uuid, now_ms: int) -> bool:
        seen_ms = self._sound_ms.get(segment_id)
        return seen_ms is not None and now_ms - seen_ms < _AGAIN_MS


def damage(bucket: Bucket, row: CatalogSegment) -> str | None:
    """Why reads of the segment fail or give something else than was copied; None when all of it is sound. Blocking.

    What looks damaged is read twice. Raises RemoteUnavailable.
    """
    remote = row.remote
    name = SegmentName(remote.topic, remote.part.topic_id, remote.part.partition, remote.base, remote.segment_id)
    try:
        objects = {kind: bucket.store.head(remote.stem + kind) for kind in ObjectKind}
    except NotFound as error:
        return str(error)
    seen = Seen(name=name, stem=remote.stem, row=row, objects=objects, entry=entry_of(row))
    findings = check_segment(bucket, seen, deep=True, crc_expected=False)
    return next((one.reason for one in findings if one.verdict is Verdict.FAILURE), None)

"""Tracks committed segments whose objects are missing from the bucket, have the wrong size or are corrupt.

A lost segment stays COPY_FINISHED until it is uploaded again from the local file. Meanwhile, neither it nor any later
segment is evicted. Losses are stored in the catalog and survive a restart. Event loop thread only.
"""

import json
import logging
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogSegment
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ObjectInfo

log = logging.getLogger(__name__)

_KEY = "lost"
_DAMAGED = "damaged"
_KINDS = "lost kinds"


class FaultKind(StrEnum):
    """What a repair has to replace. The values are stored in the catalog."""

    MISSING_MANIFEST = "missing manifest"
    """The data objects are intact, so the manifest alone may be written again."""
    DAMAGED = "damaged"


@dataclass(frozen=True, slots=True)
class Fault:
    """Why a segment cannot be read from the bucket."""

    kind: FaultKind
    why: str
    needs_read: bool = field(default=False, compare=False)
    """Whether only a read may clear it. A row that is loaded from a head does not have the size of its manifest."""

    def __str__(self) -> str:
        return self.why


@dataclass(frozen=True, slots=True)
class LostSegment:
    segment_id: Uuid
    base: int
    next_base: int
    size_bytes: int
    fault: Fault


class LostSegments:
    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lost: dict[PartitionId, dict[Uuid, LostSegment]] = {}
        self.on_changed: Callable[[PartitionId], None] = lambda part: None
        self._log_throttle = FailureLogThrottle()
        self._corrupt: dict[Uuid, Fault] = {
            Uuid.parse(segment_id): Fault(FaultKind.DAMAGED, why)
            for segment_id, why in json.loads(catalog.get(_DAMAGED) or "{}").items()
        }
        """Segments whose content failed a check. A listing with correct sizes does not clear them."""
        stored = json.loads(catalog.get(_KEY) or "{}")
        kinds = json.loads(catalog.get(_KINDS) or "{}")
        for row in catalog.find_by_ids(map(Uuid.parse, stored)):
            segment_id = str(row.remote.segment_id)
            kind = FaultKind(kinds[segment_id]) if segment_id in kinds else _infer_old_kind(row, stored[segment_id])
            self._add(row, Fault(kind, stored[segment_id]))

    def of(self, part: PartitionId) -> list[LostSegment]:
        """Return the partition's lost segments in offset order."""
        return sorted(self._lost.get(part, {}).values(), key=lambda loss: loss.base)

    def ids(self, part: PartitionId) -> set[Uuid]:
        return set(self._lost.get(part, ()))

    def ranges(self, part: PartitionId) -> tuple[tuple[int, int], ...]:
        return tuple((loss.base, loss.next_base) for loss in self.of(part))

    def list_ranges(self) -> dict[PartitionId, tuple[tuple[int, int], ...]]:
        """Return the `ranges` of each partition that has any."""
        return {part: self.ranges(part) for part, lost in self._lost.items() if lost}

    def record_listing(
        self, part: PartitionId, name: str, checked: Iterable[CatalogSegment], faults: Mapping[Uuid, Fault]
    ) -> bool:
        """Record the *faults* that a listing found among the *checked* segments. Return whether anything changed.

        A loss is logged the 1st, 2nd, 4th, 8th, ... time that it is found.
        """
        before = self.of(part)
        for row in checked:
            fault = faults.get(row.remote.segment_id) or self._corrupt.get(row.remote.segment_id)
            if fault is None:
                self._drop(part, row.remote.segment_id)
                continue
            if fault.needs_read:
                self._corrupt[row.remote.segment_id] = fault
            self._add(row, fault)
            if (times := self._log_throttle.failed(row.remote.segment_id)) is not None:
                fields = {"partition": name, "base": row.remote.base, "next_base": row.remote.next_base, "times": times}
                log.error("a remote segment is missing or corrupt: %s", fault, extra=fields)
        return self._save_if_changed(part, before)

    def record_content_check(self, part: PartitionId, name: str, row: CatalogSegment, why: str | None) -> bool:
        """Record the fault that a full read found, or None. Return whether anything changed."""
        if why is None:
            self._corrupt.pop(row.remote.segment_id, None)
        else:
            self._corrupt[row.remote.segment_id] = Fault(FaultKind.DAMAGED, why)
        return self.record_listing(part, name, [row], {})

    def is_corrupt(self, segment_id: Uuid) -> bool:
        return segment_id in self._corrupt

    def list_corrupt(self) -> dict[PartitionId, list[tuple[int, int]]]:
        """Return the offset ranges of the segments whose content failed a check."""
        ranges = {
            part: [(loss.base, loss.next_base) for loss in lost.values() if self.is_corrupt(loss.segment_id)]
            for part, lost in self._lost.items()
        }
        return {part: spans for part, spans in ranges.items() if spans}

    def clear(self, part: PartitionId, rows: Iterable[CatalogSegment]) -> bool:
        """Stop tracking *rows*, which were replaced or are no longer needed. Return whether any of them was lost."""
        before = self.of(part)
        for row in rows:
            self._drop(part, row.remote.segment_id)
        return self._save_if_changed(part, before)

    def retain(self, part: PartitionId, needed: Container[Uuid]) -> bool:
        """Stop tracking the partition's segments that are not *needed*. Return whether any of them was lost."""
        before = self.of(part)
        for loss in (loss for loss in before if loss.segment_id not in needed):
            self._drop(part, loss.segment_id)
        return self._save_if_changed(part, before)

    def _add(self, row: CatalogSegment, fault: Fault) -> None:
        remote = row.remote
        loss = LostSegment(remote.segment_id, remote.base, remote.next_base, remote.size_bytes, fault)
        self._lost.setdefault(remote.part, {})[remote.segment_id] = loss

    def _drop(self, part: PartitionId, segment_id: Uuid) -> None:
        self._log_throttle.well(segment_id)
        self._corrupt.pop(segment_id, None)
        self._lost.get(part, {}).pop(segment_id, None)

    def _save_if_changed(self, part: PartitionId, before: list[LostSegment]) -> bool:
        if before == self.of(part):
            return False
        faults = {str(loss.segment_id): loss.fault for by_id in self._lost.values() for loss in by_id.values()}
        self._catalog.put(_DAMAGED, json.dumps({str(key): fault.why for key, fault in self._corrupt.items()}))
        self._catalog.put(_KINDS, json.dumps({key: fault.kind for key, fault in faults.items()}))
        self._catalog.put(_KEY, json.dumps({key: fault.why for key, fault in faults.items()}))
        self.on_changed(part)
        return True


def read_lost_ids(catalog: Catalog) -> set[Uuid]:
    """Return the ids of the lost segments of all partitions. Usable from any thread."""
    return set(map(Uuid.parse, json.loads(catalog.get(_KEY) or "{}")))


def _infer_old_kind(row: CatalogSegment, why: str) -> FaultKind:
    """Convert a fault that release 0.2.0 or earlier stored as text only."""
    key = row.remote.manifest_key
    lacks_manifest = why in (f"{key} is missing from the bucket", f"{key} is not there any more")
    return FaultKind.MISSING_MANIFEST if lacks_manifest else FaultKind.DAMAGED


def find_faults(rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo]) -> dict[Uuid, Fault]:
    sizes = {info.key: info.size for info in listed}
    found = {row.remote.segment_id: find_fault(row, sizes) for row in rows if row.remote.size_bytes}
    return {segment_id: fault for segment_id, fault in found.items() if fault is not None}


def find_fault(row: CatalogSegment, sizes: Mapping[str, int]) -> Fault | None:
    """Compare the segment's objects with the listed *sizes*. Return None if they match."""
    wanted = {
        ObjectKind.LOG: row.remote.log_bytes,
        ObjectKind.INDEXES: row.remote.indexes_bytes,
        ObjectKind.MANIFEST: row.manifest_bytes if row.remote.key_id is None else 0,  # key rotation changes the size
    }
    for kind, size in wanted.items():
        key = row.remote.stem + kind
        if key not in sizes:
            fault_kind = FaultKind.MISSING_MANIFEST if kind is ObjectKind.MANIFEST else FaultKind.DAMAGED
            return Fault(fault_kind, f"{key} is missing from the bucket")
        if sizes[key] != size and (size or kind is not ObjectKind.MANIFEST):
            why = f"{key} has {sizes[key]} bytes, but {size} were uploaded"
            return Fault(FaultKind.DAMAGED, why, needs_read=kind is ObjectKind.MANIFEST)
    return None

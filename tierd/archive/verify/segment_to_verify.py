"""A segment as a verification finds it in the bucket. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.archive.catalog.lost_segments import find_fault
from tierd.archive.catalog.schema import CatalogSegment
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.segment.manifest import Manifest
from tierd.remote.segment.user_metadata import SegmentExtras
from tierd.remote.store import ObjectInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentToVerify:
    """A segment that is known from the head or a manifest, with its listed objects."""

    name: SegmentName
    stem: str
    row: CatalogSegment
    objects: Mapping[ObjectKind, ObjectInfo]
    entry: HeadEntry | None = None
    """The head's entry, or None if the head does not list the segment."""
    manifest: tuple[Manifest, SegmentExtras] | None = None
    """The manifest, if it has already been read because the head does not list the segment."""

    @property
    def base(self) -> int:
        return self.row.remote.base

    @property
    def next_base(self) -> int:
        return self.row.remote.next_base

    @property
    def empty(self) -> bool:
        """Whether this is an offset range without records, which has no objects."""
        return self.entry is not None and self.entry.size_bytes == 0

    @property
    def records(self) -> int | None:
        """The number of records that the uploader counted; None if it is not recorded."""
        return 0 if self.empty else self.row.records

    @property
    def is_faulty(self) -> bool:
        """Whether an object is missing or has the wrong size."""
        sizes = {info.key: info.size for info in self.objects.values()}
        return not self.empty and find_fault(self.row, sizes) is not None

    def missing_object_reason(self) -> str | None:
        absent = [kind for kind in ObjectKind if kind not in self.objects]
        return None if self.empty or not absent else f"{self.stem}{absent[0]} is missing"

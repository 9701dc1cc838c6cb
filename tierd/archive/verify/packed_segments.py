"""Keeps the segments and head entries of a long partition in about 100 bytes each, instead of 4 kB. No I/O."""

import pickle
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Any

from pydantic import TypeAdapter

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_loader import row_from_head
from tierd.archive.listing.packed_sequence import BlockStore, PackedSequence
from tierd.archive.listing.partition_windows import WINDOW_SEGMENTS
from tierd.archive.verify.segment_to_verify import SegmentToVerify
from tierd.base.ids import Uuid
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import ObjectInfo

_PLAIN_SEGMENTS = 2_000
"""The first segments of a partition are not packed, because that takes time."""
_ENTRY = TypeAdapter(HeadEntry)


def create_entry_list() -> PackedSequence[HeadEntry]:
    return PackedSequence(BlockStore(), _ENTRY.dump_json, _ENTRY.validate_json, plain_items=_PLAIN_SEGMENTS)


class PackedSegments(PackedSequence[SegmentToVerify]):
    """The segments to check in one partition, ascending."""

    def __init__(self, keys: Keys) -> None:
        super().__init__(BlockStore(), _encode, partial(_decode, keys), plain_items=_PLAIN_SEGMENTS)
        self.bases = array("q")

    def add_block(self, items: Sequence[SegmentToVerify]) -> None:
        for block in batched(items, WINDOW_SEGMENTS, strict=False):  # a partition without an owner is one window
            super().add_block(block)
        self.bases.extend(segment.base for segment in items)

    def count_from(self, offset: int) -> int:
        return len(self) - bisect_left(self.bases, offset)

    def read_from(self, offset: int) -> Iterator[SegmentToVerify]:
        """Yield the segments that start at or after *offset*."""
        return self.read(bisect_left(self.bases, offset), len(self))

    def find_covering(self, offset: int) -> RemoteSegment | None:
        at = bisect_right(self.bases, offset)
        return segment if at and offset < (segment := self[at - 1].row.remote).next_base else None


def _encode(segment: SegmentToVerify) -> Any:
    """Pickling is several times slower, so it is only for the segments that the head does not list."""
    if segment.entry is None:
        return pickle.dumps(segment)
    name = segment.name
    objects = [
        (str(kind), info.size, info.etag, info.modified_ms, info.storage_class)
        for kind, info in segment.objects.items()
    ]
    return (
        name.topic,
        name.topic_id.raw,
        name.partition,
        name.base,
        segment.stem,
        _ENTRY.dump_json(segment.entry),
        objects,
    )


def _decode(keys: Keys, value: Any) -> SegmentToVerify:
    if isinstance(value, bytes):
        segment: SegmentToVerify = pickle.loads(value)  # noqa: S301 - `_encode` has written it
        return segment
    topic, topic_id, partition, base, stem, raw_entry, listed = value
    entry = _ENTRY.validate_json(raw_entry)
    name = SegmentName(topic, Uuid(topic_id), partition, base, entry.segment_id)
    objects = {
        ObjectKind(kind): ObjectInfo(key=stem + kind, size=size, etag=etag, modified_ms=at_ms, storage_class=tier)
        for kind, size, etag, at_ms, tier in listed
    }
    return SegmentToVerify(name=name, stem=stem, row=row_from_head(keys, name, entry), objects=objects, entry=entry)

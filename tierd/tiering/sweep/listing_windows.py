"""Cuts the listing of a bucket into windows of bounded size, after each of which it can be interrupted. Blocking.

A window never separates the objects of one base offset, because data that is seen without its manifest would pass for
an orphan. Nor does it divide a partition's key index, whose objects supersede each other.

Servers differ in the order of folders. If a resumed listing skips some, their leftovers wait for the next sweep, and
the full check lists their segments separately.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from tierd.archive.catalog.segment_queries import MAX_OFFSET
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.object_keys import OFFSET_DIGITS, Keys, SegmentName, SegmentObject
from tierd.remote.store import ObjectInfo, ObjectStore

WINDOW_KEYS = 10_000


@dataclass(frozen=True, slots=True)
class ListedFolder:
    """The objects that one window has of one folder, in key order."""

    objects: Sequence[ObjectInfo]
    is_complete: bool
    """Whether the listing has passed the end of the folder."""
    part: PartitionId | None = None
    """Set if some of the objects belong to segments. Their base offsets are in `bases`."""
    bases: Span = (0, 0)


@dataclass(frozen=True, slots=True)
class ListingWindow:
    folders: Sequence[ListedFolder]
    resume_after: str | None
    """The key after which the listing continues, or None if this is the last window."""

    @property
    def key_count(self) -> int:
        return sum(len(folder.objects) for folder in self.folders)


def iter_windows(store: ObjectStore, keys: Keys, after: str | None) -> Iterator[ListingWindow]:
    """List the objects that follow the key *after*. There is at least one window. Raises the errors of the listing."""
    objects: list[ObjectInfo] = []
    for info in store.list(keys.prefix, start_after=after):
        if len(objects) >= WINDOW_KEYS and not _are_inseparable(keys, objects[-1].key, info.key):
            yield _build_window(keys, objects, info.key)
            objects = []
        objects.append(info)
    yield _build_window(keys, objects, None)


def _are_inseparable(keys: Keys, key: str, next_key: str) -> bool:
    if key.startswith(keys.index_folder):
        return next_key.startswith("/".join(key.split("/")[: keys.index_folder.count("/") + 2]) + "/")
    *folders, name = key[len(keys.prefix) :].split("/", 2)
    base = name[:OFFSET_DIGITS]
    return base.isdecimal() and next_key.startswith(keys.prefix + "/".join((*folders, base)))


def _build_window(keys: Keys, objects: Sequence[ObjectInfo], next_key: str | None) -> ListingWindow:
    by_folder: dict[str, list[ObjectInfo]] = {}
    for info in objects:
        by_folder.setdefault(info.key.rpartition("/")[0], []).append(info)
    folders = [
        _build_folder(keys, infos, is_complete=next_key is None or not next_key.startswith(f"{name}/"))
        for name, infos in by_folder.items()
    ]
    return ListingWindow(folders, None if next_key is None else objects[-1].key)


def _build_folder(keys: Keys, objects: Sequence[ObjectInfo], *, is_complete: bool) -> ListedFolder:
    is_metadata = objects[0].key.startswith(keys.own_folder)
    if is_metadata or (first := _find_segment(keys, objects)) is None:
        return ListedFolder(objects, is_complete)
    last = _find_segment(keys, reversed(objects)) or first
    return ListedFolder(objects, is_complete, PartitionId(first.topic_id, first.partition), span_bases(first, last))


def span_bases(first: SegmentName, last: SegmentName) -> Span:
    """Return the base offsets from *first* to *last*. The 20 digits of a key can exceed the range of an offset."""
    return min(first.base, MAX_OFFSET), min(last.base + 1, MAX_OFFSET)


def _find_segment(keys: Keys, objects: Iterable[ObjectInfo]) -> SegmentName | None:
    parsed = (keys.parse(info.key) for info in objects)
    return next((key.name for key in parsed if isinstance(key, SegmentObject)), None)

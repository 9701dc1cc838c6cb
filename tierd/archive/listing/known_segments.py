"""Lists the objects of segments that the catalog or a head knows, to check them. Blocking. Raises RemoteUnavailable."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice, takewhile

from tierd.archive.catalog.lost_segments import find_faults
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.listing.folders import group_by_partition
from tierd.archive.listing.request_plan import PAGE_SEGMENTS, plan_prefixes
from tierd.base.ids import PartitionId
from tierd.remote.object_keys import OFFSET_DIGITS, Keys
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.store_factory import Bucket

_MAX_SHARED_KEYS = 2_000
"""A shared listing is cut short after this many keys. Its folders then hold many objects that the catalog lacks."""


def list_objects(store: ObjectStore, keys: Keys, rows: Sequence[CatalogSegment]) -> list[ObjectInfo]:
    """List the key range of *rows*, which belong to one partition and are in offset order."""
    wanted = [row for row in rows if row.remote.size_bytes]
    if not wanted:
        return []
    first = wanted[0].remote
    place = first.topic, first.part.topic_id, first.part.partition
    begin, end = (keys.at_base(*place, row.remote.base) for row in (wanted[0], wanted[-1]))
    listed = store.list(keys.partition_folder(*place), start_after=begin)
    return list(takewhile(lambda info: info.key[: len(end)] <= end, listed))


def list_bases(store: ObjectStore, folder: str, start: int, stop: int, segments: int) -> Iterator[ObjectInfo]:
    """List the objects in a partition's *folder* with base offsets in [start, stop), which are about *segments*."""
    begin, end = (f"{folder}{offset:0{OFFSET_DIGITS}d}" for offset in (start, stop))
    for prefix in plan_prefixes(start, stop, segments):
        listed = store.list(folder + prefix, start_after=begin if begin.startswith(folder + prefix) else None)
        yield from takewhile(lambda info: info.key < end, listed)


def list_pages(bucket: Bucket, rows: Sequence[CatalogSegment]) -> list[ObjectInfo]:
    """Like `list_objects`, but request the pages in parallel: the catalog knows where each one starts."""
    list_page = partial(list_objects, bucket.store, bucket.keys)
    if len(rows) <= PAGE_SEGMENTS:
        return list_page(rows)
    pages = (rows[start : start + PAGE_SEGMENTS] for start in range(0, len(rows), PAGE_SEGMENTS))
    with bucket.transfers.group() as group:
        return [info for page in group.imap(list_page, pages) for info in page]


def list_intact(
    bucket: Bucket, digits: str, rows: Mapping[PartitionId, Sequence[CatalogSegment]]
) -> dict[PartitionId, list[ObjectInfo]]:
    """List the partitions of a `ListingGroup` together, and return the objects of those whose *rows* are intact.

    The caller lists the others with `list_pages`, because only a listing of its own folder proves that an object is
    missing. This one may be cut short, and it relies on the server matching a prefix that ends inside a folder name.
    """
    first = next((row.remote for part_rows in rows.values() for row in part_rows), None)
    if first is None:
        return {}
    listed = bucket.store.list(bucket.keys.topic_folder(first.topic, first.part.topic_id) + digits)
    found = {
        key.part: infos for key, infos in group_by_partition(bucket.keys, islice(listed, _MAX_SHARED_KEYS)).items()
    }
    return {part: found.get(part, []) for part in rows if not find_faults(rows[part], found.get(part, ()))}

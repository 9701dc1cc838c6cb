"""Lists the folders and the segment objects of a bucket, and decides which of them share a LIST request."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise, takewhile

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment
from tierd.reader.catalog.segment_loader import group_segments, load_row, row_from_head
from tierd.remote.format.head_pages import HeadEntry, Page
from tierd.remote.object_keys import OFFSET_DIGITS, Keys, SegmentName, SegmentObject
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket


# --- Finds the topic and partition folders of a bucket. The functions that list block, and raise RemoteUnavailable.
@dataclass(frozen=True, slots=True, order=True)
class PartitionKey:
    """A partition as its object keys name it."""

    topic: str
    topic_id: Uuid
    partition: int

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)

    def folder(self, keys: Keys) -> str:
        return keys.partition_folder(self.topic, self.topic_id, self.partition)

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


def list_topics(bucket: Bucket, name: str | None = None) -> Iterator[tuple[str, Uuid]]:
    """Yield the name and id of each topic that has a folder, or only of those with this *name*."""
    keys = bucket.keys
    folders = bucket.store.list_folders(keys.prefix if name is None else keys.name_prefix(keys.prefix, name))
    return (topic for topic in map(keys.parse_topic_folder, folders) if topic and name in (None, topic[0]))


def list_partitions(bucket: Bucket, topic: str, topic_id: Uuid) -> list[PartitionKey]:
    """Return the topic's partitions that have a folder."""
    folder = bucket.keys.topic_folder(topic, topic_id)
    names = (inner[len(folder) : -1] for inner in bucket.store.list_folders(folder))
    numbers = (int(name) for name in names if name.isdecimal() and name == str(int(name)))
    return [PartitionKey(topic, topic_id, number) for number in numbers]


def has_objects(bucket: Bucket, folder: str) -> bool:
    """Some servers, such as MinIO, also list a folder that has only old versions and delete markers."""
    return any(bucket.store.list(folder))


def group_by_partition(keys: Keys, objects: Iterable[ObjectInfo]) -> dict[PartitionKey, list[ObjectInfo]]:
    """Group *objects* by folder, parsing only one key of each. Omit the folders without any object of a segment."""
    by_folder: dict[str, list[ObjectInfo]] = defaultdict(list)
    for info in objects:
        by_folder[info.key.rpartition("/")[0]].append(info)
    found = {}
    for infos in by_folder.values():
        for info in infos:
            if isinstance(key := keys.parse(info.key), SegmentObject):
                found[PartitionKey(key.name.topic, key.name.topic_id, key.name.partition)] = infos
                break
    return found


# --- Decides which partitions share a LIST request. No I/O.
# To find out which segments exist, a small topic's folder is listed as a whole (`is_small_topic`), and otherwise the
# folder of each partition.
#
# To check segments that the catalog knows, the partitions of a large topic can share requests too (`plan_listings`). A
# partition's folder is named by its number, so the key prefix `<topic folder>12` covers partitions 12, 120 to 129, 1200
# to 1299 and so on. Unlike a key range, a prefix does not depend on the order in which the server lists folders.
PAGE_SEGMENTS = 333
"""With three objects each, this many segments and one more key fit into a response of 1,000 keys."""
MAX_LISTED_SEGMENTS = 20_000
"""The catalog rows and listed objects of this many segments take about 50 MB."""
_REQUEST_SEGMENTS = 50
"""A request costs about as much as this many more segments in a response."""


def is_small_topic(segments: int, partitions: int, *, saves_requests: bool = False) -> bool:
    """Return whether to list a topic's folder page by page, instead of the folders of its partitions in parallel.

    One more request takes about as long as listing 3 more segments. A caller that *saves_requests* instead of time
    shares them as long as a partition fills little of a response.
    """
    return segments <= max(PAGE_SEGMENTS, (100 if saves_requests else 3) * partitions)


@dataclass(frozen=True, slots=True)
class ListingGroup:
    """The partitions of one topic that one listing covers."""

    parts: tuple[PartitionId, ...]
    segments: int
    digits: str | None = None
    """The start of their numbers. None for a single partition, whose own folder is listed."""


def plan_listings(segments: Mapping[PartitionId, int], others: Iterable[PartitionId]) -> list[ListingGroup]:
    """Group the partitions, given their numbers of *segments*. No listing covers any of the *others*."""
    topics: dict[Uuid, list[PartitionId]] = defaultdict(list)
    for part in (*segments, *others):
        topics[part.topic_id].append(part)
    return [group for parts in topics.values() for group in _split(parts, "", segments)]


def _split(parts: Sequence[PartitionId], digits: str, segments: Mapping[PartitionId, int]) -> Iterator[ListingGroup]:
    counts = [segments[part] for part in parts if part in segments]
    if len(counts) == len(parts) and sum(counts) <= PAGE_SEGMENTS and sum(map(bool, counts)) > 1:
        yield ListingGroup(tuple(parts), sum(counts), digits)
        return
    longer: dict[str, list[PartitionId]] = defaultdict(list)
    for part in parts if counts else ():
        if (number := str(part.partition)) != digits:
            longer[number[: len(digits) + 1]].append(part)
        elif part in segments:
            yield ListingGroup((part,), segments[part])
    for prefix, members in longer.items():
        yield from _split(members, prefix, segments)


def plan_prefixes(start: int, stop: int, segments: int) -> list[str]:
    """Return ascending name prefixes that cover the base offsets [start, stop), among which are about *segments*.

    A listing can start at any key, but only a prefix keeps it from filling its last response with later keys.
    """
    plans = []
    for digits in range(OFFSET_DIGITS):
        end, prefixes = stop + -stop % 10**digits, []
        surplus = min(-segments % PAGE_SEGMENTS, (end - stop) * segments // max(1, stop - start))
        while end > start:
            zeros = len(str(end)) - len(str(end).rstrip("0"))
            end -= 10**zeros
            prefixes.append(f"{end:0{OFFSET_DIGITS}d}"[: OFFSET_DIGITS - zeros])
        plans.append((len(prefixes) * _REQUEST_SEGMENTS + surplus, prefixes[::-1]))
    return min(plans, key=lambda plan: plan[0])[1]


def split_into_rounds(groups: Iterable[ListingGroup]) -> Iterator[list[ListingGroup]]:
    """Yield runs of *groups* that are small enough to be in memory together."""
    return split_by_size(groups, lambda group: group.segments, MAX_LISTED_SEGMENTS)


def split_by_size[Item](items: Iterable[Item], size_of: Callable[[Item], int], limit: int) -> Iterator[list[Item]]:
    """Yield runs of *items* whose sizes add up to at most *limit*. A larger item is yielded alone."""
    chunk: list[Item] = []
    total = 0
    for item in items:
        if chunk and total + size_of(item) > limit:
            yield chunk
            chunk, total = [], 0
        chunk.append(item)
        total += size_of(item)
    if chunk:
        yield chunk


# --- Lists the objects of segments that the catalog or a head knows, to check them. Blocking. Raises RemoteUnavailable.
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


def has_offsets_of(entries: Sequence[HeadEntry], page: Page) -> bool:
    """Return whether *entries* have each offset of *page* once, and no other."""
    is_contiguous = all(first.next_base == second.base for first, second in pairwise(entries))
    return bool(entries) and is_contiguous and (entries[0].base, entries[-1].next_base) == page.span


def load_intact_rows(
    bucket: Bucket, partition: CatalogPartition, entries: Sequence[HeadEntry]
) -> list[CatalogSegment] | None:
    """List the objects of consecutive *entries* of a head, and return their rows. Blocking.

    Return None if a segment that has not expired is faulty. Otherwise no unlisted segment is needed at these offsets.
    """
    store, keys, part = bucket.store, bucket.keys, partition.part
    folder = keys.partition_folder(partition.topic, part.topic_id, part.partition)
    objects = list_bases(store, folder, entries[0].base, entries[-1].next_base, len(entries))
    listed, rows = {found.name: found for found in group_segments(keys, objects)}, []
    for entry in entries:
        name = SegmentName(partition.topic, part.topic_id, part.partition, entry.base, entry.segment_id)
        if not entry.size_bytes:
            rows.append(row_from_head(keys, name, entry))
            continue
        row = load_row(store, keys, listed[name], {entry.segment_id: entry}) if name in listed else None
        if row is not None and row.remote.next_base == entry.next_base:
            rows.append(row)
        elif entry.next_base > (partition.log_start or 0):
            return None
    return rows

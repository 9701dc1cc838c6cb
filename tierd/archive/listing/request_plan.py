"""Decides which partitions share a LIST request. No I/O.

To find out which segments exist, a small topic's folder is listed as a whole (`is_small_topic`), and otherwise the
folder of each partition.

To check segments that the catalog knows, the partitions of a large topic can share requests too (`plan_listings`). A
partition's folder is named by its number, so the key prefix `<topic folder>12` covers partitions 12, 120 to 129, 1200
to 1299 and so on. Unlike a key range, a prefix does not depend on the order in which the server lists folders.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.object_keys import OFFSET_DIGITS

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
    current: list[ListingGroup] = []
    segments = 0
    for group in groups:
        if current and segments + group.segments > MAX_LISTED_SEGMENTS:
            yield current
            current, segments = [], 0
        current.append(group)
        segments += group.segments
    if current:
        yield current

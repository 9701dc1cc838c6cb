"""Which partitions share a LIST request."""

import random

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.listing.folders import (
    PAGE_SEGMENTS,
    ListingGroup,
    is_small_topic,
    plan_listings,
    plan_prefixes,
    split_into_rounds,
)

TOPICS = Uuid(b"a" * 16), Uuid(b"b" * 16)


@pytest.mark.parametrize(("partitions", "listings"), [(1, 1), (48, 1), (500, 10), (5000, 50)])
def test_small_partitions_share_listings(partitions: int, listings: int) -> None:
    assert len(plan_listings({PartitionId(TOPICS[0], number): 1 for number in range(partitions)}, ())) == listings


@pytest.mark.parametrize("seed", range(5))
def test_each_prefix_covers_exactly_its_group(seed: int) -> None:
    rng = random.Random(seed)
    parts = [PartitionId(topic, number) for topic in TOPICS for number in range(rng.randrange(100, 1500))]
    segments = {part: rng.choice((0, 1, 1, 2, 5)) for part in parts if rng.random() > 0.01}
    segments |= dict.fromkeys(rng.sample(parts, 5), 1000)
    groups = plan_listings(segments, [part for part in parts if part not in segments])
    assert sorted(part for group in groups for part in group.parts) == sorted(segments)
    for group in groups:
        if group.digits is None:
            assert len(group.parts) == 1
            continue
        topic = [part for part in parts if part.topic_id == group.parts[0].topic_id]
        assert set(group.parts) == {part for part in topic if str(part.partition).startswith(group.digits)}
        assert sum(segments[part] for part in group.parts) <= PAGE_SEGMENTS


@pytest.mark.parametrize(
    ("partitions", "saves_requests", "limit"),
    [(2, False, 333), (2, True, 333), (500, False, 1500), (500, True, 50_000)],
)
def test_topic_is_small_up_to_one_page_or_a_limit_per_partition(
    partitions: int, saves_requests: bool, limit: int
) -> None:
    assert is_small_topic(limit, partitions, saves_requests=saves_requests)
    assert not is_small_topic(limit + 1, partitions, saves_requests=saves_requests)


def test_rounds_bound_the_segments_in_memory() -> None:
    groups = [ListingGroup((), segments) for segments in (50_000, 9_000, 9_000, 9_000)]
    assert [len(current) for current in split_into_rounds(groups)] == [1, 2, 1]


def test_prefixes_cover_each_base_offset_once_with_few_requests():
    draw = random.Random(0)
    for _ in range(300):
        start = max(0, 10 ** draw.randrange(19) * draw.randrange(9) - draw.randrange(50))
        stop, segments = start + draw.randint(1, 10 ** draw.randrange(9)), draw.randint(1, 400)
        prefixes = plan_prefixes(start, stop, segments)
        assert (prefixes, len(prefixes) <= 7) == (sorted(prefixes), True)
        for offset in (start, stop - 1, draw.randrange(start, stop)):
            assert sum(f"{offset:020}".startswith(prefix) for prefix in prefixes) == 1
    assert plan_prefixes(99_990, 100_004, 14) == ["0" * 15, "0" * 14 + "10000"]

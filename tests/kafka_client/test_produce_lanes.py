"""When `ProduceLanes` adds connections, against a model of a link."""

from types import SimpleNamespace

import pytest

from tierd.kafka_client.producer import ProduceLanes


def count_lanes(*, partitions=8, producers=1, round_trip_s=0.02, max_bytes_per_s=3e8, elapsed_s=0.1):
    """Return the number of lanes in use after each of 100 steps of 50 ms."""
    counts = []
    lanes = ProduceLanes(SimpleNamespace(monotonic_ms=lambda: 50 * len(counts)))
    for _ in range(100):
        counts.append(len({lanes.assign(number, number % producers) for number in range(partitions)}))
        bytes_per_s = min(counts[-1] * 100_000 / round_trip_s, max_bytes_per_s)
        for lane in range(counts[-1]):
            lanes.record_response(lane, bytes_per_s / counts[-1] // 20, elapsed_s, round_trip_s)
    return counts


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({}, 8),
        ({"partitions": 300}, 16),
        ({"round_trip_s": 0.001}, 1),
        ({"round_trip_s": 0.001, "producers": 8}, 4),
        ({"max_bytes_per_s": 1e6}, 1),
        ({"elapsed_s": 0.025}, 1),
    ],
    ids=str,
)
def test_lanes_are_added_slowly_while_they_are_the_bottleneck(case, expected):
    counts = count_lanes(**case)
    assert counts[-1] == expected
    assert all(later - earlier <= 4 for earlier, later in zip(counts, counts[20:], strict=False))

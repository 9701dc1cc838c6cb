"""Which active segments are rolled for space."""

import pytest

from tierd.broker.maintenance.space_keeper import plan_rolls
from tierd.config.topic_settings import MIB


@pytest.mark.parametrize(
    ("sizes_mib", "free_mib", "closed_mib", "expected"),
    [
        pytest.param([100, 500, 50, 400], 700, 0, [1, 3], id="largest first"),
        pytest.param([1024] * 200, 700, 0, [0], id="no more than needed"),
        pytest.param([100, 200], 300, 1200, [], id="evictions suffice"),
        pytest.param([10, 20], 500, 0, [], id="other files keep the disk low"),
        pytest.param([0.5] * 200, 0, 0, [], id="other files have taken the reserve"),
        pytest.param([0.2] * 10, 256, 0, [], id="other files leave next to nothing"),
        pytest.param([0.5] * 200, 256, 0, list(range(150)), id="small segments add up"),
        pytest.param([0.01] * 5000, 256, 0, [], id="never tiny ones"),
        pytest.param([0, 300], 0, 0, [1], id="zero free bytes"),
    ],
)
def test_rolls(sizes_mib, free_mib, closed_mib, expected):
    sizes = {number: int(size_mib * MIB) for number, size_mib in enumerate(sizes_mib)}
    limits = {"reserve_bytes": 256 * MIB, "evict_bytes": 768 * MIB}
    assert plan_rolls(sizes, free_bytes=free_mib * MIB, closed_bytes=closed_mib * MIB, **limits) == expected

"""Decides which active segments are rolled to free disk space. No I/O. See `space_keeper.py` for the whole rule."""

from collections.abc import Mapping

from tierd.config.topic_settings import KIB, MIB

MIN_ROLL_BYTES = MIB
_SMALL_ROLL_BYTES = 64 * KIB
_SMALL_TOTAL_BYTES = 16 * MIB
"""Segments down to `_SMALL_ROLL_BYTES` are rolled if the active ones have this much together."""
_ACTIVE_DIVISOR = 4
"""Active segments may keep a quarter of the usable space."""
_TARGET_FACTOR = 2
"""No more is rolled than brings the free space to this many times the threshold."""


def plan_rolls[Key](
    active_sizes: Mapping[Key, int], *, free_bytes: int, closed_bytes: int, reserve_bytes: int, evict_bytes: int
) -> list[Key]:
    """Return the active segments to roll, largest first. *closed_bytes* will be freed without a roll."""
    active_bytes = sum(active_sizes.values())
    expected_free_bytes = free_bytes + closed_bytes
    usable_bytes = expected_free_bytes + active_bytes - reserve_bytes
    excess_bytes = active_bytes - usable_bytes // _ACTIVE_DIVISOR
    needed_bytes = min(excess_bytes, _TARGET_FACTOR * evict_bytes - expected_free_bytes)
    do_small_segments_help = min(active_bytes, usable_bytes) >= _SMALL_TOTAL_BYTES
    min_bytes = _SMALL_ROLL_BYTES if do_small_segments_help else MIN_ROLL_BYTES
    selected = []
    for key in sorted(active_sizes, key=active_sizes.__getitem__, reverse=True):
        if needed_bytes <= 0 or active_sizes[key] < min_bytes:
            break
        selected.append(key)
        needed_bytes -= active_sizes[key]
    return selected

"""`python -m bench.catalog_scale` runs, and the tierer's memory does not grow with the segments in its catalog."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FEW, MANY = 30_000, 90_000
"""Both exceed the number of segments that the daily check keeps in memory at once."""
SEGMENTS_PER_PARTITION = 300
GROWTH_MIB = 12
"""200 bytes a segment."""


def memory_mib(place: Path, segments: int) -> int:
    """Return the peak memory after the last step."""
    args = [
        f"--segments={segments}",
        f"--partitions={segments // SEGMENTS_PER_PARTITION}",
        f"--place={place}",
    ]
    done = subprocess.run(
        [sys.executable, "-m", "bench.catalog_scale", *args], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    (row,) = (line for line in done.stdout.splitlines() if line.startswith("| status |"))
    return int(row.split("|")[-2])


@pytest.mark.full
def test_memory_is_flat(tmp_path: Path, report_figure: Callable[[str], None]) -> None:
    few_mib, many_mib = memory_mib(tmp_path, FEW), memory_mib(tmp_path, MANY)
    report_figure(f"the tierer has {few_mib} MiB with {FEW:,} segments, {many_mib} MiB with {MANY:,}")
    assert many_mib - few_mib <= GROWTH_MIB

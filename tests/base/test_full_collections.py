"""Snapshots of the status page must not cause full garbage collections, which stall the broker's clients."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc
import pytest

from tierd.daemon.status.page import _defer_garbage_collection

gc.collect()
before = gc.get_stats()[2]["collections"]
for _ in range(40):
    with _defer_garbage_collection():
        snapshot = [[] for _ in range(50_000)]
    for _ in range(10_000):  # other work, whose garbage starts collections
        cycle = []
        cycle.append(cycle)
print(gc.get_stats()[2]["collections"] - before, gc.get_freeze_count())
"""


@pytest.mark.slow
def test_retained_snapshots_cause_no_full_collection():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["0", "0"]

"""Only a heap that has grown, or an hour, causes a full garbage collection, which stalls the broker's clients."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc
from tierd.base.garbage_collection import FullCollectionPolicy

class Clock:
    now_ms = 0
    def monotonic_ms(self):
        return self.now_ms

def count_full_collections(rounds, is_cyclic=False):
    before = gc.get_stats()[2]["collections"]
    for _ in range(rounds):
        promoted = [[] for _ in range(20_000)]
        for item in promoted if is_cyclic else ():
            item.append(item)
    return gc.get_stats()[2]["collections"] - before

partitions = [[] for _ in range(300_000)]
print(count_full_collections(40) > 0)
FullCollectionPolicy(clock := Clock()).install()
gc.collect()
print(count_full_collections(40))
clock.now_ms += 3_600_000
print(count_full_collections(40))
print(count_full_collections(40, is_cyclic=True) > 2, len(gc.get_objects()) < 600_000)
"""


@pytest.mark.slow
def test_objects_that_are_promoted_and_then_freed_cause_no_full_collection():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert result.stdout.splitlines() == ["True", "0", "1", "True True"]

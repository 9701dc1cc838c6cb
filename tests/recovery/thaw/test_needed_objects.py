"""The objects that `--thaw` requests are not all in memory."""

import gc
import sys
from types import SimpleNamespace

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.recovery.thaw.needed_objects import NeededObjects, find_cold_objects
from tierd.remote.features.versioning import ColdObject
from tierd.remote.stores.factory import Bucket

FOLDERS, KEYS_PER_FOLDER = 20, 2_500


def build_key(folder, number):
    return f"{KEYS.prefix}t/{folder}/{number:020}.log"


def list_cold(prefix):
    folder = prefix.split("/")[-2]
    for number in range(KEYS_PER_FOLDER + 1):
        yield ColdObject(key=build_key(folder, number), size=number, storage_class="GLACIER")


def test_each_needed_object_is_found_once_and_takes_no_memory():
    bucket, needed = Bucket(MemoryStore(FakeClock()), KEYS, "memory:"), NeededObjects()
    before = sys.getallocatedblocks()
    for number in [*range(KEYS_PER_FOLDER), 0]:
        needed.planned.update(build_key(folder, number) for folder in range(FOLDERS))
    found = find_cold_objects(bucket, SimpleNamespace(list_cold=list_cold), needed)
    gc.collect()
    assert sys.getallocatedblocks() - before < FOLDERS * KEYS_PER_FOLDER / 2
    assert sorted((cold.key, cold.size) for cold in found) == sorted(
        (build_key(folder, number), number) for folder in range(FOLDERS) for number in range(KEYS_PER_FOLDER)
    )

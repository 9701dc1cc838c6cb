"""Restoring many partitions: parallel requests and fsyncs, and the number of requests."""

import threading
from pathlib import Path

from kit.builders.aiven_buckets import KEYS
from kit.builders.small_partitions import RequestLog, small_partitions
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import flip
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import PARTITION_METADATA
from tierd.storage.fs.posix_disk import PosixDisk


def harness(store: MemoryStore, root: Path) -> RestoreHarness:
    return RestoreHarness(Bucket(store, KEYS, "memory:"), root, threads=None)


def test_partitions_are_scanned_downloaded_and_finished_in_parallel(tmp_path: Path) -> None:
    store = small_partitions(10)
    barriers = {suffix: threading.Barrier(10, timeout=20) for suffix in ("json", "indexes", "log", PARTITION_METADATA)}

    def wait_for_the_others(operation: str, key: str) -> None:
        if key not in (KEYS.archive, KEYS.coverage) and (barrier := barriers.get(key.rpartition(".")[2])):
            barrier.wait()

    class WaitingDisk(PosixDisk):
        def fsync_file(self, path: Path) -> None:
            if path.name == PARTITION_METADATA:
                barriers[PARTITION_METADATA].wait()

    store.before, restoring = wait_for_the_others, harness(store, tmp_path)
    restoring.disk = WaitingDisk()
    assert [(item.plan.name.partition, item.log_end) for item in restoring()] == [(n, 60) for n in range(10)]


def test_each_object_is_read_once(tmp_path: Path) -> None:
    store = small_partitions(5, segments=2)
    requests = RequestLog(store)
    harness(store, tmp_path)()
    assert requests.lists == 7
    assert list(requests.gets.values()) == [1] * (2 + 5 * 7)


def test_indexes_that_the_scan_received_damaged_are_read_again(tmp_path: Path) -> None:
    store = small_partitions(1)
    restoring, get = harness(store, tmp_path), store.get
    store.get = lambda key, *args, **kwargs: flip((raw := get(key))[:7]) + b"\xff" + raw[8:]
    plan = restoring.plan()
    store.get = get
    requests = RequestLog(store)
    (restored,) = restoring.run(plan)
    assert restored.lost == ()
    assert [count for key, count in requests.gets.items() if key.endswith(".indexes")] == [1]

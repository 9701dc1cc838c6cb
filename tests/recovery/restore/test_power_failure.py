"""After a crash or power failure at any step of a restore, finished directories are complete and a rerun resumes."""

import shutil
from pathlib import Path
from random import Random

import pytest

from kit.builders.aiven_buckets import KEYS, recorded_bucket
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.restore import RestoreHarness, files
from tierd.base.files import Disk
from tierd.base.ids import TopicPartition, Uuid
from tierd.recovery.restore.coordinator_logs import make_partition
from tierd.recovery.restore.plan import RestorePlan
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.fs.posix_disk import PosixDisk

GROUPS = TopicPartition("__consumer_offsets", 7)
COMMIT = encode_batch([Record(0, 1, b"key", b"value")])


def work(restoring: RestoreHarness, disk: Disk, plan: RestorePlan) -> None:
    restoring.disk = disk
    end = make_partition(disk, restoring.target, GROUPS, Uuid(b"\1" * 16), [COMMIT])
    restoring.run(plan, {GROUPS: end})


@pytest.mark.slow
@pytest.mark.parametrize("power", [True, False])
@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.full)], ids=["some", "all"])
def test_restore_resumes_after_a_crash_at_any_step(tmp_path: Path, power: bool, stride: int) -> None:
    store, _ = recorded_bucket("txn")
    restoring = RestoreHarness(Bucket(store, KEYS, "memory:"), tmp_path)
    plan = restoring.plan(ends={"txn-0": 104})
    work(restoring, PosixDisk(), plan)
    whole = files(restoring.target)
    rng, steps = Random(7), 0
    while True:
        shutil.rmtree(restoring.target)
        restoring.target.mkdir()
        steps += rng.randint(1, stride)
        disk = PowerCutDisk(restoring.target, dies_at=steps)
        try:
            work(restoring, disk, plan)
            break
        except PowerCut:
            if power:
                disk.lose_unsynced(rng if rng.random() < 0.7 else None)
        for folder in restoring.target.iterdir():
            if folder.is_dir() and file_names.parse_marked_directory(folder.name) is None:
                prefix = f"{folder.name}/"
                expected = {name: raw for name, raw in whole.items() if name.startswith(prefix)}
                assert {f"{prefix}{name}": raw for name, raw in files(folder).items()} == expected
        work(restoring, PosixDisk(), plan)
        assert files(restoring.target) == whole
    assert steps > 50

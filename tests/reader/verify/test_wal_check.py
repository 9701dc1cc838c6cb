"""Verification of the write-ahead log."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, flip, replaced, verdicts
from tierd.reader.verify.checkpoint import CHECKPOINT, Budget
from tierd.reader.verify.findings import Verdict
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.plan import plan_conversion
from tierd.reader.wal.view import take_snapshot
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk

INTACT = [(Verdict.OK, 0, 30)]
DAMAGED = [(Verdict.OK, 0, 20), (Verdict.FAILURE, 20, 21), (Verdict.OK, 21, 30)]


def build(ring=NO_KEYS, invalid_offset=None):
    """Return a WAL with one record in each of 30 objects, their keys, and a harness."""
    wal = WalBuilder(Bucket(MemoryStore(FakeClock()), Keys(""), "memory:", ring))
    (log,), keys = wal.create_topic(), []
    for offset in range(30):
        log.append(b"value")
        if offset == invalid_offset:
            log.batches[offset] = flip(log.batches[offset])
        keys.append(wal.write_object())
    return wal, keys, VerifyHarness(replace(wal.bucket, ring=NO_KEYS))


@pytest.mark.parametrize(("change", "shallow"), [(None, DAMAGED), (lambda raw: raw[1:], DAMAGED), (flip, INTACT)])
def test_a_damaged_object_fails_its_offsets(change, shallow):
    wal, keys, verify = build()
    assert verify().verdict is Verdict.OK
    if change is None:
        wal.bucket.store.delete([keys[20]])
    else:
        replaced(wal.bucket.store, keys[20], change)
    assert verdicts(verify(FRESH)) == shallow
    report = verify(DEEP)
    assert verdicts(report) == DAMAGED
    assert keys[20] in report.warnings[0]


def test_deep_finds_an_invalid_batch_in_an_intact_chunk():
    assert verdicts(build(invalid_offset=20)[2]()) == DAMAGED


@pytest.mark.parametrize("is_record", [False, True])
def test_a_corrupt_record_or_last_object_is_a_failure(is_record):
    wal, keys, verify = build()
    key = wal.bucket.keys.wal_record if is_record else keys[-1]
    replaced(wal.bucket.store, key, lambda raw: raw[1:])
    assert key in verify(FRESH).problems[0]


def test_a_missing_key_is_a_warning():
    report = build(KeyRing({"k": rsa.generate_private_key(65537, 2048)}, "k"))[2]()
    assert (report.verdict, verdicts(report)) == (Verdict.WARNING, INTACT)


def test_a_pass_resumes_within_its_budget():
    wal, keys, verify = build()
    wal.bucket.store.delete([keys[20]])
    runs = 1
    while not (report := verify(budget=Budget(35))).complete:
        assert report.checkpoint.requests <= 35 * runs
        verify.checkpoint, runs = CHECKPOINT.parse(CHECKPOINT.encode(verify.checkpoint), "file"), runs + 1
    assert 1 < runs < 6
    assert verdicts(report) == DAMAGED


@pytest.mark.parametrize("logs_again", [False, True])
def test_objects_that_are_released_during_a_pass_are_no_finding(tmp_path, logs_again):
    wal, keys, verify = build()
    assert not verify(budget=Budget(35)).complete
    (log,), first = wal.partitions.values(), wal.next_position
    if logs_again:
        log.logged_end, log.since = 0, first
        wal.write_object()
    else:
        convert_wal(wal.bucket, plan_conversion(wal.bucket), tmp_path, PosixDisk(), on_segment=wal.upload)
    wal.write_record(first)
    wal.bucket.store.delete(keys[::2])
    assert verify().verdict is Verdict.OK


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_new_partition", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_a_segment_with_a_commit_after_the_last_object_is_a_failure(tmp_path, restarts, is_new_partition, commits):
    """A copy has taken the WAL before the other objects. `restore` and `replay` must agree with `verify`."""
    wal, _, verify = build()
    if restarts:
        wal.claim(writes_wal=True)
    (log,) = wal.create_topic("new") if is_new_partition else wal.partitions.values()
    log.append(b"value", producer=1)
    log.end_transaction(1, commits=commits)
    key = wal.write_object()
    convert_wal(wal.bucket, plan_conversion(wal.bucket), tmp_path, PosixDisk(), on_segment=wal.upload)
    assert verify().verdict is Verdict.OK

    wal.bucket.store.delete([key])
    assert [key in problem for problem in verify(FRESH).problems] == [True] * commits
    assert take_snapshot(wal.bucket, lambda topic, topic_id: True).plan.has_unknown_end is commits

"""`verify`, `cat`, `restore` and `rebuild` find the same records in any partition with competing segments."""

from contextlib import closing
from dataclasses import replace
from itertools import pairwise

import pytest

from kit.builders.competing_segments import PART, CompetingSegments
from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.records import open_reader, read_all
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import VerifyHarness
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import PartitionScanner
from tierd.reader.inventory.segment_list import OlderSegments
from tierd.reader.listing.folders import PartitionKey
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.listing import list_bucket, read_partition
from tierd.reader.verify.partition_check import check_partition
from tierd.remote.format.heads import ALL_OFFSETS, Gap
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches
from tierd.tiering.startup.catalog_rebuild import rebuild_catalog

END = 24


def upload_range(log, start, stop, history, owner_epoch=None):
    cuts = log.random.sample(range(start + 1, stop), min(log.random.randint(1, 3), stop - start - 1))
    return [log.upload(*span, history, owner_epoch=owner_epoch) for span in pairwise([start, *sorted(cuts), stop])]


def build_plugin(log):
    """Replicas that roll at different offsets, and a leader whose epoch 2 an unclean election has discarded."""
    random = log.random
    elected = random.randint(4, 16)
    history = {1: 0, 3: elected}
    upload_range(log, 0, random.randint(3, 18), history)
    upload_range(log, random.randint(1, 18), END, history)
    if random.random() < 0.6:
        discarded = random.randint(1, elected)
        upload_range(log, discarded, discarded + random.randint(1, 8), {1: 0, 2: discarded})


def build_owned(log, *, is_watch_mode):
    """A second writer continues in the middle of the first one's uploads, and its head may lag."""
    random = log.random
    first = upload_range(log, 0, 18, {1: 0}, 1)
    kept = first[: random.randint(1, len(first))]
    taken_at = kept[-1].next_base
    second = upload_range(log, taken_at, END, {1: 0, 2: taken_at}, 2)
    entries = [*kept, *second[: random.randint(0, len(second))]]
    if not is_watch_mode:
        log.claim(1, 0)
        log.claim(2, taken_at)
    if random.random() < 0.5:
        log.upload(kept[0].base, kept[0].next_base, {1: 0}, owner_epoch=random.choice([1, 2]))
    if random.random() < 0.2:
        return
    gaps = ()
    if len(entries) > 2 and random.random() < 0.3:
        lost = entries.pop(1)
        gaps = (Gap(start=lost.base, stop=lost.next_base, reason="lost", who="test", accepted_ms=1),)
    elif len(entries) > 2 and random.random() < 0.5:
        log.bucket.store.delete([log.key(random.choice(entries[:-1]), random.choice(list(ObjectKind)))])
    log_start = random.choice([0, 0, entries[0].next_base])
    log.write_head(2, entries, node=7 if is_watch_mode else None, gaps=gaps, log_start=log_start)


def batches_in(raw, start=0):
    return {(header.base_offset, header.leader_epoch) for _, header in iter_batches(raw) if header.base_offset >= start}


def stored_batches(bucket, rows, start):
    keys = {info.key for info in bucket.store.list(KEYS.prefix)}
    complete = [row.remote for row in rows if all(row.remote.stem + kind in keys for kind in ObjectKind)]
    return batches_in(b"".join(bucket.store.get(segment.log_key) for segment in complete), start)


def cat(bucket, root):
    with open_reader(bucket, root) as reader:
        records, _ = read_all(reader, "t")
    assert len(records) == len({record.offset for record in records})
    return {tuple(map(int, record.value.split(b"@"))) for record in records}


def restore(bucket, root):
    harness = RestoreHarness(bucket, root, FailingDisk())
    (restored,) = harness("t")
    return batches_in(b"".join(path.read_bytes() for path in harness.target.rglob("*.log")), restored.log_start)


def rebuild(bucket, root):
    rebuild_catalog(bucket, FakeClock(), old=root / "none", new=root / "rebuilt.sqlite", archive_id=None)
    with closing(Catalog.open(root / "rebuilt.sqlite")) as catalog:
        rows = catalog.segments(PART, CopyState.COPY_FINISHED)
        return stored_batches(bucket, rows, catalog.partition(PART).log_start or 0)


def verify(bucket):
    windows = read_partition(bucket, PartitionKey("t", PART.topic_id, 0), list_bucket(bucket).claims)
    check = check_partition(KEYS, windows)
    (report,) = VerifyHarness(bucket)().checkpoint.reports
    failed = {n for found in report.ranges if found.verdict is Verdict.FAILURE for n in range(found.start, found.stop)}
    return stored_batches(bucket, [segment.row for segment in check.authoritative], check.log_start), failed, check


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["plugin", "own", "watch"])
@pytest.mark.parametrize("seed", range(8))
def test_all_readers_see_the_same_records(tmp_path, writer, seed):
    log = CompetingSegments(bucket := Bucket(MemoryStore(FakeClock()), KEYS, "memory:"), seed)
    if writer == "plugin":
        build_plugin(log)
    else:
        build_owned(log, is_watch_mode=writer == "watch")
    verified, failed, check = verify(bucket)
    assert cat(bucket, tmp_path) == verified == restore(bucket, tmp_path) == rebuild(bucket, tmp_path)
    accepted = {offset for gap in check.losses.gaps for offset in range(gap.start, gap.stop)}
    assert failed == set(range(check.log_start, check.copied_to)) - {offset for offset, _ in verified} - accepted
    assert writer != "plugin" or all(epoch != 2 for _, epoch in verified)


@pytest.mark.parametrize("writer", ["plugin", "own", "watch"])
def test_windows_give_the_result_of_the_whole_partition(monkeypatch, writer):
    def check(bucket):
        windows = read_partition(bucket, PartitionKey("t", PART.topic_id, 0), list_bucket(bucket).claims)
        found = check_partition(KEYS, windows)
        return list(found.authoritative), replace(found, authoritative=None, findings=sorted(found.findings, key=repr))

    for seed in range(25):
        log = CompetingSegments(bucket := Bucket(MemoryStore(FakeClock()), KEYS, "memory:"), seed)
        build_plugin(log) if writer == "plugin" else build_owned(log, is_watch_mode=writer == "watch")
        whole = check(bucket)
        with monkeypatch.context() as patched, closing(Catalog.open(IN_MEMORY)) as catalog:
            patched.setattr("tierd.reader.listing.partition_windows.WINDOW_SEGMENTS", 1 + seed % 2)
            patched.setattr("tierd.reader.verify.partition_check._PLAIN_SEGMENTS", 0)
            assert check(bucket) == whole, seed
            (inventory := BucketInventory(bucket, catalog)).scan()
            if (head := inventory.heads.get(PART)) is not None:
                older = OlderSegments(PartitionScanner(bucket, catalog), head, inventory.runs_of(PART))
                assert list(older.read_all(ALL_OFFSETS)) == catalog.segments(PART, CopyState.COPY_FINISHED), seed

"""The conversion of WAL objects to segments, checked by reading and verifying them as part of the bucket."""

from dataclasses import replace
from itertools import count
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.records import open_reader, read_all
from kit.harnesses.verify import DEEP, VerifyHarness, flip, replaced
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.offset_ranges import subtract
from tierd.reader.verify.findings import Verdict
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.plan import WalChanged, plan_conversion
from tierd.remote.errors import KeyMissing, ObjectArchived
from tierd.remote.format.heads import Gap
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.format.wal.objects import CHUNK_BYTES, CHUNK_HEADER_BYTES, read_preamble
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.fs.posix_disk import PosixDisk


class Scene(WalBuilder):
    def __init__(self, directory, ring=NO_KEYS, **options):
        super().__init__(Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:", ring), **options)
        self.directory, self.store, self._numbers = directory, self.bucket.store, count()
        (self.log,) = self.create_topic()

    def write(self, objects=1):
        """Write objects with two batches of one record each, and return their keys."""
        keys = []
        for _ in range(objects):
            self.log.append(b"a")
            self.log.append(b"b")
            keys.append(self.write_object())
        return keys

    def convert(self, plan=None, disk=None, **options):
        directory = self.directory / str(next(self._numbers))
        return convert_wal(self.bucket, plan or plan_conversion(self.bucket), directory, disk or PosixDisk(), **options)

    def expect(self, spans, lost=(), **options):
        result = self.convert(**options).partitions[self.log.part]
        assert [(item.entry.base, item.entry.next_base) for item in result.segments] == spans
        assert list(result.lost) == list(lost)
        assert read_files(result) == b"".join(self.log.read(*span) for span in spans)
        return result

    def archive(self, **options):
        stems = []
        self.convert(on_segment=lambda segment: stems.append(self.upload(segment)), **options)
        return stems

    def read_committed(self):
        with open_reader(self.bucket, self.directory) as reader:
            return [record.value for record in read_all(reader, "t")[0]]


def read_files(result):
    return b"".join(item.log_path.read_bytes() for item in result.segments if item.entry.size_bytes)


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


@pytest.mark.parametrize("seed", range(4))
def test_transactions_continue_across_segments_repeats_and_epochs(scene, seed):
    rng, log, pending, committed = Random(seed), scene.log, {}, []
    for step in range(400):
        producer, value = rng.choice([None, 1, 2, 3]), b"%04d" % step * 30
        if producer in pending and rng.random() < 0.5:
            values, commits = pending.pop(producer), rng.random() < 0.7
            log.end_transaction(producer, commits=commits)
            committed += values if commits else []
        else:
            log.append(value, value, producer=producer)
            (committed if producer is None else pending.setdefault(producer, [])).extend([value, value])
        if rng.random() < 0.1:
            scene.write_object()
            log.logged_end = rng.choice([log.end, log.end, rng.choice(list(log.batches))])
        if step % 100 == 50:
            scene.archive(segment_bytes=10_000)
            scene.claim()
    for producer in pending:
        log.end_transaction(producer, commits=False)
    scene.write_object()
    scene.archive(segment_bytes=10_000)
    assert scene.read_committed() == sorted(committed)
    assert VerifyHarness(scene.bucket)().verdict is Verdict.OK


def test_a_bucket_without_a_wal_has_no_plan_unless_a_claim_names_one(scene):
    scene.store.delete([scene.bucket.keys.wal_record])
    assert plan_conversion(scene.bucket) is None
    scene.store.delete(scene.write())
    scene.claim(topics=())
    assert plan_conversion(scene.bucket).has_unknown_end


def test_a_missing_object_loses_only_its_offsets(scene):
    keys = scene.write(3)
    scene.store.delete([keys[1]])
    scene.expect([(0, 2), (4, 6)], lost=[(2, 4)])
    assert keys[1] in scene.convert().damage[0]
    scene.log.logged_end = 0
    scene.write()
    scene.expect([(0, 2), (2, 4), (4, 6), (6, 8)])


def test_a_corrupt_last_object_makes_the_end_unknown_unless_the_record_has_it(scene):
    replaced(scene.store, scene.write(2)[1], lambda raw: raw[:20])
    assert plan_conversion(scene.bucket).has_unknown_end
    scene.write_record()
    assert not plan_conversion(scene.bucket).has_unknown_end
    scene.expect([(0, 2)], lost=[(2, 4)])


@pytest.mark.parametrize(("at", "size", "lost"), [(500, 1, [2, 3, 4]), (4, 3, [2, 3, 4]), (0, 1_100_000, range(2, 7))])
def test_a_corrupt_chunk_loses_only_its_ranges(scene, at, size, lost):
    logs = scene.create_topic("large", 10)
    for log in logs:
        log.append(Random(log.part.partition).randbytes(500_000))
    key = scene.write_object()
    at += read_preamble(scene.store, scene.store.head(key), scene.last).size_bytes + CHUNK_HEADER_BYTES + CHUNK_BYTES
    replaced(scene.store, key, lambda raw: raw[:at] + bytes(size) + raw[at + size :])
    results = scene.convert().partitions
    assert [part.partition for part, result in results.items() if result.lost] == list(lost)
    assert all(read_files(results[log.part]) == log.read() for log in logs if log.part.partition not in lost)


def test_an_invalid_batch_loses_only_itself(scene):
    for _ in range(3):
        scene.log.append(b"a")
    scene.log.batches[1] = flip(scene.log.batches[1])
    scene.write_object()
    scene.expect([(0, 1), (2, 3)], lost=[(1, 2)])


def test_large_ranges_are_decrypted_and_split_into_bounded_segments(tmp_path):
    scene = Scene(tmp_path, KeyRing({"k": rsa.generate_private_key(65537, 2048)}, "k"), compresses=True)
    for size in (300_000,) * 8 + (2_500_000, 10):
        scene.log.append(Random(size).randbytes(size))
    scene.write_object()
    scene.expect([(0, 6), (6, 8), (8, 9), (9, 10)], segment_bytes=2_000_000)
    scene.bucket = replace(scene.bucket, ring=NO_KEYS)
    with pytest.raises(KeyMissing):
        scene.convert()


def test_a_corrupt_response_is_read_again(scene, monkeypatch):
    scene.write()
    plan, get, changes = plan_conversion(scene.bucket), scene.store.get, iter([lambda raw: raw[1:], flip])
    monkeypatch.setattr(scene.store, "get", lambda *args, **options: next(changes, bytes)(get(*args, **options)))
    scene.expect([(0, 2)], plan=plan)


@pytest.mark.parametrize("error", [RemoteUnavailable("down"), ObjectArchived("key", "InvalidObjectState", "")])
def test_an_unavailable_object_is_no_loss(scene, error):
    first = scene.write(2)[0]

    def fail(operation, key):
        if key == first:
            raise error

    scene.store.before = fail
    with pytest.raises(type(error)):
        scene.convert()
    assert scene.bucket.transfers.memory.used_bytes == 0


def test_a_partly_lost_transaction_stays_hidden(scene):
    log = scene.log
    log.append(b"whole", producer=4)
    log.end_transaction(4)
    log.append(b"aborted in the gap", producer=1)
    log.append(b"first part", producer=2)
    scene.write_object()
    log.end_transaction(1, commits=False)
    log.append(b"lost part", producer=2)
    log.append(b"lost part", producer=3)
    scene.store.delete([scene.write_object()])
    for producer in (1, 2, 3, 4, 5, 2):
        log.append(b"%d" % producer, producer=producer)
        log.end_transaction(producer)
    scene.write_object()
    last = scene.expect([(0, 4), (7, 19)], lost=[(4, 7)]).segments[-1]
    assert last.hidden == ((7, 8), (9, 10), (11, 12))
    assert all(entry.txn_first_offset is None for entry in parse_snapshot(last.read_index_files().producer_snapshot))
    scene.archive()
    assert scene.read_committed() == [b"whole", b"4", b"5", b"2"]

    def verify(*accepted):
        log.update_head(lost=((4, 7),), gaps=tuple(Gap(start=start, stop=stop, reason="") for start, stop in accepted))
        (report,) = VerifyHarness(scene.bucket)(DEEP).checkpoint.reports
        return [(item.start, item.stop) for item in report.ranges if item.verdict is Verdict.FAILURE]

    assert verify((4, 7)) == list(last.hidden), "reads lack them"
    assert verify((4, 7), *last.hidden) == []


def test_deleted_offsets_and_ended_topics_are_left_out(scene):
    for log in (*scene.create_topic("deleted", deleted_ms=1), *scene.create_topic("retired", retired_ms=1)):
        log.append(b"x")
    scene.write()
    scene.log.append(b"deleted", b"kept")
    scene.log.log_start = 3
    scene.write(3)
    assert list(plan_conversion(scene.bucket).partitions) == [scene.log.part]
    assert scene.expect([(2, 10)]).plan.log_start == 3
    scene.log.update_head(erased_to=5, gaps=(Gap(start=7, stop=9, reason="accepted"),))
    scene.expect([(5, 7), (9, 10)])


def test_ranges_before_since_are_ignored(scene):
    scene.create_topic("other")[0].append(b"x")
    scene.write()
    scene.log.end, scene.log.logged_end, scene.log.since = 0, 0, scene.next_position
    scene.write()
    scene.expect([(0, 2)])


def test_void_objects_and_reused_offsets_are_left_out(scene):
    scene.write(2)
    found = scene.last
    scene.write()
    scene.claim(wal_last=found, topics=())
    scene.expect([(0, 4)])
    scene.log.end = scene.log.logged_end = 3
    scene.claim(wal_last=None)
    assert scene.expect([(0, 3)]).plan.reused == (3, 4)
    scene.write()
    scene.expect([(0, 5)])


def test_an_earlier_release_reuses_all_offsets_of_a_topic_that_it_does_not_list(scene):
    scene.write()
    scene.claim(wal_last=None, topics=())  # the fence
    scene.expect([(0, 2)])
    scene.claim(wal_last=None, topics=())
    assert scene.expect([]).plan.reused == (0, 2)


def test_a_backlog_is_reported_as_unlogged(scene):
    scene.write()
    scene.log.has_backlog = True
    scene.write()
    assert scene.expect([(0, 2)]).plan.unlogged == (2, 4)


def test_holes_of_a_mirror_are_no_loss(scene):
    scene.log.end = 5
    scene.write()
    scene.log.end = 2**32
    scene.write_object()
    scene.write()
    scene.expect([(0, 7), (7, 2**32), (2**32, 2**32 + 2)])


@pytest.mark.parametrize("lost", [[3], [4], [2, 3], [1, 2, 3, 4]])
def test_a_replaced_segment_aborts_a_transaction_of_the_previous_one(scene, lost):
    stems = []
    for number in range(6):
        if number:
            scene.log.end_transaction(1, commits=False)
        scene.log.append(b"aborted", producer=1)
        scene.log.append(b"%d" % number)
        scene.write_object()
        stems += scene.archive()
    scene.store.delete([stems[number] + ".log" for number in lost])
    first = scene.convert().partitions[scene.log.part].segments[0]
    index = first.layout.transaction
    entry, *_ = parse_txn_index(first.indexes_path.read_bytes()[index.start :][: index.length])
    assert (entry.first_offset, entry.marker_offset) == (3 * lost[0] - 3, 3 * lost[0] - 1)


def test_a_missing_segment_is_replaced_if_the_wal_has_all_of_it(scene):
    keys = scene.write(6)
    stems = scene.archive(segment_bytes=300)
    scene.write()
    scene.store.delete([stems[1] + ".log"])
    scene.expect([(4, 8), (12, 14)])
    scene.store.delete([keys[3]])
    scene.expect([(12, 14)])


def convert_with_little_space(scene, max_spooled_bytes):
    """Delete the files of each segment, as a recovery does. Return the batches, the losses and the peak size."""
    batches, sizes = [], []
    scene.directory /= "staging"
    scene.directory.mkdir()

    def measure(*_):
        sizes.append(sum(path.stat().st_size for path in scene.directory.rglob("*.log")))

    def consume(segment):
        measure()
        batches.append(segment.log_path.read_bytes())
        segment.log_path.unlink()

    result = scene.convert(on_segment=consume, on_progress=measure, max_spooled_bytes=max_spooled_bytes)
    return b"".join(batches), list(result.partitions[scene.log.part].lost), max(sizes)


@pytest.mark.parametrize("is_logged_again", [False, True])
def test_records_after_missing_objects_need_no_more_space(scene, is_logged_again):
    keys = scene.write(200)
    scene.store.delete([keys[1], keys[100]])
    if is_logged_again:
        scene.log.logged_end = 0
        scene.write_object()
    batches, lost, peak_bytes = convert_with_little_space(scene, 1_000)
    assert lost == ([] if is_logged_again else [(2, 4), (200, 202)])
    assert batches == b"".join(scene.log.read(*span) for span in subtract([(0, 400)], lost))
    assert peak_bytes < 3_000 or is_logged_again  # one range is not split


@pytest.mark.parametrize("is_complete", [False, True])
def test_replacing_a_missing_segment_needs_no_more_space(scene, is_complete):
    keys = scene.write(200)
    stems = scene.archive(segment_bytes=50 * len(scene.log.read(0, 2)))
    scene.write(100)
    scene.store.delete([stems[1] + ".log", *([] if is_complete else [keys[99]])])
    batches, lost, peak_bytes = convert_with_little_space(scene, 1_000)
    assert (batches, lost) == (scene.log.read(100, 200) * is_complete + scene.log.read(400), [])
    assert peak_bytes < 3_000


@pytest.mark.parametrize("logs_again", [False, True])
def test_objects_that_a_daemon_has_released_are_no_loss(scene, logs_again):
    keys = scene.write(2)
    plan = plan_conversion(scene.bucket)
    if logs_again:
        scene.log.logged_end, scene.log.since = 0, scene.next_position
        scene.write_object()
    else:
        scene.archive()
    scene.store.delete(keys[:1])
    with pytest.raises(WalChanged):
        scene.convert(plan)


def test_a_loss_that_the_caller_records_meanwhile_is_no_change(scene):
    scene.store.delete(scene.write(5)[:1])
    scene.log.update_head(lost=((0, 2),))
    assert len(scene.archive(segment_bytes=1)) == 4


def test_only_needed_objects_are_downloaded_and_need_space(scene):
    scene.log.append(bytes(3_000_000))
    key, disk, requests = scene.write_object(), PosixDisk(), []
    disk.free_bytes = lambda path: 2_000_000
    with pytest.raises(DiskFull, match="needs 3 MiB"):
        scene.convert(disk=disk)
    scene.archive()
    scene.write()
    scene.expect([(1, 3)], disk=disk)
    scene.store.before = lambda operation, key: requests.append(key)
    scene.convert()
    assert requests.count(key) == 1

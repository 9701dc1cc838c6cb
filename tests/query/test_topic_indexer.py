"""Building, extending, erasing and sweeping the key index."""

import asyncio
import json
from dataclasses import replace
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.deletions import DeletionBucket
from kit.builders.plugin_bucket import bucket_of
from kit.builders.small_partitions import RequestLog
from kit.fakes.clock import FakeClock
from kit.harnesses.cli import tierd
from kit.harnesses.key_index import index_keys, keyed_log, run_index, store
from kit.harnesses.own_tierer import KEYS, REMOTE, TiererHarness, run_identity, run_with_tierer
from kit.harnesses.records import open_reader, read_all, upload_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.query import key_indexer
from tierd.query.records.selection import Selection
from tierd.reader.key_index import parse_index_header
from tierd.remote.crc import crc32c
from tierd.remote.features.versioning import ObjectVersion
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.object_keys import IndexKey
from tierd.remote.store import DeleteOutcome
from tierd.tiering.erase.topic_objects import TopicObjects


def spans(bucket):
    return [(name.first, name.last) for name in map(bucket.keys.parse, index_keys(bucket))]


def lookup(bucket, directory, key):
    """Return the offsets with the key, the number of reads and the notices."""
    with open_reader(bucket, directory) as archive:
        reader = archive.read("t", Selection(key=key))
        offsets = [record.offset for record in read_all(archive, "t", key=key)[0]]
        return offsets, len(list(reader.plans[0].reads)), list(reader.notices())


def test_a_key_takes_under_four_bytes_and_repeated_keys_share_a_range(tmp_path, monkeypatch):
    unique = run_index(bucket_of([keyed_log(40, 1, records=20)]), tmp_path)
    assert (unique.keys, unique.ranges) == (800, 40)
    assert unique.index_bytes < 4 * unique.keys
    monkeypatch.setattr(key_indexer, "_RANGE_BYTES", 1)
    hot = run_index(bucket_of([keyed_log(40, 20, records=3, key_of=lambda n: (None, b"a", b"b")[n % 3])]), tmp_path)
    assert (hot.keys, hot.ranges) == (4, 2)


def test_frequent_runs_read_each_segment_once_and_leave_few_objects(tmp_path, monkeypatch):
    monkeypatch.setattr(key_indexer, "_ALWAYS_MERGED_KEYS", 0)
    log, ranges = keyed_log(24, 1, records=5)
    bucket = bucket_of([(log, [])])
    for added in ranges:
        log.upload(bucket.store, added)
        requests = RequestLog(bucket.store)
        assert run_index(bucket, tmp_path).segments == 1
        assert sum(count for key, count in requests.gets.items() if key.endswith(".log")) == 1
        assert len(index_keys(bucket)) <= 2
    assert (run_index(bucket, tmp_path).segments, lookup(bucket, tmp_path, b"k7")) == (0, ([7], 1, []))


def test_a_run_reads_only_the_pages_with_new_or_replaced_segments(tmp_path, monkeypatch):
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 10)
    archive, (log, ranges) = DeletionBucket(), keyed_log(75, 1)
    archive.add(log, ranges[:74], copied_to=74)
    run_index(archive.bucket, tmp_path)
    other, _ = keyed_log(75, 1, key_of=lambda _: b"new")
    archive.remove_segments(log, 25)
    archive.add(other, [ranges[25], ranges[74]])
    assert lookup(archive.bucket, tmp_path, b"new") == ([25, 74], 2, [])
    requests = RequestLog(archive.store)
    assert run_index(archive.bucket, tmp_path, dry_run=True).segments == 2
    assert sum(key.endswith(".zst") for key in requests.gets) <= 2
    run_index(archive.bucket, tmp_path)
    assert lookup(archive.bucket, tmp_path, b"new") == ([25, 74], 2, [])
    assert lookup(archive.bucket, tmp_path, b"k30") == ([30], 1, [])


@pytest.mark.slow
@pytest.mark.parametrize("max_keys", [4, 22, 30, 1000])
@pytest.mark.parametrize("replaced", [[38], [20, 38], [0, 18, 24]])
def test_one_run_completes_the_index_after_segments_were_replaced(tmp_path, monkeypatch, replaced, max_keys):
    monkeypatch.setattr(key_indexer, "_MAX_KEYS", 20)
    log, ranges = keyed_log(42, 2)
    bucket = bucket_of([(log, ranges[:-1])])
    run_index(bucket, tmp_path)
    assert spans(bucket) == [(0, 19), (20, 39)]
    monkeypatch.setattr(key_indexer, "_MAX_KEYS", max_keys)
    for base in replaced:
        names = (info.key for info in bucket.store.list(""))
        bucket.store.delete([key for key in names if f"/{base:020d}-" in key and "/index/" not in key])
        log.upload(bucket.store, (base, base + 2))
    for segments in (len(replaced), 1):
        assert run_index(bucket, tmp_path).segments == segments
        assert lookup(bucket, tmp_path, b"other") == ([], 0, [])
        log.upload(bucket.store, ranges[-1])


def test_an_unusable_object_that_starts_with_expired_segments_is_replaced(tmp_path):
    archive, (log, ranges) = DeletionBucket(), keyed_log(30, 10)
    archive.add(log, ranges[1:], copied_to=30, log_start=10)
    other_log, _ = keyed_log(30, 10)
    other_log.topic_id = Uuid(bytes(range(16)))
    other = bucket_of([(other_log, ranges)])
    run_index(other, tmp_path)
    (key,) = index_keys(other)
    name = replace(other.keys.parse(key), topic_id=log.topic_id)
    store(archive.bucket, archive.bucket.keys.index_object(name), other.store.get(key))
    offsets, reads, (notice,) = lookup(archive.bucket, tmp_path, b"k15")
    assert (offsets, reads, "another topic" in notice) == ([15], 2, True)
    run_index(archive.bucket, tmp_path)
    assert (spans(archive.bucket), lookup(archive.bucket, tmp_path, b"k15")) == ([(10, 29)], ([15], 1, []))


def test_an_interrupted_run_resumes_inside_a_segment(tmp_path, monkeypatch):
    monkeypatch.setattr(key_indexer, "_RANGE_BYTES", 1)
    monkeypatch.setattr(key_indexer, "_CHECKPOINT_RANGES", 4)
    bucket = bucket_of([keyed_log(10, 10)])

    def fail_second_put(operation, key):
        if operation == "put" and index_keys(bucket):
            raise RemoteUnavailable("down")

    total_bytes, bucket.store.before = run_index(bucket, tmp_path, dry_run=True).source_bytes, fail_second_put
    with pytest.raises(RemoteUnavailable):
        run_index(bucket, tmp_path)
    RequestLog(bucket.store)
    assert spans(bucket) == [(0, 3)]
    assert run_index(bucket, tmp_path).source_bytes == total_bytes * 6 // 10
    assert (spans(bucket), lookup(bucket, tmp_path, b"other")) == ([(0, 9)], ([], 0, []))


def test_concurrent_runs_leave_one_complete_index(tmp_path):
    bucket = bucket_of([keyed_log(20, 10)])

    def run_other(operation, key):
        if operation == "put":
            RequestLog(bucket.store)
            (tmp_path / "other").mkdir()
            run_index(bucket, tmp_path / "other")

    bucket.store.before = run_other
    run_index(bucket, tmp_path)
    assert (len(index_keys(bucket)), lookup(bucket, tmp_path, b"k3")) == (2, ([3], 1, []))
    assert (run_index(bucket, tmp_path).segments, spans(bucket)) == (0, [(0, 19)])


@pytest.mark.parametrize(("position", "failures"), [(10, [0, 0]), (-1, [1, 0])])
def test_a_corrupt_object_is_built_again(tmp_path, position, failures):
    log, ranges = keyed_log(20, 10)
    bucket = bucket_of([(log, ranges[:1])])
    run_index(bucket, tmp_path)
    (key,) = index_keys(bucket)
    raw = bytearray(bucket.store.get(key))
    raw[position] ^= 1
    store(bucket, key, raw)
    log.upload(bucket.store, ranges[1])
    assert [run_index(bucket, tmp_path).failures for _ in range(2)] == failures
    assert lookup(bucket, tmp_path, b"other") == ([], 0, [])


def test_check_rebuilds_an_object_with_a_corrupt_slice(tmp_path):
    bucket = bucket_of([keyed_log(20, 10)])
    run_index(bucket, tmp_path)
    (key,) = index_keys(bucket)
    raw = bucket.store.get(key)
    store(bucket, key, raw[:-1] + bytes([raw[-1] ^ 1]))
    offsets, reads, (notice,) = lookup(bucket, tmp_path, b"k3")
    assert (offsets, reads, f"{key} is corrupt" in notice, "`tierd index t --check`" in notice) == ([3], 2, True, True)
    assert (run_index(bucket, tmp_path, check=True, dry_run=True).segments, index_keys(bucket)) == (2, [key])
    assert [run_index(bucket, tmp_path, check=check).segments for check in (False, True, True)] == [0, 2, 0]
    assert (len(index_keys(bucket)), lookup(bucket, tmp_path, b"k3")) == (1, ([3], 1, []))


def test_a_changed_header_with_a_valid_crc_raises_only_value_error(tmp_path):
    bucket, random, refused = bucket_of([keyed_log(20, 2)]), Random(1), 0
    run_index(bucket, tmp_path)
    (key,) = index_keys(bucket)
    for _ in range(300):
        raw = bytearray(bucket.store.get(key, 0, KEYS.parse(key).header_bytes - 4))
        raw[random.randrange(len(raw))] = random.randrange(256)
        try:
            parse_index_header(bytes(raw) + crc32c(raw).to_bytes(4, "little"))
        except ValueError:
            refused += 1
    assert refused


def test_an_encrypted_index_needs_the_very_key(tmp_path):
    def ring(name):
        return KeyRing({name: rsa.generate_private_key(public_exponent=65537, key_size=2048)}, name)

    log, _ = keyed_log(30, 10)
    segments = {base: log.log(base, base + 10) for base in (0, 10, 20)}
    remote = REMOTE.model_copy(update={"compression": "zstd"})
    bucket = upload_with_tierer(tmp_path, log.topic_id, segments, remote=remote, ring=ring("k"))
    assert (run_index(bucket, tmp_path).segments, lookup(bucket, tmp_path, b"k13")) == (2, ([13], 1, []))
    before = index_keys(bucket)
    for other, failures in ((replace(bucket, ring=ring("k")), 2), (replace(bucket, ring=KeyRing({})), 1)):
        _, reads, notices = lookup(other, tmp_path, b"k13")
        report = run_index(other, tmp_path)
        assert (reads, len(notices), report.segments, report.objects, index_keys(bucket)) == (2, 1, 0, 1, before)
        assert report.failures == failures
    assert [problem.split(": ")[1] for problem in report.problems] == ["cannot read offsets 0 to 19"]


def test_a_run_after_a_key_rotation_replaces_the_objects(tmp_path):
    keys = {name: rsa.generate_private_key(public_exponent=65537, key_size=2048) for name in ("old", "new")}
    log, _ = keyed_log(20, 10)
    segments = {base: log.log(base, base + 10) for base in (0, 10)}
    bucket = upload_with_tierer(tmp_path, log.topic_id, segments, ring=KeyRing(keys, "old"))
    run_index(bucket, tmp_path)

    async def rotate():
        harness = TiererHarness(tmp_path, bucket.store, FakeClock(), ring=KeyRing(keys, "new"))
        await harness.open(run_identity())
        await harness.tierer.rotation.rotate(lambda _: None)
        await harness.close()

    asyncio.run(rotate())
    assert run_index(bucket, tmp_path).segments == 1
    assert lookup(replace(bucket, ring=KeyRing({"new": keys["new"]})), tmp_path, b"other") == ([], 0, [])


def test_the_command_reports_an_unreadable_segment_and_indexes_the_others(tmp_path, capsys):
    source = bucket_of([keyed_log(30, 10)]).store
    for info in source.list(""):
        path, raw = tmp_path / info.key.removeprefix(KEYS.prefix), source.get(info.key)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(raw[:-1] + b"?" if f"/{10:020d}-" in info.key and info.key.endswith(".log") else raw)
    (tmp_path / ".tierd-meta").mkdir()
    words = "index", "t", "--remote", f"file:{tmp_path}"
    assert tierd(capsys, *words, "--dry-run").out.startswith("would index 3 segments")
    assert not list(tmp_path.rglob("*.keys"))
    result = tierd(capsys, *words, "--json")
    assert (result.code, json.loads(result.out)["segments"]) == (1, 2)
    assert "t-0: cannot read offsets 10 to 19" in result.err


def test_erase_deletes_the_overlapping_objects_and_their_versions(tmp_path, monkeypatch):
    monkeypatch.setattr(key_indexer, "_MAX_KEYS", 20)
    log, ranges = keyed_log(40, 10)
    bucket, purged = bucket_of([(log, ranges)]), []
    run_index(bucket, tmp_path)
    keys = index_keys(bucket)
    versions = [
        (ObjectVersion(key=key, version_id="1", size=1, modified_ms=0, marker=False, current=True),) for key in keys
    ]
    bucket.store.keeps_versions = lambda: True
    bucket.store.list_versions = lambda prefix: (same for same in versions if same[0].key.startswith(prefix))
    bucket.store.delete_versions = lambda targets: purged.extend(targets) or ()
    assert TopicObjects(bucket, "t").erase(PartitionId(log.topic_id, 0), 10, (), ()) == []
    assert (spans(bucket), purged) == ([(20, 39)], [(keys[0], "1")])
    assert (run_index(bucket, tmp_path).segments, spans(bucket)) == (1, [(10, 19), (20, 39)])
    bucket.store.delete_versions = lambda targets: tuple(DeleteOutcome(key, "locked") for key, _ in targets)
    (remainder,) = TopicObjects(bucket, "t").erase(PartitionId(log.topic_id, 0), 10, (), ())
    assert (remainder.failed, "hashes of erased keys" in remainder.detail) == (True, True)


def test_an_object_that_is_written_after_an_erasure_is_withdrawn(tmp_path):
    log, ranges = keyed_log(20, 10)
    bucket = bucket_of([(log, ranges)])

    def erase(operation, key):
        if operation == "put":
            TopicObjects(bucket, "t").erase(PartitionId(log.topic_id, 0), 10, (), ())

    bucket.store.before = erase
    assert (run_index(bucket, tmp_path).failures, index_keys(bucket)) == (1, [])


@pytest.mark.parametrize("is_owner", [True, False])
def test_the_sweep_deletes_expired_and_superseded_objects(tmp_path, monkeypatch, is_owner):
    async def work(harness: TiererHarness):
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        start = view.closed[1].base
        harness.catalog.set_log_start(view.id, start)
        await harness.tierer.publish_head(view.id)
        monkeypatch.setattr(type(harness.tierer.context.ownership), "owns", lambda *_: is_owner)
        offsets = [(0, start - 1), (start, start + 1), (start - 1, start + 5)]
        place = view.name.topic, view.id.topic_id, 0
        keys = [KEYS.index_object(IndexKey(*place, *span, n, 1, Uuid(bytes(16)))) for n, span in enumerate(offsets)]
        for key in keys:
            store(harness.tierer.context.bucket, key, b"x")
        result = await harness.tierer.sweeper.run(dry=False)
        assert (result.gone, result.unexplained) == (2, 0)
        assert index_keys(harness.tierer.context.bucket) == keys[2:]

    run_with_tierer(tmp_path, work)

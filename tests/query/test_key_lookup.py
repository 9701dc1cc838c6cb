"""The key index makes a read cheaper, and never changes its records."""

import struct
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from kit.builders import legacy
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.builders.small_partitions import RequestLog
from kit.harnesses.key_index import index_keys, keyed_log, run_index, store
from kit.harnesses.records import T0_MS, open_reader, read_all
from tierd.query import archive_reader, key_indexer
from tierd.query.records.plan import plan_partition
from tierd.query.records.selection import Selection
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused
from tierd.remote.format.heads import LossMap
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


@pytest.fixture(autouse=True)
def _small_ranges(monkeypatch):
    monkeypatch.setattr(key_indexer, "_RANGE_BYTES", 200)


def scan(monkeypatch, archive, **filters):
    with monkeypatch.context() as patch:
        patch.setattr(archive_reader, "look_up_key", lambda bucket, topic, logs, selection: (logs, []))
        return read_all(archive, "t", **filters)


def fill(log, random, batches, keys):
    """Append plain, compacted and transactional batches, and return their base offsets."""
    starts = []
    for _ in range(batches):
        starts.append(log.end)
        time_ms, kind = T0_MS + 1000 * log.end + random.randint(-9000, 9000), random.random()
        if kind < 0.2:
            log.data(time_ms, 2, producer=(log.end + 1, 0))
            log.marker(time_ms, (starts[-1] + 1, 0), abort=random.random() < 0.5)
        else:
            base = log.end + 3 * (kind > 0.85 and len(starts) > 1)
            records = [Record(base + n, time_ms, random.choice(keys), b"v") for n in range(random.randint(1, 3))]
            log.batches.append(encode_batch(records, codec=random.randrange(5), leader_epoch=3))
            starts[-1] = base
    return starts


def damage(bucket, key, random):
    raw = bytearray(bucket.store.get(key))
    match random.randrange(4):
        case 0:
            bucket.store.delete([key])
            return
        case 1:
            del raw[random.randrange(len(raw)) :]
        case 2:
            raw[random.randrange(len(raw))] ^= 1 << random.randrange(8)
        case 3:
            raw[-random.randint(1, 5)] ^= 1
    store(bucket, key, raw)


@pytest.mark.parametrize("seed", range(8))
def test_the_index_never_changes_the_result(tmp_path, monkeypatch, seed):
    random, log, keys = Random(seed), PartitionBuilder("t"), [None, b"", *(b"k%d" % n for n in range(25))]
    monkeypatch.setattr(key_indexer, "_CHECKPOINT_RANGES", random.choice([2, 5, 100]))
    monkeypatch.setattr(key_indexer, "_MAX_KEYS", random.choice([15, 40, 1000]))
    starts = fill(log, random, 60, keys)
    bounds = [0, *sorted(random.sample(starts[1:], 6)), log.end]
    ranges = [(starts[max(0, starts.index(base) - seed % 2)], stop) for base, stop in pairwise(bounds)]
    bucket = bucket_of([(log, ranges[:3])])
    for added in (ranges[3:6], ranges[6:]):
        assert run_index(bucket, tmp_path).problems == ()
        log.upload(bucket.store, *added)
    if seed % 4 >= 2:  # other records replace the indexed offsets
        bucket.store.delete(
            [
                info.key
                for info in bucket.store.list("")
                if f"/{ranges[1][0]:020d}-" in info.key and "/index/" not in info.key
            ]
        )
        other = PartitionBuilder("t", topic_id=log.topic_id)
        other.batches = [
            encode_batch([Record(n, T0_MS, random.choice(keys))], leader_epoch=3) for n in range(*ranges[1])
        ]
        other.upload(bucket.store, ranges[1])
    for key in index_keys(bucket):
        if random.random() < 0.3:
            damage(bucket, key, random)
    with open_reader(bucket, tmp_path) as archive:
        for _ in range(25):
            since, until = sorted(T0_MS + 1000 * random.randrange(log.end) for _ in range(2))
            start, stop = sorted(random.randrange(log.end + 2) for _ in range(2))
            filters = {"since_ms": since, "until_ms": until, "from_offset": start, "to_offset": stop, "limit": 2}
            filters |= {"read_committed": False, "resume_at": {0: random.randrange(log.end)}}
            filters = {name: value for name, value in filters.items() if random.random() < 0.25}
            if random.random() < 0.25:
                filters |= {"until_ms": until, "max_lateness_ms": 0}
            filters["key"] = random.choice(keys[1:])
            assert read_all(archive, "t", **filters) == scan(monkeypatch, archive, **filters), filters


def test_only_the_range_with_the_key_is_downloaded(tmp_path):
    bucket = bucket_of([keyed_log(90, 30)])
    run_index(bucket, tmp_path)
    with open_reader(bucket, tmp_path) as archive:
        archive.topic("t")
        requests = RequestLog(bucket.store)
        assert [record.offset for record in read_all(archive, "t", key=b"k45")[0]] == [45]
        assert sorted(key.rpartition(".")[2] for key in requests.gets.elements()) == ["keys", "keys", "log"]
        (read,) = archive.read("t", Selection(key=b"k45")).plans[0].reads
        assert (read.start, read.stop) == (45, 48)


def test_the_batch_that_passes_the_maximum_lateness_still_ends_the_partition(tmp_path, monkeypatch):
    log = PartitionBuilder("t", append_ms={20: T0_MS + 10**6})
    for n in range(20):
        log.batches.append(encode_batch([Record(n, T0_MS + 5000 * (n == 8), b"a" if n in (1, 18) else b"b")]))
    bucket = bucket_of([(log, [(0, 20)])])
    run_index(bucket, tmp_path)
    with open_reader(bucket, tmp_path) as archive:
        records, _ = read_all(archive, "t", key=b"a", until_ms=T0_MS + 1, max_lateness_ms=10)
    assert [record.offset for record in records] == [1]


@pytest.mark.parametrize("magic", [0, 1])
@pytest.mark.parametrize("codec", [legacy.NONE, legacy.GZIP])
def test_old_formats_are_indexed(tmp_path, monkeypatch, magic, codec):
    log, numbered, step = PartitionBuilder("t"), legacy.numbered(range(18), magic), 3 if codec else 1
    log.batches += [legacy.message_set(magic, codec, numbered[at : at + step]) for at in range(0, 18, step)]
    bucket = bucket_of([(log, [(0, 18)])])
    assert run_index(bucket, tmp_path).ranges > 1
    with open_reader(bucket, tmp_path) as archive:
        everything, _ = read_all(archive, "t")
        for key in {record.key for record in everything} - {None}:
            assert read_all(archive, "t", key=key) == ([item for item in everything if item.key == key], [])


@pytest.mark.parametrize("fault", ["list", "get", "newer", "corrupt"])
def test_an_unusable_index_is_replaced_by_a_scan(tmp_path, monkeypatch, fault):
    bucket = bucket_of([keyed_log(20, 10)])
    run_index(bucket, tmp_path)
    (key,) = index_keys(bucket)
    if fault in ("list", "get"):
        real = getattr(bucket.store, fault)

        def deny(name, *words, **options):
            if "/index/" in name:
                raise AccessRefused("denied")
            return real(name, *words, **options)

        monkeypatch.setattr(bucket.store, fault, deny)
    else:
        raw, end = bytearray(bucket.store.get(key)), bucket.keys.parse(key).header_bytes - 4
        raw[4] = 2
        if fault == "newer":
            struct.pack_into("<I", raw, end, crc32c(raw[:end]))
        store(bucket, key, raw)
    with open_reader(bucket, tmp_path) as archive:
        assert [record.offset for record in read_all(archive, "t", key=b"k15")[0]] == [15]
        reader = archive.read("t", Selection(key=b"k15"))
        assert len(list(reader.plans[0].reads)) == 2
        assert len(list(reader.notices())) == (fault != "newer")


def test_a_large_scan_recommends_the_index(tmp_path, monkeypatch):
    monkeypatch.setattr(archive_reader, "_NOTABLE_BYTES", 1000)
    bucket = bucket_of([keyed_log(40, 10)])
    for expected in (1, 0):
        with open_reader(bucket, tmp_path) as archive:
            notices = list(archive.read("t", Selection(key=b"k1")).notices())
        assert ["`tierd index t`" in notice for notice in notices] == [True] * expected
        run_index(bucket, tmp_path)


@pytest.mark.parametrize(
    ("evidence", "reads"), [({}, 0), ({"compacted_below": 0}, 1), ({"losses": LossMap(never_uploaded=((12, 13),))}, 1)]
)
def test_a_range_that_may_have_lost_records_is_read(tmp_path, evidence, reads):
    log, ranges = keyed_log(20, 10)
    del log.batches[12]
    bucket, selection = bucket_of([(log, ranges)]), Selection(key=b"other")
    run_index(bucket, tmp_path)
    with open_reader(bucket, tmp_path) as archive:
        logs = [replace(archive.read("t", Selection()).plans[0].log, **evidence)]
        (found,), _ = archive_reader.look_up_key(bucket, archive.topic("t"), logs, selection)
        assert [read.start <= 12 < read.stop for read in plan_partition(found, selection).reads] == [True] * reads

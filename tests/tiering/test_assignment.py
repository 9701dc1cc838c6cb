"""Topic ids for partition directories that have none."""

import shutil
import struct
from functools import partial

import pytest

from kit.builders.logs_without_topic_id import make_batch, make_v1_message, recreate, write_segments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.format.topic_files import list_topic_ids, read_topic_ids
from tierd.remote.object_keys import Keys, TopicIdsKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.fs.directory_lock import identify_directory
from tierd.tiering.topic_ids import MAX_BATCHES, FingerprintReader, resolve_topic_id

pytestmark = pytest.mark.on_disk

KAFKA_ID, OTHER_KAFKA_ID = Uuid(b"k" * 16), Uuid(b"o" * 16)


@pytest.fixture
def bucket():
    return Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:")


@pytest.fixture
def resolve(bucket):
    def resolve(*directories, cluster_id="c1", **options):
        by_number = {int(path.name.rpartition("-")[2]): path for path in directories}
        return resolve_topic_id(bucket, "t", by_number, now_ms=1, cluster_id=cluster_id, **options)

    return resolve


@pytest.fixture
def write(tmp_path):
    return lambda path, *arguments, **options: write_segments(tmp_path / path, *arguments, **options)


def record_writes(bucket):
    keys = []
    bucket.store.after = lambda operation, key: keys.append(key) if operation == "put" else None
    return keys


def test_id_is_shared_by_partitions_brokers_and_runs(bucket, resolve, write):
    first = resolve(write("a/t-0", [0, 10, 20]), write("a/t-1", [0, 0]))
    assert (first.is_new, first.reason) == (True, None)
    replica, other_partition = write("b/t-0", [15, 30, 45]), write("c/t-2", [0, 5])
    for watched in (False, True):
        for directory in (replica, other_partition):
            result = resolve(directory, watched=watched)
            assert (result.topic_id, result.is_new) == (first.topic_id, False)
    writes = record_writes(bucket)
    assert resolve(replica, watched=True).etag == list_topic_ids(bucket.store, bucket.keys)["t"]
    assert writes == []
    assert bucket.keys.parse("p/tierd/ids/t.json") == TopicIdsKey("t")


@pytest.mark.parametrize("watched", [False, True])
@pytest.mark.parametrize(
    ("bounds", "reason"),
    [
        ([0, 10, 20], "different records at offset 0"),
        ([0, 3], "different records at offset 0"),
        ([10, 20, 40], "different records at offset 10"),
        ([20, 30], "none of the recorded batches"),
        ([50, 60], "none of the recorded batches"),
        ([0, 0], "none of the recorded batches"),
    ],
)
def test_recreated_topic_gets_a_new_id_once(resolve, write, bounds, reason, watched):
    directory = write("a/t-0", [0, 10, 20])
    old = resolve(directory, watched=watched)
    new = resolve(recreate(directory, bounds), watched=watched)
    assert new.topic_id != old.topic_id
    assert reason in new.reason
    assert str(old.topic_id) in new.reason
    again = resolve(directory, watched=watched)
    assert (again.topic_id, again.reason) == (new.topic_id, None)


def test_one_different_batch_outweighs_matches_and_the_directory(resolve, write):
    old = resolve(write("a/t-0", [0, 10, 20]), write("a/t-1", [0, 10]))
    changed = write("a/t-0", [0, 10, 20], encode=lambda at, _: make_batch(at, "a" if at < 5 else "b"))
    assert resolve(changed, write("a/t-1", [0, 10])).topic_id != old.topic_id


def test_same_directory_continues_without_overlap(resolve, write):
    old = resolve(write("a/t-0", [0, 10, 20]))
    assert resolve(write("a/t-0", [50, 60])).topic_id == old.topic_id


def test_one_matching_partition_confirms_the_topic(resolve, write):
    old = resolve(write("a/t-0", [0, 10]), write("a/t-1", [0, 10]))
    assert resolve(write("b/t-0", [0, 10]), write("b/t-1", [50, 60])).topic_id == old.topic_id


def test_leader_election_does_not_start_a_history(resolve, write):
    old = resolve(write("a/t-0", [0, 10, 20]))
    elected = write("b/t-0", [0, 30], encode=lambda at, _: make_batch(at) if at < 15 else make_batch(at, "b", epoch=1))
    assert resolve(elected).topic_id == old.topic_id


def test_compaction_does_not_start_a_history(resolve, write):
    directory = write("a/t-0", [0, 0])
    segment = directory / file_names.log_file(0)
    segment.write_bytes(make_batch(0, records=3))
    old = resolve(directory)
    segment.write_bytes(encode_batch([Record(1, 5, None, b"a1")], base_offset=0, last_offset_delta=2))
    assert resolve(directory).topic_id == old.topic_id


def test_old_message_format_is_compared(resolve, write):
    write_v1 = partial(write, encode=make_v1_message)
    old = resolve(write_v1("a/t-0", [0, 10, 20]))
    assert resolve(write_v1("b/t-0", [15, 30])).topic_id == old.topic_id
    assert "different records" in resolve(write_v1("c/t-0", [0, 10], "b")).reason


def test_clusters_never_share_an_id(resolve, write):
    first, second = write("a/t-0", [0, 10]), write("b/t-0", [0, 10])
    old, new = resolve(first), resolve(second, cluster_id="c2")
    assert new.topic_id != old.topic_id
    assert "cluster c1" in new.reason
    assert resolve(write("c/t-1", [0, 5])).topic_id == old.topic_id


def test_broker_that_loses_the_race_uses_the_winners_id(bucket, resolve, write):
    winner = []

    def let_another_broker_win(operation, _key):
        if operation == "put":
            bucket.store.before = lambda *_: None
            winner.append(resolve(write("b/t-1", [0, 5]), watched=True))

    bucket.store.before = let_another_broker_win
    loser = resolve(write("a/t-0", [0, 5]), watched=True)
    assert (loser.topic_id, loser.is_new) == (winner[0].topic_id, False)
    (history,) = read_topic_ids(bucket.store, bucket.keys, "t")[0].histories
    assert history.partitions.keys() == {0, 1}


def test_all_brokers_follow_a_new_history(resolve, write):
    first, second = write("a/t-0", [0, 10]), write("b/t-1", [0, 0])
    old = resolve(first, watched=True)
    recreate(second, [0, 5])
    assert resolve(second, watched=True).topic_id == old.topic_id  # this broker cannot know better yet
    new = resolve(recreate(first, [0, 5]), watched=True)
    assert resolve(second, watched=True).topic_id == new.topic_id != old.topic_id


def test_imported_backups_do_not_disturb_a_watched_topic(resolve, write):
    directory = write("a/t-0", [0, 10])
    old = resolve(directory, watched=True)
    current = resolve(recreate(directory, [0, 10]), watched=True)
    assert resolve(write("backup/t-0", [0, 10])).topic_id == old.topic_id
    assert resolve(write("unrelated/t-0", [0, 10], "c")).is_new
    assert resolve(write("b/t-1", [0, 5]), watched=True).topic_id == current.topic_id
    assert resolve(directory, watched=True).topic_id == current.topic_id


def test_id_added_by_kafka_continues_the_history(resolve, write):
    assigned = resolve(write("a/t-0", [0, 10])).topic_id
    assert resolve(write("b/t-0", [0, 10, 20]), kafka_topic_id=KAFKA_ID).topic_id == assigned
    assert resolve(write("c/t-0", [90, 99]), kafka_topic_id=KAFKA_ID).topic_id == assigned
    assert resolve(write("a/t-0", [0, 10])).topic_id == assigned
    recreated = resolve(write("d/t-0", [0, 10]), kafka_topic_id=OTHER_KAFKA_ID)
    assert (recreated.topic_id, recreated.reason) == (OTHER_KAFKA_ID, None)


def test_topic_recreated_after_an_upgrade_keeps_kafkas_id(resolve, write):
    directory = write("a/t-0", [0, 10])
    resolve(directory)
    result = resolve(recreate(directory, [0, 10]), kafka_topic_id=KAFKA_ID)
    assert result.topic_id == KAFKA_ID
    assert "different records" in result.reason
    assert resolve(directory, kafka_topic_id=KAFKA_ID).reason is None


def test_topic_archived_under_kafkas_id_keeps_it(bucket, resolve, write):
    writes = record_writes(bucket)
    assert resolve(write("a/t-0", [0, 10]), kafka_topic_id=KAFKA_ID).topic_id == KAFKA_ID
    assert writes == []
    bucket.store.put(bucket.keys.head("t", KAFKA_ID, 0), b"{}", crc32c=crc32c(b"{}"))
    resolve(write("backup/t-0", [0, 10]))
    assert resolve(write("a/t-0", [0, 10]), kafka_topic_id=KAFKA_ID).topic_id == KAFKA_ID


def test_dry_run_writes_nothing(bucket, resolve, write):
    writes = record_writes(bucket)
    assert resolve(write("a/t-0", [0, 10]), dry_run=True).is_new
    assert writes == []


def test_damaged_file_is_not_overwritten(bucket, resolve, write):
    bucket.store.put(bucket.keys.topic_ids("t"), b"{", crc32c=crc32c(b"{"))
    with pytest.raises(CorruptFile, match=r"ids/t\.json"):
        resolve(write("a/t-0", [0, 10]))
    assert bucket.store.get(bucket.keys.topic_ids("t")) == b"{"


def test_evidence_is_bounded(bucket, resolve, write):
    for end in range(10, 200, 10):
        resolve(write("a/t-0", [end - 10, end]))
    (history,) = read_topic_ids(bucket.store, bucket.keys, "t")[0].histories
    offsets = [batch.last_offset for batch in history.partitions[0].batches]
    assert (len(offsets), offsets[0], offsets[-1]) == (MAX_BATCHES, 0, 189)


@pytest.mark.parametrize("index_error_bytes", [0, 7])
def test_fingerprints_are_found_in_preallocated_files(write, index_error_bytes):
    directory = write("t-0", [100, 120])
    with (directory / file_names.log_file(100)).open("ab") as file:
        file.write(bytes(4096))
    entries = [struct.pack(">II", n, n * len(make_batch(100)) + index_error_bytes) for n in (5, 10)]
    (directory / file_names.index_file(100)).write_bytes(b"".join(entries) + bytes(800))
    reader = FingerprintReader(directory)
    assert [reader.find(offset).last_offset for offset in range(100, 120)] == list(range(100, 120))
    assert reader.find(99) is reader.find(120) is None
    assert [batch.last_offset for batch in reader.sample(include_last_batch=True)] == [100, 119]


def test_directory_identity_survives_a_rename_but_not_recreation(tmp_path):
    (tmp_path / "a").mkdir()
    identity = identify_directory(tmp_path / "a")
    assert identify_directory((tmp_path / "a").rename(tmp_path / "b")) == identity
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "b").mkdir()
    assert identify_directory(tmp_path / "b") != identity

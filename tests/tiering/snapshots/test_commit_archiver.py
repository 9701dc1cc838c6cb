"""The bucket's commit history equals the source's log wherever a point says so."""

import asyncio
from types import SimpleNamespace

import pytest
import zstandard

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.commit_history import Follower, OffsetsTopic
from kit.harnesses.own_tierer import KEYS
from tierd.base.errors import CorruptFile
from tierd.reader.listing.commit_history import StoredHistory
from tierd.recovery.restore.cut.exact_offsets import OffsetLogReader
from tierd.remote.format.commit_history import encode_commit_file, parse_commit_file
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots import commit_archiver
from tierd.tiering.snapshots.commit_source import OffsetsTopicDenied, compact, iter_newest_first

HOUR_MS = 3_600_000


@pytest.fixture
def topic():
    return OffsetsTopic(1_700_000_000_000)


@pytest.fixture
def bucket(topic):
    return Bucket(MemoryStore(topic), KEYS, "memory:")


@pytest.fixture
def follower(bucket, topic):
    return Follower(bucket, topic)


def keys(bucket):
    return [info.key for info in bucket.store.list(KEYS.commits_folder())]


def archive(bucket, follower, **options):
    """Return each group's offset according to the bucket, or None if the history does not reach the present."""
    now_ms = follower.topic.time_ms = follower.topic.time_ms + 1000
    stored = StoredHistory(bucket, follower.flush(**options).points)
    stored.load(now_ms, now_ms, later_files=1)
    if not (points := [point for point in stored.list_points(0) if point.time_ms == now_ms]):
        return None
    commits = (item for item in iter_newest_first(compact(stored.assemble(points[0]).entries)) if not item.is_open)
    return {row.group: row.offset for item in commits for row in item.batch.offsets if row.offset is not None}


def test_transactions_follow_kafkas_rules_across_restarts(bucket, topic, follower):
    for number, group in enumerate(("committed", "aborted", "overtaken")):
        topic.commit(group, "t", 1)
        topic.commit(group, "t", 2, (number, 0))
    topic.commit("overtaken", "t", 1)
    assert archive(bucket, follower) == {"committed": 1, "aborted": 1, "overtaken": 1}
    for number in range(3):
        topic.marker(topic.time_ms, (number, 0), abort=number == 1)
    assert archive(bucket, Follower(bucket, topic, node=2)) == {"committed": 2, "aborted": 1, "overtaken": 1}
    assert topic.read_from == [0, 6]


def test_successor_continues_a_checkpoint_that_has_no_point(bucket, topic, follower):
    topic.commit("other", "t", 1)
    topic.commit("g", "t", 1)
    topic.is_isolated = True
    assert archive(bucket, follower) is None
    topic.is_isolated = False
    topic.commit("g", "t", 2)
    assert archive(bucket, Follower(bucket, topic, node=2)) == {"other": 1, "g": 2}
    assert topic.read_from == [0, 1]


def test_repeated_commits_of_an_idle_consumer_write_no_file(bucket, topic, follower):
    for _ in range(3):
        topic.commit("g", "t", 5)
        assert archive(bucket, follower) == {"g": 5}
    assert len(keys(bucket)) == 1


def commit_more_than_a_step_reads(topic):
    topic.batches_per_read = 1
    topic.time_ms += 1000
    for _ in range(8):
        topic.commit("g", "t", topic.end)


@pytest.mark.parametrize("event", [None, "election", "isolation"])
def test_busy_partition_gets_a_point_for_the_time_when_it_last_caught_up(topic, follower, event):
    commit_more_than_a_step_reads(topic)
    assert follower.flush().points == ()
    assert not asyncio.run(follower.archiver.step(topic))
    caught_up_ms = topic.time_ms
    commit_more_than_a_step_reads(topic)
    topic.epoch += event == "election"
    topic.is_isolated = event == "isolation"
    assert [point.time_ms for point in follower.flush().points] == ([] if event else [caught_up_ms])


def test_partition_that_stays_behind_is_reported(topic, follower):
    assert follower.flush().problem is None
    topic.time_ms += HOUR_MS
    commit_more_than_a_step_reads(topic)
    assert follower.flush().problem == "__consumer_offsets-0 has not been read to its end"


def test_idle_group_survives_pruning(bucket, topic, follower, monkeypatch):
    monkeypatch.setattr(commit_archiver, "MAX_FILES_PER_CHECKPOINT", 4)
    topic.commit("idle", "t", 7)
    for offset in range(40):
        follower.verdict.is_trusted = offset >= 30
        assert len(keys(bucket)) == offset or offset > 30
        topic.time_ms += 6 * HOUR_MS
        topic.commit("busy", "t", offset)
        assert archive(bucket, follower) == {"idle": 7, "busy": offset}
    assert 8 < len(keys(bucket)) <= 16


def test_tombstone_that_was_compacted_before_it_was_read(bucket, topic, follower):
    first = topic.commit("deleted", "t", 1)
    assert archive(bucket, follower) == {"deleted": 1}
    tombstone = topic.commit("deleted", "t", None)
    topic.commit("g", "t", 2)
    del topic.batches[first], topic.batches[tombstone]
    assert archive(bucket, follower) == {"g": 2}
    assert follower.flush().since_ms is None


def test_no_point_before_the_successors_of_compacted_offsets_are_read(bucket, topic, follower):
    first, read = topic.commit("g", "t", 1), topic.read
    topic.commit("other", "t", 1)

    async def compact_and_read(offsets):
        if len(topic.read_from) == 1:
            topic.commit("g", "t", 2)
        return await read(offsets)

    del topic.batches[first]
    topic.read = compact_and_read
    assert archive(bucket, follower) == {"g": 2, "other": 1}
    assert follower.flush().since_ms == topic.time_ms


@pytest.mark.parametrize("rewritten", [0, 1, 2])
def test_unclean_election_replaces_the_history(bucket, topic, follower, rewritten):
    topic.commit("g", "t", 1)
    topic.commit("g", "t", 2)
    assert archive(bucket, follower) == {"g": 2}
    topic.truncate(1)
    added = {f"new{number}": 9 for number in range(rewritten)}
    for group in added:
        topic.commit(group, "t", 9)
    assert archive(bucket, follower) == {"g": 1} | added


def test_newly_selected_topic_gets_its_earlier_commits(bucket, topic, follower):
    topic.commit("g", "t", 1)
    topic.commit("h", "private", 2)
    assert archive(bucket, Follower(bucket, topic, exclude=("private",))) == {"g": 1}
    assert archive(bucket, follower) == {"g": 1, "h": 2}


@pytest.mark.parametrize("is_thorough", [False, True])
def test_missing_file_ends_the_history_until_it_is_noticed(bucket, topic, follower, is_thorough):
    for group in "abc":
        topic.commit(group, "t", 1)
        archive(bucket, follower)
    bucket.store.delete([keys(bucket)[1]])
    assert archive(bucket, follower) is None
    topic.time_ms += 0 if is_thorough else HOUR_MS
    assert archive(bucket, follower, is_thorough=is_thorough) == dict.fromkeys("abc", 1)


@pytest.mark.parametrize("cause", ["isolated", "backlog", "corrupt", "denied"])
def test_unread_commits_give_no_point_and_a_note(bucket, topic, follower, cause):
    for offset in range(20):
        topic.commit("g", "t", offset)
    topic.is_isolated = cause == "isolated"
    topic.batches_per_read = 1 if cause == "backlog" else None
    topic.error = OffsetsTopicDenied("__consumer_offsets is denied") if cause == "denied" else None
    if cause == "corrupt":
        topic.batches[5] = topic.batches[5][:-1] + b"\xff"
    assert archive(bucket, follower) is None
    topic.time_ms += HOUR_MS
    assert "__consumer_offsets" in follower.archiver.notes()[0]


def test_hanging_transaction_is_named_and_stalls_nothing(bucket, topic, follower):
    topic.commit("stuck", "t", 1, (1, 0))
    topic.time_ms += HOUR_MS
    topic.commit("g", "t", 2)
    assert archive(bucket, follower) == {"g": 2}
    assert "stuck" in follower.archiver.notes()[0]


def test_report_does_not_wait_for_a_source_that_hangs(topic, follower, monkeypatch):
    monkeypatch.setattr(commit_archiver, "_WAIT_S", 0.01)
    topic.describe = asyncio.Event().wait

    async def flush():
        running = asyncio.create_task(follower.archiver.run(topic))
        await asyncio.sleep(0)
        assert (await follower.archiver.flush(is_thorough=False)).points == ()
        assert not running.done()

    asyncio.run(flush())


def test_stored_format():
    text = (
        b'{"version":1,"points":[[3,[9,77],1000]],"ranges":[[3,[7,55],[9,77],2],[3,null,[9,77],1]]}\n'
        b'{"entries":[[7,900,5,1,[["g","t",0,42,4,"m"]]],[8,950,5,2,true],[2,10,null,-1,[["h","t",1,null,null,""]]]]}\n'
    )
    file = parse_commit_file(zstandard.compress(text), "f")
    batch, marker = file.ranges[0].entries
    assert (batch.offsets[0].offset, batch.producer_epoch, marker.is_commit, file.ranges[1].start) == (
        42,
        1,
        True,
        None,
    )
    assert zstandard.decompress(encode_commit_file(file), 1000) == text
    for stop in range(len(text) - 1):
        with pytest.raises(CorruptFile):
            parse_commit_file(zstandard.compress(text[:stop]), "f")


def test_cut_is_read_from_the_changes_although_a_later_checkpoint_is_found_first(bucket, topic, follower):
    topic.commit("g", "t", 1)
    archive(bucket, follower)
    cut_ms = topic.time_ms = topic.time_ms + 1000
    successor = Follower(bucket, topic, node=2)
    for offset in (2, 3):  # its first file has no point
        topic.commit("g", "t", offset)
        topic.is_isolated = offset == 2
        archive(bucket, successor)
    topic.commit("g", "t", 4)
    topic.time_ms += 1000
    report = SimpleNamespace(commit_history=Follower(bucket, topic).flush())
    points = OffsetLogReader(bucket, [report]).read_points(SimpleNamespace(time_ms=cut_ms, end_ms=None))
    assert [point.position.offset for point in points[0]] == [1, 3, 4]

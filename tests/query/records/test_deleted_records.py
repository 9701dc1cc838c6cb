"""Deleted topics and records are read on request while their objects exist, and are named otherwise."""

from itertools import pairwise
from random import Random

import pytest

from kit.builders.deletions import HOUR_MS, DeletionBucket, forty_records
from kit.builders.plugin_bucket import PartitionBuilder
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, read_all
from tierd.base.errors import StartRefused, UsageError
from tierd.query.records.selection import Selection
from tierd.remote.format.heads import PendingDelete

DUE = (PendingDelete(stop=10, due_ms=T0_MS + HOUR_MS), PendingDelete(stop=20, due_ms=T0_MS + 2 * HOUR_MS))


@pytest.fixture
def built():
    return DeletionBucket()


@pytest.fixture
def read(built, tmp_path):
    def read(name="t", include_deleted=True, **filters):
        with open_reader(built.bucket, tmp_path, include_deleted=include_deleted) as archive:
            records, missing = read_all(archive, name, **filters)
        return [record.offset for record in records], missing

    return read


@pytest.fixture
def notices(built, tmp_path):
    def notices(include_deleted=False, **filters):
        with open_reader(built.bucket, tmp_path, include_deleted=include_deleted) as archive:
            notes = archive.read("t", Selection(**filters)).not_covered()
            return "\n".join(note.message for note in notes if note.kind != "archive_end")

    return notices


def test_records_below_the_log_start_need_the_flag(built, read, notices):
    built.add(forty_records(), log_start=25, pending_deletes=DUE)
    assert read(include_deleted=False) == ([*range(25, 40)], [])
    assert read() == ([*range(40)], [])
    assert notices() == (
        "t-0: offsets 0 to 24 are deleted, recoverable until 2023-11-14 23:13:20 UTC "
        "(the newest until 2023-11-15 00:13:20 UTC); left out without --include-deleted"
    )
    assert not notices(include_deleted=True)


def test_notice_covers_only_the_selection(built, notices):
    log = built.add(forty_records(), log_start=25, pending_deletes=DUE)
    built.add(forty_records(topic_id=log.topic_id, partition=1))
    assert "offsets 12 to 14 are deleted, recoverable until 2023-11-15 00:13:20 UTC;" in notices(
        from_offset=12, to_offset=15
    )
    assert "offsets 20 to 24 are deleted, recoverable until the rest of" in notices(since_ms=T0_MS + 21_000)
    assert not notices(from_offset=25) + notices(since_ms=T0_MS + 30_000) + notices(partitions=(1,))


def test_run_that_left_out_deleted_records_is_not_resumed_with_them(built, tmp_path):
    built.add(forty_records(), log_start=25)
    with open_reader(built.bucket, tmp_path, include_deleted=True) as archive:
        archive.check_resumable("t", Selection(), {0: 0})
        archive.check_resumable("t", Selection(since_ms=T0_MS + 12_000), {0: 12})
        with pytest.raises(StartRefused, match="left out the deleted offsets 0 to 24"):
            archive.check_resumable("t", Selection(), {0: 25})


def test_resumed_search_is_refused_only_if_it_would_select_deleted_records(built, tmp_path):
    built.add(forty_records(), log_start=25)  # all records have the same key
    with open_reader(built.bucket, tmp_path, include_deleted=True) as archive:
        archive.check_resumable("t", Selection(where="offset > `30`"), {0: 31})
        archive.check_resumable("t", Selection(latest_per_key=True), {0: 39})
        for selection in (Selection(where="offset == `7`"), Selection(latest_per_key=True, to_offset=8)):
            with pytest.raises(StartRefused, match="left out the deleted offsets 7 to 24"):
                archive.check_resumable("t", selection, {0: 25})


@pytest.mark.parametrize(
    ("begun_at", "log_start", "position", "expected"),
    [
        (20, 20, 0, []),
        (20, 30, 0, [(20, 30, "deleted")]),
        (20, 20, 5, [(5, 20, "deleted")]),
        (None, 20, 0, [(0, 20, "deleted")]),
    ],
)
def test_resumed_read_does_not_miss_offsets_from_before_archiving_began(
    built, read, begun_at, log_start, position, expected
):
    built.add(forty_records(), [(20, 30), (30, 40)], node=1, begun_at=begun_at, log_start=log_start)
    assert read(include_deleted=False, resume_at={0: position}) == ([*range(log_start, 40)], expected)


def test_many_partitions_share_one_notice(built, notices):
    topic_id = forty_records().topic_id
    for number in range(5):
        built.add(forty_records(topic_id=topic_id, partition=number), log_start=10, pending_deletes=DUE)
    assert notices().startswith("topic t: 50 offsets in 5 partitions (`tierd ls t` lists them) are deleted")


def test_deadline_of_an_earlier_release_is_an_estimate(built, read, notices):
    built.describe(built.add(forty_records(), log_start=10), config={"tierd.delete.delay.ms": str(HOUR_MS)})
    assert "recoverable until about 2023-11-14 23:13:20 UTC" in notices()
    built.delete_topic(built.add(forty_records("u")), delete_due_ms=None, deleted_ms=T0_MS - 25 * HOUR_MS)
    with pytest.raises(UsageError, match="still recoverable, but due for removal since about 2023-11-14 21:13:20"):
        read("u", include_deleted=False)


@pytest.mark.parametrize("is_topic_deleted", [False, True])
def test_erased_records_are_never_read(built, read, is_topic_deleted):
    log = built.add(forty_records(), log_start=25, erased_to=15)
    if is_topic_deleted:
        built.delete_topic(log)
    assert read() == read(from_offset=0) == ([*range(15, 40)], [])


def test_erased_records_are_not_offered(built, notices):
    built.add(forty_records(), log_start=15, erased_to=15)
    assert not notices()


def test_removed_segments_are_a_later_start_or_a_gap(built, read):
    built.remove_segments(built.add(forty_records(), log_start=40), 0, 20)
    assert read() == ([*range(10, 20), *range(30, 40)], [(20, 30, "gap")])


@pytest.mark.parametrize("is_topic_deleted", [False, True])
def test_superseded_segment_does_not_replace_a_removed_one(built, read, is_topic_deleted):
    log = built.add(forty_records(), log_start=0 if is_topic_deleted else 20)
    if is_topic_deleted:
        built.delete_topic(log)
    built.remove_segments(log, 10)
    forty_records(topic_id=log.topic_id, start_ms=5).upload(built.store, (10, 20))
    assert read() == ([*range(10), *range(20, 40)], [(10, 20, "gap")])


def test_deleted_topic_is_explained_or_read(built, read):
    log = built.delete_topic(built.add(forty_records()))
    message = (
        "was deleted at 2023-11-14 22:13:20 UTC and is recoverable until 2023-11-14 23:13:20 UTC; add --include-del"
    )
    with pytest.raises(UsageError, match=message):
        read(include_deleted=False)
    assert read() == read(f"t.{log.topic_id}") == ([*range(40)], [])
    built.remove_segments(log, 0, 30)
    assert read() == ([*range(10, 30)], [(0, 10, "gap"), (30, 40, "gap")])
    built.remove_segments(log, 10, 20)
    with pytest.raises(UsageError, match=r"was deleted at .* and the bucket has none of its records$"):
        read()


def test_completely_removed_partition_is_a_gap(built, read):
    log = built.add(forty_records())
    built.delete_topic(log, partitions=3, deleted_offsets={0: (0, 40), 1: (5, 9)})
    assert read() == ([*range(40)], [(5, 9, "gap")])


def test_removed_partition_of_an_earlier_release_gets_a_warning(built, notices):
    built.delete_topic(built.add(forty_records()), partitions=2, deleted_offsets=None, delete_due_ms=T0_MS - 1)
    assert "its removal may have begun" in notices(include_deleted=True)


def test_live_topic_keeps_its_name(built, read, notices):
    old = built.delete_topic(built.add(forty_records()))
    built.add(forty_records(start_ms=T0_MS + HOUR_MS), log_start=0, copied_to=10, ranges=[(0, 10)])
    assert read() == ([*range(10)], [])
    assert read(f"t.{old.topic_id}") == ([*range(40)], [])
    for include_deleted in (False, True):
        assert f"read it as t.{old.topic_id} with --include-deleted" in notices(include_deleted)
    assert not notices(since_ms=T0_MS + HOUR_MS)


@pytest.mark.parametrize("seed", range(4))
def test_aborted_records_stay_hidden(built, read, seed):
    random, log = Random(seed), PartitionBuilder("t")
    _, committed, starts = fill_randomly(log, random, 60)
    bounds = [0, *sorted(random.sample(starts[1:], 5)), log.end]
    built.add(log, list(pairwise(bounds)), log_start=bounds[4] + 1)
    built.remove_segments(log, 0)
    assert read() == ([record.offset for record in committed if record.offset >= bounds[1]], [])


def test_transaction_whose_marker_was_removed_is_reported(built, read):
    log = PartitionBuilder("t")
    log.data(T0_MS)
    log.data(T0_MS, producer=(1, 0))
    log.data(T0_MS)
    log.marker(T0_MS, (1, 0), abort=True)
    built.remove_segments(built.delete_topic(built.add(log, [(0, 3), (3, 4)])), 3)
    assert read() == ([0, 2], [(1, 2, "transaction_unknown"), (3, 4, "gap")])

"""A restore names the deleted data that it leaves out, and restores it on request."""

import shutil
from dataclasses import replace

import pytest

from kit.builders.deletions import HOUR_MS, DeletionBucket, forty_records
from kit.harnesses.records import T0_MS
from kit.harnesses.restore import RestoreHarness
from tierd.base.errors import StartRefused, UsageError
from tierd.recovery.restore.archived_metadata import add_deleted_offsets, read_metadata
from tierd.recovery.restore.journal import RestoreJournal
from tierd.recovery.restore.topic_settings import plan_settings
from tierd.remote.crc import crc32c
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets, encode_groups
from tierd.remote.object_keys import Series


@pytest.fixture
def built():
    return DeletionBucket()


@pytest.fixture
def restore(built, tmp_path):
    def restore(**request):
        harness = RestoreHarness(built.bucket, tmp_path)
        harness.journal = RestoreJournal(asked=replace(harness.journal.asked, **request))
        return harness

    return restore


def sources(plan):
    return {item.topic.name: item.topic.topic_id for item in plan.topics}


def outcome(restored):
    return [(item.log_start, item.log_end, [(lost.start, lost.stop) for lost in item.lost]) for item in restored]


def test_left_out_data_is_limited_to_the_request(built, restore):
    built.delete_topic(built.add(forty_records("t")))
    with pytest.raises(StartRefused, match=r"only deleted topics.*add --include-deleted"):
        restore().plan()
    for name in ("t", "unknown"):  # the exit code for a bucket without live topics does not depend on --topic
        with pytest.raises(StartRefused, match="only deleted topics"):
            restore().plan(name)
    built.add(forty_records("k"), log_start=15)
    built.add(forty_records("whole"))
    left_out = {item.name: [(r.start, r.stop) for r in item.ranges] for item in restore().plan().left_out}
    assert left_out == {"k": [(0, 15)], "t": [(0, 40)]}
    assert not restore().plan("whole").left_out
    assert [item.name for item in restore(excluded=("k",)).plan().left_out] == ["t"]
    assert not restore(include_deleted=True).plan().left_out
    with pytest.raises(UsageError, match=r"recoverable until .*; add --include-deleted"):
        restore().plan("t")


def test_deleted_records_are_restored_down_to_the_erased_offset(built, restore):
    log = built.add(forty_records(), log_start=35, erased_to=10)
    built.remove_segments(log, 20)
    harness = restore(include_deleted=True)
    assert harness.plan().topics[0].partitions[0].missing == ((20, 30),)
    assert outcome(harness()) == [(10, 40, [(20, 30)])]
    assert (harness.target / "t-0" / f"{10:020}.log").read_bytes() == log.log(10, 20)


def test_name_belongs_to_the_topic_that_had_it_at_the_cut(built, restore):
    first = built.delete_topic(built.add(forty_records()), created_ms=10, deleted_ms=19)
    second = built.delete_topic(built.add(forty_records()), created_ms=20, deleted_ms=29)
    live = built.describe(built.add(forty_records()), created_ms=30)
    ids = first.topic_id, second.topic_id, live.topic_id
    suffixed = [{f"t.{topic_id}": topic_id} for topic_id in ids]
    assert sources(restore(include_deleted=True).plan()) == {"t": ids[2]} | suffixed[0] | suffixed[1]
    assert sources(restore(include_deleted=True, until_ms=25).plan()) == {"t": ids[1]} | suffixed[0]
    assert sources(restore(include_deleted=True, until_ms=15).plan("t")) == {"t": ids[0]}
    assert sources(restore(until_ms=15).plan("t")) == {"t": ids[2]}


@pytest.mark.parametrize("is_finished", [False, True])
def test_resumed_restore_keeps_its_topics_and_notices_removed_segments(built, restore, is_finished):
    log, harness = built.delete_topic(built.add(forty_records(), log_start=10)), restore(include_deleted=True)
    harness.journal = replace(harness.journal, planned=harness.plan().planned_topics)
    harness()
    if not is_finished:
        shutil.rmtree(harness.target / "t-0")
    built.remove_segments(log, 0)
    built.add(forty_records())
    assert sources(harness.plan()) == {"t": log.topic_id}
    assert outcome(harness()) == [(0, 40, []) if is_finished else (10, 40, [(0, 10)])]


def test_retention_does_not_delete_the_records_again(built, restore):
    built.describe(built.add(forty_records(), log_start=10), config={"retention.ms": "5", "segment.ms": "7"})

    def applied(**request):
        harness = restore(**request)
        return plan_settings(harness.plan(), None, harness.journal.asked).topics["t"].applied

    assert applied(apply_retention=True) == {"retention.ms": "5", "segment.ms": "7"}
    assert applied(include_deleted=True, apply_retention=True) == applied(apply_retention=True)
    assert (
        applied() == applied(include_deleted=True) == {"retention.ms": "-1", "retention.bytes": "-1", "segment.ms": "7"}
    )


@pytest.mark.parametrize("has_id", [False, True])
def test_group_offsets_come_from_the_last_backup_before_the_deletion(built, restore, has_id):
    log = built.delete_topic(built.add(forty_records()))
    deleted = GroupOffset("t", log.topic_id if has_id else None, 0, 7, None, "", 1)
    other = GroupOffset("k", None, 0, 1, None, "", 1)
    backups = {-2: (replace(deleted, offset=3), other), -1: (deleted, other), 1: (replace(other, offset=2),)}
    for sequence, (hours, offsets) in enumerate(backups.items()):
        raw = encode_groups(T0_MS + hours * HOUR_MS, [GroupOffsets("g", offsets)])
        built.store.put(built.keys.numbered(Series.GROUPS, 1, sequence), raw, crc32c=crc32c(raw))
    tombstones = [restore(include_deleted=True).plan().topics[0].tombstone]
    (group,) = add_deleted_offsets(built.bucket, read_metadata(built.bucket, None), tombstones, None).offsets.groups
    assert [(entry.topic_id, entry.offset) for entry in group.offsets] == [(None, 2), (log.topic_id, 7)]

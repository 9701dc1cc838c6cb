"""The pure parts of `tierd verify --source`: offsets, topics, groups and records."""

from dataclasses import replace
from random import Random

import pytest

from tierd.base.ids import TopicPartition, Uuid
from tierd.checks.source.comparison import NormalLag
from tierd.checks.source.inputs import (
    ArchivedLog,
    ArchiveSummary,
    GroupResult,
    Origin,
    PartitionResult,
    ReadFailure,
    SourceFinding,
    SourceGroup,
    SourceLog,
    SourceTopic,
    State,
    TopicResult,
)
from tierd.checks.source.offset_comparison import (
    PENDING,
    ComparedTopic,
    GroupComparison,
    Suspicion,
    TopicComparison,
    explain_absence,
    find_archived_id,
    find_exclusion,
    list_common_ranges,
)
from tierd.checks.source.record_check import ArchiveOnlyRecords, RecordComparison
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets
from tierd.remote.format.heads import Gap
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.node_reports import ReportedSelection
from tierd.remote.format.topic_files import TopicHistory, next_history_id
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

ID, OTHER_ID = Uuid(b"a" * 16), Uuid(b"b" * 16)
TOPIC = SourceTopic(name="t", topic_id=ID, cleanup_policy="delete", logs=())
COMPACTED = replace(TOPIC, cleanup_policy="compact")
ALL = ReportedSelection(include=("*",), exclude=(), compacted=True)
MIRROR = ArchiveSummary(origin=Origin.MIRROR, selections=[ALL])
OLD_MIRROR = ArchiveSummary(origin=Origin.MIRROR)
OLD_WATCH = ArchiveSummary(origin=Origin.WATCH)
IMPORT = ArchiveSummary(origin=Origin.IMPORT)
NOT_SELECTED = SourceFinding(State.NOT_SELECTED, Verdict.OK)
SLOW = ReadFailure("no records")


def classify(source, log, archive=MIRROR, topic=TOPIC, *, is_limited=False, unarchived=PENDING, first=0):
    """*first* is what the source returns for every range that seems to be missing."""
    comparison = TopicComparison(topic=topic, archive=archive, is_limited=is_limited, unarchived=unarchived)
    found = comparison.compare(SourceLog(source[0], source[1], source[1]), log)
    findings = [item.resolve(topic, first) if isinstance(item, Suspicion) else item for item in found]
    return sorted(((item.state.name, item.start, item.stop) for item in findings if item), key=lambda row: row[1])


ACCEPTED = [Gap(start=20, stop=30, reason="outage")]


@pytest.mark.parametrize(
    ("source", "log", "expected"),
    [
        ((0, 0), ArchivedLog(), []),
        ((50, 50), ArchivedLog(promised_to=50), []),
        ((50, 50), ArchivedLog(promised_to=50, expected_from=50), []),
        ((30, 30), ArchivedLog(expected_from=0), [("BEHIND", 0, 30)]),
        ((40, 50), ArchivedLog(stop=50), []),
        ((40, 50), ArchivedLog(), [("BEHIND", 40, 50)]),
        ((40, 50), ArchivedLog(stop=30), [("BEHIND", 30, 50)]),
        ((0, 50), ArchivedLog(stop=30, promised_to=30), [("BEHIND", 30, 50)]),
        ((0, 50), ArchivedLog(stop=30, promised_to=40), [("MISSING", 30, 40), ("BEHIND", 40, 50)]),
        ((50, 50), ArchivedLog(stop=30, promised_to=50), [("MISSING", 30, 50)]),
        ((0, 50), ArchivedLog(stop=50, lost=[(10, 20)]), [("MISSING", 10, 20)]),
        ((40, 50), ArchivedLog(stop=50, lost=[(10, 20)]), [("MISSING", 10, 20)]),
        ((0, 50), ArchivedLog(stop=50, lost=[(10, 30)], accepted=ACCEPTED), [("MISSING", 10, 20), ("REMOVED", 20, 30)]),
        ((30, 30), ArchivedLog(stop=20, promised_to=30, accepted=ACCEPTED), []),
        ((0, 50), ArchivedLog(stop=50, empty=[(0, 45)]), [("MISSING", 0, 45)]),
        ((0, 50), ArchivedLog(start=20, stop=50, erased_to=20), [("REMOVED", 0, 20)]),
        ((0, 20), ArchivedLog(start=20, stop=20, erased_to=20, reused_from=5), [("REMOVED", 0, 5), ("UNKNOWN", 5, 20)]),
        ((0, 50), ArchivedLog(start=40, stop=50, begun_at=40), [("MISSING", 0, 40)]),
        ((0, 50), ArchivedLog(start=45, stop=50, begun_at=40), [("MISSING", 0, 40), ("REMOVED", 40, 45)]),
        ((0, 50), ArchivedLog(has_vanished=True), [("UNKNOWN", 0, 50)]),
        ((0, 40), ArchivedLog(stop=50), [("UNKNOWN", 40, 50)]),
    ],
)
def test_offsets(source, log, expected):
    assert classify(source, log) == expected


@pytest.mark.parametrize(
    ("archive", "topic", "is_limited", "expected"),
    [
        (MIRROR, TOPIC, True, "REMOVED"),
        (MIRROR, COMPACTED, True, "REMOVED"),
        (MIRROR, TOPIC, False, "UNKNOWN"),
        (MIRROR, COMPACTED, False, "MISSING"),
        (OLD_MIRROR, TOPIC, False, "REMOVED"),
        (OLD_MIRROR, replace(TOPIC, cleanup_policy="compact,delete"), False, "REMOVED"),
        (OLD_MIRROR, replace(TOPIC, cleanup_policy=None), False, "UNKNOWN"),
        (OLD_MIRROR, COMPACTED, False, "MISSING"),
        (OLD_WATCH, TOPIC, False, "UNKNOWN"),
        (IMPORT, TOPIC, False, "MISSING"),
    ],
)
def test_later_start_is_on_purpose_only_with_evidence(archive, topic, is_limited, expected):
    log = ArchivedLog(start=100, stop=105)
    assert classify((0, 105), log, archive, topic, is_limited=is_limited) == [(expected, 0, 100)]


@pytest.mark.parametrize("archive", [MIRROR, OLD_MIRROR, OLD_WATCH])
@pytest.mark.parametrize(("is_limited", "expected"), [(False, "MISSING"), (True, "UNKNOWN")])
def test_later_start_without_a_head_is_no_evidence_of_retention(archive, is_limited, expected):
    log = ArchivedLog(start=100, stop=105, lacks_head=True)
    assert classify((0, 105), log, archive, is_limited=is_limited) == [(expected, 0, 100)]


def test_range_without_a_committed_record_is_not_missing():
    log = ArchivedLog(start=10, stop=30, begun_at=10, empty=[(15, 20)], promised_to=40)
    assert classify((0, 40), log, topic=COMPACTED, first=None) == [("BEHIND", 30, 40)]


def test_unreadable_source_excuses_nothing():
    log = ArchivedLog(start=40, stop=50, begun_at=40)
    assert classify((0, 50), log, first=SLOW) == [("MISSING", 0, 40)]
    assert Suspicion(0, 40, "").resolve(COMPACTED, SLOW).verdict is Verdict.FAILURE


def test_end_of_an_excluded_topic_and_of_an_import():
    assert classify((0, 50), ArchivedLog(stop=30), unarchived=NOT_SELECTED) == [("NOT_SELECTED", 30, 50)]
    assert classify((40, 50), ArchivedLog(stop=30), IMPORT) == [("MISSING", 30, 40), ("BEHIND", 40, 50)]
    assert classify((40, 50), ArchivedLog(expected_from=0), IMPORT) == [("UNKNOWN", 0, 40), ("BEHIND", 40, 50)]


def test_common_ranges_end_at_the_last_stable_offset():
    log = ArchivedLog(stop=60, lost=[(10, 12)], accepted=ACCEPTED)
    assert list_common_ranges(SourceLog(5, 50, 60), log) == [(5, 10), (12, 20), (30, 50)]


def settings(topic_id, kafka_id, deleted_ms=None):
    fields = {"partitions": 1, "replication_factor": 1, "overrides": {}, "deleted_ms": deleted_ms}
    return {"t": [KafkaTopicSettings(topic="t", topic_id=topic_id, kafka_topic_id=kafka_id, **fields)]}


def history(kafka_id):
    return {"t": [TopicHistory(topic_id=OTHER_ID, created_ms=1, kafka_topic_id=kafka_id)]}


THIRD = next_history_id(next_history_id(ID))


@pytest.mark.parametrize(
    ("source_id", "fields", "expected"),
    [
        (ID, {"names": {ID: "t", OTHER_ID: "t"}}, ID),
        (ID, {"names": {OTHER_ID: "t"}}, None),
        (ID, {"names": {OTHER_ID: "t"}, "settings": settings(OTHER_ID, OTHER_ID)}, None),
        (ID, {"names": {ID: "t", next_history_id(ID): "t", THIRD: "t"}, "settings": settings(ID, ID)}, THIRD),
        (ID, {"names": {OTHER_ID: "t"}, "settings": settings(OTHER_ID, ID)}, OTHER_ID),
        (ID, {"names": {OTHER_ID: "t"}, "histories": history(ID)}, OTHER_ID),
        (ID, {"names": {OTHER_ID: "t"}, "histories": history(None)}, OTHER_ID),
        (ID, {"names": {OTHER_ID: "t"}, "histories": history(THIRD)}, None),
        (None, {"names": {ID: "t", OTHER_ID: "t"}}, OTHER_ID),
        (None, {"names": {ID: "t"}, "settings": settings(ID, None, deleted_ms=5)}, None),
    ],
)
def test_archived_history(source_id, fields, expected):
    assert find_archived_id(replace(TOPIC, topic_id=source_id), replace(MIRROR, **fields)) == expected


@pytest.mark.parametrize(
    ("topic", "selections", "is_excluded"),
    [
        (replace(TOPIC, name="__consumer_offsets"), [], True),
        (TOPIC, [], False),
        (TOPIC, [replace(ALL, exclude=("t*",))], True),
        (TOPIC, [replace(ALL, exclude=("t*",)), ALL], False),
        (TOPIC, [replace(ALL, untiered=("t",))], True),
        (COMPACTED, [replace(ALL, compacted=False)], True),
        (replace(COMPACTED, name="_schemas"), [replace(ALL, include=("x",), compacted=False)], False),
    ],
)
def test_not_selected_needs_the_report_of_every_instance(topic, selections, is_excluded):
    assert (find_exclusion(topic, replace(MIRROR, selections=selections)) is not None) == is_excluded


@pytest.mark.parametrize(
    ("archive", "first_ms", "expected"),
    [
        (MIRROR, 200, State.BEHIND),
        (MIRROR, None, State.BEHIND),
        (MIRROR, 50, State.UNKNOWN),
        (replace(MIRROR, settings=settings(ID, ID)), 50, State.BEHIND),
        (OLD_MIRROR, 200, State.BEHIND),
        (OLD_MIRROR, 50, State.UNKNOWN),
        (OLD_MIRROR, None, State.UNKNOWN),
    ],
)
def test_absent_topic(archive, first_ms, expected):
    assert explain_absence(TOPIC, replace(archive, listed_ms=100), first_ms).state is expected


T0, SKIPPED = TopicPartition("t", 0), TopicPartition("skipped", 0)


def compare_group(offsets, *, is_consumer_group=True, archived_id=ID, name="g", has_all_topics=True):
    snapshot = GroupFile(7, (GroupOffsets("g", (GroupOffset("t", archived_id, 0, 10, None, "", 1),)),))
    topics = {"t": ComparedTopic(frozenset({ID}), PENDING), "skipped": ComparedTopic(frozenset(), NOT_SELECTED)}
    group = SourceGroup(name=name, is_consumer_group=is_consumer_group, offsets=offsets)
    result = GroupComparison(snapshot, topics, has_all_topics=has_all_topics).compare(group)
    return result and (result.state, result.behind_by)


def test_groups():
    assert compare_group({T0: 10}) == (State.EQUAL, 0)
    assert compare_group({T0: 14}) == (State.BEHIND, 4)
    assert compare_group({T0: 10}, archived_id=OTHER_ID) == (State.BEHIND, 10)
    assert compare_group({T0: 10, SKIPPED: 3}) == (State.NOT_SELECTED, 0)
    assert compare_group(SLOW) == (State.UNKNOWN, 0)
    assert compare_group({TopicPartition("other", 0): 1}, has_all_topics=False) is None


def test_groups_of_the_streams_and_share_protocols():
    assert compare_group({T0: 10}, is_consumer_group=False, name="streams") == (State.MISSING, 0)
    assert compare_group({SKIPPED: 1}, is_consumer_group=False, name="streams") == (State.NOT_SELECTED, 0)
    assert compare_group({}, is_consumer_group=False, name="share") == (State.MISSING, 0)
    assert compare_group({}, is_consumer_group=False, name="share", has_all_topics=False) == (State.UNKNOWN, 0)


def test_group_that_has_moved_to_the_streams_protocol_is_not_just_behind():
    assert compare_group({T0: 14}, is_consumer_group=False) == (State.MISSING, 0)


RECORDS = [Record(offset, 1000 + offset, b"k", b"v%d" % offset, (("h", b"1"),)) for offset in range(0, 100, 2)]


def compare_records(source, archive, seed, *, archive_only=None, unreadable=()):
    def split(records):
        while records:
            block, count = RecordColumns(), rng.randrange(8)
            for record in records[:count]:
                block.append(record)
            records = records[count:]
            yield block

    rng = Random(seed)
    comparison = RecordComparison(
        archive_only or ArchiveOnlyRecords(100), lambda _: False, lambda offset: offset in unreadable
    )
    found = comparison.run(split(source), split(archive))
    return found and (found.state, found.start), comparison.equal_records


@pytest.mark.parametrize("seed", range(10))
def test_records_in_blocks_of_any_size(seed):
    at = Random(seed).choice([0, 17, 49])
    offset, without = RECORDS[at].offset, RECORDS[:at] + RECORDS[at + 1 :]
    assert compare_records(RECORDS, RECORDS, seed) == (None, 50)
    assert compare_records(RECORDS, without, seed) == ((State.MISSING, offset), at)
    assert compare_records(RECORDS, without, seed, unreadable={offset}) == (None, 49)
    for compacted_below, unexplained in ((0, offset), (100, None)):
        extra = ArchiveOnlyRecords(compacted_below)
        assert compare_records(without, RECORDS, seed, archive_only=extra) == (None, 49)
        assert extra.first_unexplained == unexplained
        assert list(extra.last_values.values()) == ([offset] if at == 49 else [])  # all records have the same key
    assert compare_records(RECORDS, [], seed) == ((State.MISSING, 0), 0)
    for change in ({"timestamp_ms": 1}, {"key": None}, {"value": b""}, {"headers": ()}):
        changed = [*RECORDS[:at], replace(RECORDS[at], **change), *RECORDS[at + 1 :]]
        assert compare_records(RECORDS, changed, seed) == ((State.DIFFERENT, offset), at)


def find_backlog(source, log):
    (finding,) = TopicComparison(topic=TOPIC, archive=MIRROR, is_limited=False, unarchived=PENDING).compare(source, log)
    return finding


@pytest.mark.parametrize("is_open", [False, True])
def test_growth_between_two_queries_is_no_open_transaction(is_open):
    finding = find_backlog(SourceLog(0, 538, 540, has_open_transaction=is_open), ArchivedLog(stop=500))
    assert ("transaction" in finding.detail) == is_open


@pytest.mark.parametrize(
    ("limit_ms", "source_start", "verdict"),
    [(6_000, 0, Verdict.OK), (5_999, 0, Verdict.WARNING), (None, 0, Verdict.WARNING), (6_000, 7, Verdict.WARNING)],
)
def test_lag_within_the_interval_is_ok_unless_the_source_has_deleted_it(limit_ms, source_start, verdict):
    finding = find_backlog(SourceLog(source_start, 9, 9), ArchivedLog(stop=5, complete_ms=4_000))
    partition = PartitionResult(partition=0, source=None, archive=None, findings=[finding])
    topic = TopicResult(topic="t", topic_id=ID, archived_as="t", partitions=[partition])
    judged = NormalLag(10_000, limit_ms, None, None).judge_topic(topic)
    assert (judged.state, judged.verdict) == (State.BEHIND, verdict)


@pytest.mark.parametrize(("covered_ms", "verdict"), [(None, Verdict.WARNING), (9_000, Verdict.OK)])
def test_old_snapshot_is_current_as_far_as_the_commit_history_reaches(covered_ms, verdict):
    group = GroupResult(group="g", offsets=1, findings=[replace(PENDING, since_ms=1)])
    assert NormalLag(10_000, None, 5_000, covered_ms).judge_group(group).verdict is verdict

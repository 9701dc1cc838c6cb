"""Which snapshot of Kafka's groups skips no input whose output is missing."""

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, KafkaGroupFile
from tierd.remote.format.node_reports import ArchivedEnds, NodeReport
from tierd.tiering.interface.options import ContinuedLog
from tierd.tiering.snapshots.resume_point import OutputEvidence, choose_snapshot, find_stalled_ends, rewind_offsets

OUT, OTHER = Uuid(b"o" * 16), Uuid(b"x" * 16)
PART = PartitionId(OUT, 0)


def offsets(taken_ms, topic="in", **by_group):
    groups = (GroupOffsets(name, (GroupOffset(topic, OUT, 0, at, None, "", 0),)) for name, at in by_group.items())
    return GroupFile(taken_ms, tuple(groups))


def logs(intact_end=10, gaps=()):
    return {PART: ContinuedLog(part=PART, start=0, end=10, intact_end=intact_end, gaps=gaps)}


CASES = {
    "reached": ([{OUT: [5]}, {OUT: [10]}], {}, 1),
    "behind": ([{OUT: [5]}, {OUT: [11]}], {}, 0),
    "aborted": ([{OUT: [5]}, {OUT: [10]}], {"logs": logs(9)}, 0),
    "always behind": ([{OUT: [11]}, {OUT: [12]}], {"recovery_points": {PART: 9}}, None),
    "missing partition": ([{OUT: [5, 0]}, {OUT: [5, 1]}], {}, 0),
    "missing topic": ([{}, {OTHER: [1]}], {}, 0),
    "expired topic": ([{}, {OTHER: [1]}], {"recovery_points": {PartitionId(OTHER, 0): 1}}, 1),
    "excluded topic": ([{}, {OTHER: [1]}], {"ignored": {OTHER}}, 1),
    "refetched topic": ([{}, {OTHER: [11]}], {"ignored": {OTHER}, "successors": {OTHER: OUT}}, 0),
    "unknown end": ([{OUT: [5]}, {OUT: [None]}], {}, 0),
    "unknown but archived": ([{OUT: [None]}], {"recovery_points": {PART: 0}}, 0),
    "unknown but reached later": ([{OUT: [None]}, {OUT: [10, 1]}], {}, 0),
    "unread topic": ([{OUT: [5]}, {}], {"created_ms": {OUT: 0}}, 0),
    "later topic": ([{}, {}], {"created_ms": {OUT: 2}}, 1),
    "truncated": ([{OUT: [10]}, {OUT: [8]}], {"recovery_points": {PART: 0}, "stalled_ends": {PART: 10}}, 0),
    "not uploaded": ([{OUT: [5]}, {OUT: [10]}], {"recovery_points": {PART: 0}, "stalled_ends": {PART: 5}}, 1),
    "no end offsets": ([None, None], {}, 1),
}


@pytest.mark.parametrize(("history", "evidence", "expected"), CASES.values(), ids=CASES)
def test_newest_complete_snapshot_is_chosen(history, evidence, expected):
    snapshots = [KafkaGroupFile(offsets(at), end_offsets=ends) for at, ends in enumerate(history)]
    choice = choose_snapshot(reversed(snapshots), OutputEvidence(**{"logs": logs(), **evidence}))
    assert (choice.snapshot and choice.snapshot.offsets.taken_ms) == expected
    assert bool(choice.behind) == (expected != len(history) - 1)


@pytest.mark.parametrize(
    ("consumed", "end", "is_chosen"), [(2, 4, True), (2, 5, False), (6, 10, True), (6, 11, False), (12, 12, True)]
)
def test_repartition_topic_needs_its_unconsumed_records(consumed, end, is_chosen):
    snapshot = KafkaGroupFile(offsets(0, "app-x-repartition", app=consumed), end_offsets={OUT: [end]})
    choice = choose_snapshot([snapshot], OutputEvidence(logs=logs(gaps=((4, 6),))))
    assert (choice.snapshot is not None) == is_chosen


@pytest.mark.parametrize(
    ("snapshot_ms", "other_point_ms", "written_ms", "is_stalled"),
    [
        pytest.param(60_000, 0, 60_000, True, id="later snapshot"),
        pytest.param(1_000, 60_000, 60_000, True, id="later point of another partition"),
        pytest.param(1_000, 0, 60_000, False, id="source is lost"),
        pytest.param(60_000, 0, 1_000, False, id="report is not due yet"),
    ],
)
def test_partition_is_stalled_if_its_point_stands_still_alone(snapshot_ms, other_point_ms, written_ms, is_stalled):
    idle = dict.fromkeys(("node", "partitions", "waiting_segments", "waiting_bytes", "only_here_bytes"), 0)
    ends = (ArchivedEnds(topic="t", topic_id=OUT, ends={0: 10}),)
    report = NodeReport(
        **idle, host="", tierd="", oldest_waiting_ms=None, written_ms=written_ms, mirror=True, archived_ends=ends
    )
    points = {PART: 0, PartitionId(OTHER, 0): other_point_ms}
    assert find_stalled_ends([report], points, snapshot_ms) == ({PART: 10} if is_stalled else {})


def test_offsets_only_go_back():
    newest = offsets(2, moved=9, new=9, reset=1)
    assert rewind_offsets(newest, offsets(1, deleted=5, moved=5, reset=5)) == offsets(1, moved=5, new=0, reset=1)
    assert rewind_offsets(newest, None) == offsets(2, moved=0, new=0, reset=0)


def test_all_partitions_behind_the_newest_snapshot_are_named():
    """An operator may reset a group that writes to none of them."""
    history = [{OUT: [11], OTHER: [1]}, {OUT: [5], OTHER: [1]}, {OUT: [5]}]
    snapshots = [KafkaGroupFile(offsets(0), end_offsets=ends) for ends in history]
    assert choose_snapshot(snapshots, OutputEvidence(logs=logs())).behind == [PART, PartitionId(OTHER, 0)]

"""What `tierd status` says would be lost despite the write-ahead log, and when that is a problem."""

from dataclasses import replace

import pytest

from kit.builders.status_documents import partition_row, status_document
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.inventory.wal_status import build_remote_row, build_stopped_row, list_tail_problems
from tierd.reader.wal.tail import WalTail
from tierd.remote.format.wal.objects import WalRecord
from tierd.remote.format.wal.tables import PartitionState
from tierd.remote.object_keys import WalPosition
from tierd.status.summary import summarize
from tierd.status.wal import WalStatus
from tierd.status.wal_report import build_running_row, find_wal_problem

PART = PartitionId(Uuid(b"t" * 16), 0)
ROW = partition_row(topic_id=str(PART.topic_id), oldest_unarchived_ms=600_000)
HEALTHY = WalStatus(interval_ms=5_000, last_cut_ms=1_000, is_confirmed=True, pending_ms=3_000)
LAST = WalPosition(0, 7)


@pytest.mark.parametrize(
    ("status", "row", "figure", "is_behind"),
    [
        ({}, {}, "up to 3s ago", False),
        ({"pending_ms": 0}, {}, "now", False),
        ({"is_confirmed": False}, {}, "up to 10m ago", False),
        ({"behind": [PART]}, {}, "up to 10m ago", True),
        ({}, {"offline": "I/O error"}, "up to 10m ago", True),
        ({"behind": [PART]}, {"oldest_unarchived_ms": None}, "per partition", True),
        ({"pending_ms": 0}, {"remote_gaps": [[40, 60]]}, "per partition", False),
        ({"pending_ms": 0}, {"remote_gaps": [[1, 2]]}, "now", False),
        ({"pending_ms": 0}, {"remote_gaps": [[55, 60]], "gaps": [[55, 60]]}, "now", False),
    ],
)
def test_recovery_point_relies_on_the_wal_only_for_what_it_has(status, row, figure, is_behind):
    wal = build_running_row(replace(HEALTHY, **status), [ROW | row], 4_000)
    text = summarize(status_document(ROW | row, wal=wal, recovery_point={"state": "per partition"})).recovery
    assert text.figure == figure
    assert text.details[0].startswith("write-ahead log: every 5s, last object 3s ago")
    assert text.details[0].endswith("nothing is waiting for it") == (wal["at_risk_ms"] == 0)
    assert ("not yet completely in the write-ahead log: orders-0" in text.details) == is_behind


def test_lasting_error_and_stall_are_problems():
    assert find_wal_problem(replace(HEALTHY, error="denied")) is None
    assert "denied" in find_wal_problem(replace(HEALTHY, error="denied", pending_ms=11_000)).detail
    assert "stalled" in find_wal_problem(replace(HEALTHY, pending_ms=36_000)).detail
    assert find_wal_problem(replace(HEALTHY, pending_ms=36_000, interval_ms=60_000)) is None


def make_tail(logged_end):
    state = PartitionState(part=PART, topic="orders", log_start=0, logged_end=logged_end, log_end=100, leader_epoch=0)
    record = WalRecord(first=LAST, last=LAST)
    return WalTail(record=record, objects={LAST: None}, last=LAST, state_position=LAST, state={PART: state}, cut_ms=1)


def test_stopped_daemon_is_compared_with_the_last_cut_unless_its_object_is_missing():
    missing = replace(make_tail(100), objects={})
    tails = (make_tail(100), make_tail(99), missing, WalTail())
    assert [build_stopped_row(tail, [ROW], 5_000, 0)["at_risk_ms"] for tail in tails] == [0, *[600_000] * 3]
    assert [len(list_tail_problems(tail)) for tail in tails] == [0, 0, 1, 0]
    assert not list_tail_problems(replace(missing, record=WalRecord(first=WalPosition(0, 8), last=LAST)))


def test_bucket_shows_backlogs():
    assert build_remote_row(WalTail(), 0) is None
    assert build_remote_row(make_tail(99), 0)["behind"] == [{"topic": "orders", "partition": 0}]


def test_stopped_mirror_shows_no_lag_for_what_the_wal_has():
    row = ROW | {"logged_to": ROW["log_end"]}
    totals = summarize(status_document(row, mode="mirror")).totals
    assert (totals.oldest_unarchived_ms, totals.has_unknown_lag) == (None, True)

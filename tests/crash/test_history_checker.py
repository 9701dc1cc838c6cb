"""The checker of client histories finds each anomaly, and a report excuses only what it names."""

from dataclasses import replace

import pytest

from kit.checkers.client_histories import (
    COPIER,
    COPIER_INPUT,
    COPIER_OUTPUT,
    FINAL_READER,
    GROUP_AHEAD,
    KEPT_TAIL,
    OPERATOR,
    Event,
    Kind,
    find_anomalies,
)

A = Event("read", partition="t-0", offset=0, value="a")
B = Event("read", partition="t-0", offset=1, value="b")
RECOVERY = Event("mishap", 10, may_fence=True)


def find(client, final=(), *operator, name="client", consumer=None, volatile=()):
    histories = {name: client, FINAL_READER: final, OPERATOR: operator} | ({"consumer": consumer} if consumer else {})
    return {anomaly.kind for anomaly in find_anomalies(histories, volatile)}


def write(*records, **fields):
    return [replace(record, type=step, **fields) for record in records for step in ("sent", "acknowledged")]


def transact(*steps):
    return [*write(A, B, transaction=1), *(Event(step, transaction=1) for step in steps)]


def report(reason, partition, offset, *groups):
    return Event("reported", partition=partition, offset=offset, count=1, groups=groups, detail=reason)


@pytest.mark.parametrize(
    ("final", "expected"),
    [
        ([A, B], set()),
        ([A], {Kind.LOST_WRITE}),
        ([B, replace(A, offset=2)], {Kind.LOST_WRITE, Kind.WRONG_ORDER}),
        ([A, B, replace(B, offset=2)], {Kind.DUPLICATE}),
        ([A, B, replace(B, offset=2, value="c")], {Kind.UNSENT_RECORD}),
    ],
)
def test_idempotent_writes(final, expected):
    assert find(write(A, B), final) == expected
    assert find(write(A, B), final, volatile=["t-0"]) == expected - {Kind.LOST_WRITE}


@pytest.mark.parametrize(
    ("steps", "if_visible", "if_absent"),
    [
        ((), {Kind.ABORTED_READ}, set()),
        (("committing",), set(), set()),
        (("committing", "committed"), set(), {Kind.LOST_WRITE}),
        (("committing", "aborted"), {Kind.ABORTED_READ}, set()),
    ],
)
def test_outcomes_of_a_transaction(steps, if_visible, if_absent):
    history, both = transact(*steps), if_visible | if_absent
    assert find(history, [A, B]) == if_visible
    assert find(history, []) == if_absent
    assert find(history, [A], report(KEPT_TAIL, "t-0", 0)) == both
    for other in (report(KEPT_TAIL, "t-0", 1), report(KEPT_TAIL, "t-1", 0), report(GROUP_AHEAD, "t-0", 0)):
        assert find(history, [A], other) == {Kind.TORN_TRANSACTION, *both}


def test_group_offset_belongs_to_its_transaction():
    behind, ahead = Event("resumed", 20, offset=0), Event("resumed", 20, offset=1)
    unknown, named = transact("committing"), report(KEPT_TAIL, "t-0", 0, "client")
    assert find([*unknown, ahead], [A, B]) == find([*unknown, behind], []) == set()
    assert find([*unknown, ahead], []) == find([*unknown, behind], [A, B]) == {Kind.TORN_TRANSACTION}
    assert find([*unknown, behind], [A, B], named) == set()
    assert find([*unknown, behind], [A, B], named, RECOVERY) == {Kind.TORN_TRANSACTION}
    assert find([*transact("committing", "committed"), behind], [A, B], named) == {Kind.LOST_WRITE}


def test_running_consumer_reads_a_prefix():
    assert find(write(A, B), [A, B], consumer=[A]) == set()
    assert find(write(A, B), [A, B], consumer=[B]) == {Kind.SKIPPED_RECORD}
    assert find(write(A, B), [A, B], consumer=[A, B, A]) == {Kind.DUPLICATE}
    assert find(transact("committing"), [], consumer=[A]) == {Kind.LOST_WRITE}
    assert find(transact("aborted"), [], consumer=[A]) == {Kind.ABORTED_READ}


@pytest.mark.parametrize(
    ("results", "reports", "expected"),
    [
        ("012", [], set()),
        ("0", [], {Kind.LOST_WRITE}),
        ("011", [report(KEPT_TAIL, COPIER_OUTPUT, 1, COPIER)], set()),
        ("011", [report(KEPT_TAIL, COPIER_OUTPUT, 1, "other")], {Kind.DUPLICATE}),
        ("0111", [report(KEPT_TAIL, COPIER_OUTPUT, 1, COPIER)], {Kind.DUPLICATE}),
        ("02", [report(GROUP_AHEAD, COPIER_INPUT, 1, COPIER)], set()),
        ("03", [report(GROUP_AHEAD, COPIER_INPUT, 1, COPIER)], {Kind.SKIPPED_RECORD}),
    ],
)
def test_copier_has_one_result_per_input(results, reports, expected):
    final = [Event("read", partition=COPIER_OUTPUT, offset=offset, value=value) for offset, value in enumerate(results)]
    assert find([Event("copied", count=2)], final, *reports, name=COPIER) == expected


def test_only_a_recovery_may_fence_and_only_earlier_producers():
    fenced = [Event("started", 1), Event("committed", 2, transaction=1), Event("fatal", 11)]
    assert find(fenced, [], RECOVERY) == set()
    assert find(fenced, [], replace(RECOVERY, may_fence=False)) == {Kind.FAILED_CLIENT}
    assert find([*fenced, Event("started", 12), Event("failed", 13)], [], RECOVERY) == {Kind.FAILED_CLIENT}
    assert find([*write(A), Event("failed", 11)], [A], RECOVERY) == {Kind.FAILED_CLIENT}


def test_each_client_must_progress_before_the_next_mishap():
    operator = (Event("ready", 5), RECOVERY)
    assert find(write(A, time_ms=10), [A], *operator) == set()
    for time_ms in (4, 11):
        assert find(write(A, time_ms=time_ms), [A], *operator) == {Kind.STUCK_CLIENT}
    assert find([], [], *operator) == {Kind.STUCK_CLIENT}
    assert find([Event("started"), Event("committed", 6, transaction=1)], [], *operator) == {Kind.STUCK_CLIENT}
    consumer = [Event("assigned", partition="t-1"), replace(A, time_ms=6)]
    assert find(write(A, time_ms=6), [A], *operator, consumer=consumer) == {Kind.STUCK_CLIENT}


def test_write_that_is_acknowledged_without_an_offset_must_be_stored():
    assert find(write(A, offset=-1), [A]) == set()
    assert find(write(A, offset=-1), []) == {Kind.LOST_WRITE}

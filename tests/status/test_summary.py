"""The verdict, the grouping of problems, and the totals."""

import pytest

from kit.builders.status_documents import partition_row, status_document
from tierd.status.summary import Summary, summarize
from tierd.status.text import sanitize


@pytest.mark.parametrize(
    ("changes", "verdict", "state"),
    [
        ({}, "ok", "ok"),
        ({"health": {"status": "degraded", "reasons": ["r"]}}, "degraded", "ok"),
        ({"health": {"status": "failing", "reasons": ["r"]}, "tierer_responding": False}, "failing", "unknown"),
        ({"tierer_responding": False}, "unknown", "unknown"),
        ({"running": False, "health": None}, "stopped", "unknown"),
    ],
)
def test_verdict_is_that_of_health_unless_something_is_unknown(changes, verdict, state):
    summary = summarize(status_document(partition_row(), **changes))
    assert (summary.verdict, summary.topics["orders"].state) == (verdict, state)
    assert bool(summary.problems) == (verdict not in ("ok", "stopped")), "a bad verdict has a cause"


def test_problems_that_differ_in_numbers_and_keys_have_one_cause():
    details = ["failed: PUT a/0.log: refused", "failed (3 attempts): PUT a/1.log: refused", "failed: PUT a/2: denied"]
    problems = [{"kind": "failing", "where": f"a-b-{n}", "detail": detail} for n, detail in enumerate(details)]
    problems += [{"kind": "lost", "where": "a-b-2", "detail": f"offset {n} is lost"} for n in (1, 5)]
    retrying = {"reason": "retrying", "detail": "again in 3 s"}
    rows = [partition_row("a-b", number, waiting=retrying) for number in range(4)]
    summary = summarize(status_document(*rows, partition_row("c"), problems=problems, conditions=["down"]))
    assert [str(cause) for cause in summary.problems.values()] == [
        "down",
        "2 partitions, such as a-b-0: failed: PUT a/0.log: refused",
        "a-b-2: failed: PUT a/2: denied",
        "2 times, such as a-b-2: offset 1 is lost",
    ]
    assert [str(cause) for cause in summary.blocked.values()] == ["a-b-3: retrying: again in 3 s"]
    assert [topic.state for topic in summary.topics.values()] == ["problem", "ok"]


@pytest.mark.parametrize(
    ("place", "states"),
    [
        ({"topic": "events-2026", "partition": None}, ["ok", "problem"]),
        ({"topic": "events", "partition": 2026}, ["problem", "ok"]),
    ],
)
def test_problem_belongs_to_its_topic_even_if_the_name_ends_with_a_number(place, states):
    problem = {"kind": "not fetched", "where": "events-2026", "detail": "not fetched: denied"} | place
    summary = summarize(status_document(partition_row("events"), partition_row("events-2026"), problems=[problem]))
    assert [topic.state for topic in summary.topics.values()] == states


def test_totals_are_unknown_if_one_partition_is():
    summary = summarize(status_document(partition_row(), partition_row(partition=1, remote_bytes=None)))
    totals = summary.topics["orders"].totals
    assert (totals.partitions, totals.local_bytes, totals.remote_bytes) == (2, 2048, None)
    assert totals.offsets == {"remote only": 100, "both": 40, "local only": 60}


@pytest.mark.parametrize(
    ("changes", "lag_ms"),
    [
        ({"oldest_unarchived_ms": 7_000}, 7_000),
        ({"copied_to": 100}, 0),
        ({}, None),
        ({"waiting": {"reason": "untiered", "detail": ""}}, None),
    ],
)
def test_lag_is_zero_only_if_everything_is_in_the_bucket(changes, lag_ms):
    row = partition_row(oldest_unarchived_ms=None) | changes
    assert summarize(status_document(row)).totals.lag_ms == lag_ms


def test_lag_is_unknown_without_a_replica_in_watch_mode():
    row = partition_row(oldest_unarchived_ms=None, copied_to=100, local_start=100)
    assert [summarize(status_document(row, mode=mode)).totals.lag_ms for mode in ("own", "watch")] == [0, None]


def test_large_document_is_summarized_in_small_steps():
    summary, done = Summary(status_document(*(partition_row(f"t{n}") for n in range(1_000)))), 0
    for _ in summary.fill():
        assert summary.totals.partitions - done <= 50
        done = summary.totals.partitions
    assert done == 1_000


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("proxy http://ada:pa/ss@host:3128 refused", "proxy http://***@host:3128 refused"),
        ('GET "https://h/k?X-Amz-Signature=abc&x=1" failed', 'GET "https://h/k?***" failed'),
        ("Credential=AKIAIOSFODNN7EXAMPLE/x, Signature=ab", "Credential=***, Signature=***"),
        ("key AKIAIOSFODNN7EXAMPLE is unknown", "key *** is unknown"),
        ('sasl.password="hunter2";', 'sasl.password="***";'),
        ("a\nb\x1b\u202e", r"a\nb\x1b\u202e"),
        ("SignatureDoesNotMatch: s3://b/k/ with remote.storage.enable=false", None),
        ("x" * 100_000, "x" * 4_000 + "..."),
    ],
    ids=range(8),
)
def test_sanitize(text, shown):
    assert sanitize(text) == (shown or text)


def test_archive_mode_does_not_call_a_partition_without_segments_archived():
    offsets = {"local_start": 0, "copied_to": None, "log_end": 0}
    row = partition_row(**offsets, oldest_uncopied_ms=None, oldest_unarchived_ms=None)
    assert summarize(status_document(row, mode="archive")).totals.lag_ms is None


@pytest.mark.parametrize("log_end", [0, 1])
@pytest.mark.parametrize(("reason", "state"), [("loading", "ok"), ("unknown", "blocked")])
def test_partition_that_the_tierer_is_loading_is_not_blocked(log_end, reason, state):
    row = partition_row(log_end=log_end, waiting={"reason": reason, "detail": "text"})
    assert summarize(status_document(partitions=[row])).topics[row["topic"]].state == state

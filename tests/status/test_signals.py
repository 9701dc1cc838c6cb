"""What `tierd status` and the status page show first, and what they show as protected, doubtful or deleted."""

import pytest

from kit.builders.status_documents import partition_row, status_document
from tierd.cli.commands.status_text import Layout, format_details, format_overview
from tierd.daemon.http.page import Snapshot, View, render_page
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.status.summary import summarize
from tierd.status.text import shorten

TOPICS = [partition_row(f"topic-{letter}", topic_id=letter) for letter in "abcdefghijklmnopqrstuv"]
DEGRADED = {"status": "degraded", "reasons": ["x"]}


def render(summary):
    return render_page(Snapshot(summary=summary, taken_ms=0, cost=None, exclusions=[]), View())


@pytest.mark.parametrize("format_text", [format_overview, format_details])
def test_every_problem_precedes_the_topics(format_text):
    problems = [{"kind": "failing", "where": "bucket", "detail": f"cause {letter}"} for letter in "abcdefghijkl"]
    summary = summarize(status_document(*TOPICS, problems=problems, health=DEGRADED))
    before_topics = "\n".join(format_text(summary, Layout(width=80))).partition("topic-")[0]
    assert all(problem["detail"] in before_topics for problem in problems)


def test_overview_that_scrolls_ends_with_the_verdict():
    summary = summarize(status_document(*TOPICS, conditions=["down"], health=DEGRADED))
    assert format_overview(summary, Layout(width=80))[-1] == "DEGRADED: 1 problem, listed at the top"


@pytest.mark.parametrize("width", range(60, 68))
def test_messages_are_cut_between_words(width):
    note = "elephant " * 100
    lines = format_overview(summarize(status_document(*TOPICS, warnings=[note])), Layout(width=width))
    assert [line.endswith("elephant ...") for line in lines if line.endswith("...")] == [True]
    assert shorten(note, width).endswith("elephant...")


def test_logged_records_are_in_the_bucket():
    unarchived = {"local_start": 0, "copied_to": None, "remote_bytes": 0, "oldest_unarchived_ms": 1_600_000}
    row = partition_row(logged_to=90, logged_bytes=900, at_risk_ms=2_000, **unarchived)
    summary = summarize(status_document(row))
    totals = summary.totals
    assert (totals.offsets, totals.bucket_bytes, totals.lag_ms) == ({"local and WAL": 90, "local only": 10}, 900, 2_000)
    assert "900 B in the write-ahead log" in render(summary)
    assert format_overview(summary, Layout(width=80))[-1].split()[-4:] == ["900", "B", "2s", "ok"]


def test_absent_recovery_point_marks_its_topic_and_deleted_topics_are_named():
    cause = {"topic": "topic-c", "partition": 0, "detail": "it is new"}
    recovery = RecoveryStatus(state=RecoveryState.REFUSED, deleted_topic_ids=("a",), **cause)
    summary = summarize(status_document(*TOPICS[:3], recovery_point=recovery.row(0), mode="watch"))
    assert [topic.state for topic in summary.topics.values()] == ["deleted", "ok", "delaying"]
    assert 'class="recovery doubtful"' in render(summary)


@pytest.mark.parametrize(
    ("changes", "has_problem"),
    [({}, False), ({"health": DEGRADED}, True), ({"running": False}, True), ({"tierer_responding": False}, True)],
)
def test_check_passes_only_a_running_daemon_without_problems(changes, has_problem):
    assert summarize(status_document(partition_row(), **changes)).has_problem == has_problem

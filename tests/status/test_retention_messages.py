"""The messages on lowered limits and deleted records stay short for any number of topics."""

from dataclasses import asdict

from kit.builders.status_documents import partition_row, status_document
from tierd.cli.commands.status_text import Layout, format_overview
from tierd.status.retention import DeletedRecords, DeletionState, LimitChange, Limits, describe_limit_changes
from tierd.status.summary import summarize


def test_topics_that_lose_the_most_are_named():
    changes = [
        LimitChange(
            topic=f"t{number}",
            topic_id="id",
            before=Limits(None, None),
            after=Limits(720_000, 2048),
            is_policy_unknown=False,
            partitions=1,
            offsets=2,
            remote_bytes=number,
            archived_bytes=2000,
            never_uploaded_bytes=1,
            delete_delay_ms=86_400_000,
            reversible_until_ms=0,
        )
        for number in range(1, 1001)
    ]
    first, *_, last = describe_limit_changes(changes)
    assert first.startswith("topic t1000: retention changes from unlimited to 12 minutes or 2.0 KiB per partition;")
    assert "(50.0%); raising the limit within 1 day (by 1970-01-01T00:00:00Z)" in first
    assert last.startswith("the limits of 990 more topics expire 1980 offsets")
    assert last.endswith("990 B whose upload is turned off")


def test_routine_retention_of_many_topics_is_one_message():
    rows = [
        DeletedRecords(
            topic=f"t{n}", topic_id="id", state=DeletionState.EXPIRED, ranges=((0, 0, n),), due_ms=0, last_due_ms=n
        )
        for n in range(1, 1001)
    ]
    summary = summarize(status_document(partition_row(), deleted_records=list(map(asdict, rows))))
    lines = format_overview(summary, Layout(width=200))
    assert lines[0].startswith("OK")
    assert lines[-2:] == [
        "Deleted records:",
        "  500500 offsets of t1000, t999, t998 and 997 more have expired and will be removed from 1970-01-01T00:00:00Z "
        "to 1970-01-01T00:00:01Z, unless the retention limit is raised",
    ]

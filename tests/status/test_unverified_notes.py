"""The notes of `tierd status` on unverified ranges."""

from tierd.cli.commands.status_text import Layout, format_details, format_overview
from tierd.remote.format.notices import UnverifiedRange, UnverifiedReason
from tierd.status.document import create_document, create_partition_row
from tierd.status.summary import summarize


def test_ranges_are_grouped_and_an_earlier_history_is_named_by_its_id():
    def create_row(topic_id, partition):
        return {"topic": "t", "topic_id": topic_id, "partition": partition, "reason": "tombstones", "detail": "why"}

    document = create_document("0", running=False)
    document["partitions"] = [create_partition_row("t", "new", 0)]
    document["unverified"] = [create_row("old", 0), create_row("new", 0), create_row("new", 1)]
    assert summarize(document).notes == [
        "t.old-0: why; `tierd gaps acknowledge t.old --why TEXT` ends this note",
        "t-0 (and 1 more range; see --json): why; `tierd gaps acknowledge t --why TEXT` ends this note",
    ]
    document["partitions"] = [create_partition_row("other", "id", 0)]
    assert summarize(document).notes[0].startswith("t.old-0:"), "the archive may give the name to another history"


def create_range(topic, reason, **affected):
    return UnverifiedRange(
        topic=topic,
        topic_id="id",
        partition=0,
        notice_id="n",
        start=72,
        stop=73,
        reason=reason,
        noticed_ms=0,
        **affected,
    )


def test_overview_shows_the_affected_transactions_in_full_however_many_notes_there_are():
    document = create_document("0", running=False)
    document["warnings"] = [f"repair {number}" for number in range(30)]
    affected = {"groups": ("billing",), "transactions": ("copier",)}
    document["unverified"] = [
        create_range("out", UnverifiedReason.LOST_DIRECTORY).row(),
        create_range("out", UnverifiedReason.KEPT_TAIL, **affected).row(),
        create_range("src", UnverifiedReason.GROUP_AHEAD, **affected).row(),
    ]
    for render in (format_overview, format_details):
        text = " ".join(" ".join(render(summarize(document), Layout(width=80))).split())
        for topic in ("out", "src"):
            assert text.count(f"(groups: billing; transactions: copier); `tierd gaps acknowledge {topic} --why") == 1


def test_lost_directory_is_not_described_as_a_single_offset():
    assert str(create_range("t", UnverifiedReason.LOST_DIRECTORY)).startswith("offsets from 72 on are unverified")

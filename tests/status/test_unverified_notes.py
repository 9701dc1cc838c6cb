"""The notes of `tierd status` on unverified ranges."""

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

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.wal.tables import Cut, PartitionUpdate
from tierd.tiering.wal.object_uploader import StateTable

PART = PartitionId(Uuid(b"t" * 16), 0)


def apply(table, sequence, **fields):
    cut = Cut(sequence=sequence, cut_ms=0, partitions=(PartitionUpdate(PART, log_start=0, log_end=24, **fields),))
    return table.apply(cut, 2, {PART.topic_id: "t"}, ())


@pytest.mark.parametrize(("since_sequence", "expected"), [(None, (24, 2)), (1, (24, 2)), (2, (14, 1))])
def test_logged_end_falls_only_when_since_rises(since_sequence, expected):
    """The first object is stored but not confirmed, and the next cut defers its batches as a backlog."""
    table = apply(StateTable(), 1, logged_end=24, leader_epoch=2, since_sequence=1)
    row = apply(table, 2, logged_end=14, leader_epoch=1, since_sequence=since_sequence).rows[PART]
    assert (row.logged_end, row.leader_epoch) == expected

"""Which segments prove that the bucket lacks the newest WAL object."""

import pytest

from kit.builders.plugin_bucket import FENCE_LIKE_COMMIT, PartitionBuilder
from kit.harnesses.records import T0_MS, open_reader, upload_with_tierer
from tierd.base.ids import PartitionId
from tierd.reader.wal.plan import check_for_late_commits
from tierd.reader.wal.tail import WalTail


@pytest.mark.parametrize("is_committed", [True, False])
def test_only_a_commit_marker_after_the_cut_makes_the_end_unknown(tmp_path, is_committed):
    log = PartitionBuilder("t")
    log.redpanda_fence(T0_MS, FENCE_LIKE_COMMIT)
    log.data(T0_MS, producer=(FENCE_LIKE_COMMIT, 0))
    log.marker(T0_MS, (FENCE_LIKE_COMMIT, 0), abort=not is_committed)
    bucket = upload_with_tierer(tmp_path, log.topic_id, {0: log.log(), log.end: b""})
    with open_reader(bucket, tmp_path) as archive:
        archive.inventory.scan()
        segments = [row.remote for row in archive.inventory.catalog.segments(PartitionId(log.topic_id, 0))]
    tail = check_for_late_commits(bucket, WalTail(cut_ms=T0_MS), (), lambda since_ms: segments)
    assert tail.has_unknown_end is is_committed

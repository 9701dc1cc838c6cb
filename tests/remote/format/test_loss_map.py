"""The states of missing offsets, and which modules may read them from a head."""

import re
from pathlib import Path

import tierd
from tierd.remote.format.heads import Gap, LossMap, LossState

PURGED, EXPIRED, ACCEPTED, UNACCEPTED = LossState
LOSSES = LossMap(
    gaps=(Gap(start=10, stop=20, reason="disk"), Gap(start=20, stop=30, reason="purge", purged_by="app")),
    never_uploaded=((25, 35),),
    expired=(Gap(start=5, stop=12, reason="retention"),),
)
HEAD_READERS = {
    "reader/catalog/partition_loader.py",
    "reader/catalog/overlap_resolution.py",
    # These write heads, or compare them with the catalog.
    "tiering/upload/head_writer.py",
    "tiering/upload/publisher.py",
    "tiering/repair/gap_manager.py",
    "tiering/startup/bucket_loader.py",
    "recovery/promotion/procedure.py",
    "watch/model/head_coverage.py",
    "watch/repair/cluster_gaps.py",
}


def test_holes_and_recorded_losses_are_split_by_state():
    assert LOSSES.list_losses((2, 45), [(0, 11), (40, 50)]) == [
        (2, 5, UNACCEPTED),
        (5, 12, EXPIRED),
        (12, 20, ACCEPTED),
        (20, 30, PURGED),
        (30, 35, UNACCEPTED),
        (40, 45, UNACCEPTED),
    ]
    assert LOSSES.list_unaccepted([(0, 40)]) == [(0, 5), (30, 40)]


def test_transaction_is_accepted_with_its_gap_or_by_its_own_offsets():
    assert LOSSES.classify_transaction(0, 2, 15) == [(0, 2, ACCEPTED)]
    assert LOSSES.classify_transaction(0, 2, 30) == LOSSES.classify_transaction(0, 2, None) == [(0, 2, UNACCEPTED)]
    assert LOSSES.classify_transaction(14, 16, 30) == [(14, 16, ACCEPTED)]


def test_other_modules_use_the_loss_map():
    root = Path(tierd.__file__).parent
    field = re.compile(r"(head|heads\[\w+\])\.(gaps|lost|purged_spans)\b|\.expired_gaps\b")
    found = {path.relative_to(root).as_posix() for path in root.rglob("*.py") if field.search(path.read_text())}
    assert found - {"remote/format/heads.py"} == HEAD_READERS

"""Records the losses of a restored partition in its gap file. Blocking.

Its segments cannot tell a lost offset from a compacted one. With the file, the daemon reports each unaccepted loss,
takes the accepted ones to its own bucket, and lets consumers pass a gap at the end.
"""

from collections.abc import Iterable
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.remote.metadata.loss_map import LossMap
from tierd.storage.state.offset_gaps import RecordedGaps, write_gap_copy
from tierd.storage.view import AcceptedGap


def write_gap_record(disk: Disk, folder: Path, topic_id: Uuid, missing: Iterable[Span], losses: LossMap) -> None:
    """Write the gap file of a partition with *missing* offsets.

    *losses* are those of the source. Raises DiskFull, OSError.
    """
    if not (lost := merge_spans(missing)):
        return
    accepted = (
        AcceptedGap(start, stop, gap.who, gap.reason, gap.accepted_ms or 0)
        for gap in (*losses.gaps, *losses.expired)
        for start, stop in intersect(lost, gap.start, gap.stop)
    )
    write_gap_copy(disk, folder, topic_id, RecordedGaps(lost=tuple(lost), accepted=tuple(sorted(accepted))))

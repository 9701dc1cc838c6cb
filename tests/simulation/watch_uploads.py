"""Guarantee 2 at the start of each upload by a partition's leader: Kafka has acknowledged and decided the records.

Otherwise an early upload would be noticed only if an election then happened to discard its records.
"""

from simulation.kafka.cluster import Removal
from simulation.kernel import kernel
from tierd.tiering.upload.segment_uploader import SegmentUploader


def require_stable_uploads(cluster):
    """Observe the uploads for the rest of the seed. An import, a gap fill and a displaced topic have other rules."""
    stage = SegmentUploader.stage

    def check_and_stage(uploader):
        if uploader._owner.incarnation is not None and kernel.task.process.name.endswith("/tierer"):
            _check(cluster, uploader._view.id, uploader._segment)
        stage(uploader)

    SegmentUploader.stage = check_and_stage


def _check(cluster, part, segment):
    """After an unclean election, the leader's log may have other records than the pins at the same offsets."""
    place = str(part.topic_id), part.partition
    partition = next((one for one in cluster.partitions if (one.topic.id, one.number) == place), None)
    if partition is None or partition.is_rewound:
        return
    kernel.count("upload checked for stable records")
    for item in partition.written:
        if segment.base <= item.record.offset < segment.next_base and partition.is_current(item):
            is_open = item.transaction is not None and item.transaction.is_committed is None
            # Kafka raises its last stable offset to its log start offset. The pin is then the only copy.
            is_expired = Removal.RETENTION in item.removed_by
            if (is_open and not is_expired) or not (item.is_acknowledged or item.removed_by):
                state = "is in an open transaction" if is_open else "is not replicated"
                kernel.fail(f"2: offset {item.record.offset} of {partition} is uploaded, although it {state}")

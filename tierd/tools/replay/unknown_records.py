"""Finds out whether a run repeats records that the target has after its last spans. Blocking.

See `progress.py` for the whole rule and its terms. No checkpoint describes these records. They are another producer's,
or those of a run whose checkpoint was lost or never written. Only their contents tell these cases apart, because a lost
checkpoint leaves no trace in the progress topic.
"""

from collections import Counter
from collections.abc import Mapping
from functools import cached_property

from tierd.archive.records.batch_builder import PreparedBatch
from tierd.tools.replay.target_cluster import TargetCluster, TargetError
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import read_from

_MAX_RECORDS = 500_000
"""Their digests take about 80 MB of memory."""


class UnknownRecords:
    """The committed records at the offsets *ranges*, by partition. They are read when the first batch is checked."""

    def __init__(self, cluster: TargetCluster, target: TargetTopic, ranges: Mapping[int, range]) -> None:
        self._cluster, self._target = cluster, target
        self._ranges = {partition: offsets for partition, offsets in ranges.items() if offsets}
        self.unchecked = set(self._ranges)
        """The partitions that may have such records, and of which no batch was checked."""
        self.repeated = 0
        """The number of checked records that are among them."""
        self.may_be_repeated = False
        """Whether there is such a record, or a batch could not be compared."""

    def check(self, batch: PreparedBatch) -> None:
        """Compare a batch that is about to be sent."""
        digests, partition = self._digests, batch.partition
        if partition not in self._ranges:
            return
        self.unchecked.discard(partition)
        if digests:
            records = batch.records
            for time_ms, key, value in zip(records.timestamps, records.keys, records.values, strict=True):
                # A replay may replace a timestamp that is not positive.
                digest = hash((partition, key, value, max(time_ms, 0)))
                if digests[digest]:
                    digests[digest] -= 1
                    self.repeated += 1
        self.may_be_repeated = digests is None or self.repeated > 0

    def finish(self) -> None:
        """Free the digests. No batch is checked afterwards."""
        self._digests = None

    @cached_property
    def _digests(self) -> Counter[int] | None:
        """Each record is counted with its timestamp, and with 0. None if they are too many or cannot be read."""
        if sum(map(len, self._ranges.values())) > _MAX_RECORDS:
            return None
        digests = Counter[int]()
        starts = {partition: offsets.start for partition, offsets in self._ranges.items()}
        try:
            for partition, record in read_from(self._cluster, self._target, starts) if starts else ():
                if record.offset in self._ranges[partition]:
                    digests.update({hash((partition, record.key, record.value, ms)) for ms in (record.timestamp_ms, 0)})
        except TargetError:  # resuming must not need the permission to read the target
            return None
        return digests

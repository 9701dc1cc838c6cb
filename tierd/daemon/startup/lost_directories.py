"""Reports the partitions that an own mode startup creates again without knowing where their logs had ended.

Only a clean shutdown records every log end offset. Otherwise, records after the last known offset may be lost, and
their offsets are assigned again. The registry lists such a partition from before its creation until it is reported.
"""

import json
from collections.abc import Iterable

from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import list_some
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import INHERITED, Registry
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.daemon.startup.repair_reports import report_notes
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs

_KEY = "lost_directories"


class LostDirectories:
    """Event loop thread only. Methods raise TierdError or OSError."""

    def __init__(self, registry: Registry, *, is_expected: bool) -> None:
        """With *is_expected*, nothing is added: a mirror fetches the records again, and a recovery is requested."""
        self._registry = registry
        self._is_expected = is_expected
        rows = json.loads(registry.get(_KEY) or "[]")
        self._parts = {PartitionId(Uuid.parse(topic_id), number) for topic_id, number in rows}

    def add(self, parts: Iterable[PartitionId]) -> None:
        """Call this before their directories are created."""
        if not self._is_expected:
            self._save({*self._parts, *parts})

    def add_never_begun(self, partitions: PartitionManager, repairs: Iterable[Repair]) -> None:
        """Add the logs that are behind the bucket and have no leader epoch. Call this before the logs begin.

        An interrupted startup has created them, which a registry that was rolled back since then does not know.
        """
        behind = (partitions.by_id(repair.part) for repair in select_repairs(repairs, RepairKind.ADVANCE_LOG))
        self.add(partition.id for partition in behind if partition is not None and partition.log.leader_epoch < 0)

    async def report(
        self, partitions: PartitionManager, bounds: LogBoundsRecord, tierer: TiererClient | None, fences: int = 0
    ) -> None:
        """Call this once the logs have begun, and before clients connect. See `OpenReport.fences`."""
        first_epoch = partitions.epoch - fences
        offline = {part for part, _ in partitions.offline_partitions}
        bounds.begin_run(offline, first_epoch)
        unknown_ends = self._parts - bounds.select_known_ends(self._parts, first_epoch)
        lost = [found for found in map(partitions.by_id, sorted(unknown_ends)) if found]
        if lost:
            names = list_some(sorted(str(partition.name) for partition in lost))
            note = f"the directory of {names} was missing: its last records may be lost, and their offsets reused"
            report_notes(partitions.repair_log, [note], partitions.clock.now_ms())
            if any(partition.name.topic == TRANSACTIONS_TOPIC for partition in lost):
                self._registry.put(INHERITED, "lost coordinator state")  # nothing else would end its transactions
            unverified = tuple(_describe_end(partition) for partition in lost if not partition.internal)
            if unverified and tierer is not None:
                await tierer.call_while_responsive(m.RecordUnverified(unverified))
        self._save(unknown_ends & offline)

    def _save(self, parts: set[PartitionId]) -> None:
        if parts != self._parts:
            self._registry.put(_KEY, json.dumps([(str(part.topic_id), part.partition) for part in sorted(parts)]))
            self._parts = parts


def _describe_end(partition: Partition) -> UnverifiedOffsets:
    """The range has only the next offset, so that it expires with the first record that is newer than the lost ones."""
    end = max(partition.log.log_end, partition.copied_to or 0)
    return UnverifiedOffsets(partition.name.topic, partition.id, end, end + 1, UnverifiedReason.LOST_DIRECTORY)

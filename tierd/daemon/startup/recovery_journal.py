"""What a recovery has found and not finished, stored in the registry. `recovery.py` explains the procedure."""

import json
from collections.abc import Iterable, Sequence

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import INHERITED, Registry
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.tiering.interface.repairs import Repair, RepairKind, list_added_logs, select_repairs

_MISSING = "lost_directories"
_LOST = "recovery.lost"
_TAILS = "recovery.tails"
_GROUPS = "recovery.groups"
_OUTDATED_SHARDS = "recovery.outdated_groups"
_UNFENCED = "recovery.unfenced"
_RECOVERED_ENDS = "recovery.ends"


class RecoveryJournal:
    """Each key holds a JSON array. Event loop thread only. Changes are durable, and raise DiskFull or OSError."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def add_repairs(self, repairs: Sequence[Repair], partitions: PartitionManager) -> None:
        """Record the results of a comparison, before any of them is applied."""
        if select_repairs(repairs, RepairKind.FENCE_PRODUCERS):
            self.require_fencing()
        self.add_missing(repair.part for repair in select_repairs(repairs, RepairKind.REPORT_LOST_DIRECTORY))
        tails = select_repairs(repairs, RepairKind.REPORT_KEPT_TAIL)
        self.add_tails((tail.part, (tail.start, tail.stop)) for tail in tails)

        losses = select_repairs(repairs, RepairKind.CONTINUE_AFTER_LOSS)
        affected = {loss.part for loss in losses if loss.partition is not None}
        self._save_rows(_LOST, ((part, ()) for part in self.lost | affected))
        if any(loss.partition is None for loss in losses):
            affected.update(partition.id for partition in partitions)
            affected.update(part for part, _ in partitions.offline_partitions)
            affected.update(list_added_logs(repairs))
        self._save_recovered_ends(self.recovered_ends | dict.fromkeys(affected, ALL_OFFSETS))

    # --- missing directories ------------------------------------------------------------------------------------------
    @property
    def missing(self) -> list[PartitionId]:
        """The partitions whose directory was created again, until that is reported."""
        return [part for part, _ in self._load_rows(_MISSING)]

    def add_missing(self, parts: Iterable[PartitionId]) -> None:
        """Call this before their directories are created."""
        self._save_rows(_MISSING, ((part, ()) for part in {*self.missing, *parts}))

    def clear_missing(self, partitions: PartitionManager) -> None:
        """Call this after the report, which leaves the offline partitions to a later startup."""
        offline = (part for part in self.missing if partitions.offline_partitions.get(part) is not None)
        self._save_rows(_MISSING, ((part, ()) for part in offline))

    # --- groups that await the bucket ---------------------------------------------------------------------------------
    @property
    def outdated_shards(self) -> frozenset[int]:
        """The partitions of `__consumer_offsets` that have lost commits, until they are compared with the bucket."""
        return frozenset(json.loads(self._read(_OUTDATED_SHARDS)))

    def add_outdated_shards(self, numbers: Iterable[int]) -> None:
        self._save(_OUTDATED_SHARDS, sorted({*self.outdated_shards, *numbers}))

    # --- transactional producers --------------------------------------------------------------------------------------
    @property
    def must_fence(self) -> bool:
        """Whether the transactional producers of earlier runs are yet to be fenced. `tierd restore` sets it too."""
        return bool(self._registry.get(INHERITED))

    def require_fencing(self) -> None:
        self._registry.put(INHERITED, "recovery")

    @property
    def unfenced(self) -> list[int]:
        """The partitions of `__transaction_state` that were unavailable during a recovery."""
        return list(json.loads(self._read(_UNFENCED)))

    def record_fenced(self, unavailable: Iterable[int]) -> None:
        self._save(_UNFENCED, sorted(unavailable))
        if self.must_fence:
            self._registry.put(INHERITED, "")

    # --- idempotent producers -----------------------------------------------------------------------------------------
    @property
    def recovered_ends(self) -> dict[PartitionId, int]:
        """The offset at which each log continued after a possible loss; ALL_OFFSETS until the log has begun."""
        return {part: end for part, (end,) in self._load_rows(_RECOVERED_ENDS)}

    def update_recovered_ends(self, partitions: PartitionManager) -> None:
        """Call this once the logs have begun. An entry stays while a producer has not written since its offset."""
        kept = {}
        for part, end in self.recovered_ends.items():
            partition = partitions.by_id(part)
            if part in partitions.waiting or partitions.offline_partitions.get(part) is not None:
                kept[part] = end
            elif partition is not None and partition.log.allows_sequence_gaps:
                kept[part] = min(end, partition.log.log_end)
        self._save_recovered_ends(kept)

    def _save_recovered_ends(self, ends: dict[PartitionId, int]) -> None:
        self._save_rows(_RECOVERED_ENDS, ((part, (end,)) for part, end in ends.items()))

    # --- the report of kept tails -------------------------------------------------------------------------------------
    @property
    def lost(self) -> set[PartitionId]:
        """The logs that may have lost their last records."""
        return {part for part, _ in self._load_rows(_LOST)}

    @property
    def tails(self) -> list[tuple[PartitionId, Span]]:
        """What the other logs had after the cut, each time that a log was lost or went offline."""
        return [(part, (start, stop)) for part, (start, stop) in self._load_rows(_TAILS)]

    def add_tails(self, tails: Iterable[tuple[PartitionId, Span]]) -> None:
        self._save_rows(_TAILS, {*self.tails, *tails})

    @property
    def groups(self) -> list[str]:
        """The groups whose offsets were replaced with the bucket's."""
        return list(json.loads(self._read(_GROUPS)))

    def add_groups(self, groups: Iterable[str]) -> None:
        self._save(_GROUPS, sorted({*self.groups, *groups}))

    def clear_loss(self, partitions: PartitionManager) -> None:
        """Call this after the report. The tails stay while a disk is offline, because it may turn out to be lost."""
        self._save(_LOST, [])
        self._save(_GROUPS, [])
        self._save(_OUTDATED_SHARDS, [])
        if not partitions.data_dirs.offline:
            self._save(_TAILS, [])

    # --- storage ------------------------------------------------------------------------------------------------------
    def _load_rows(self, key: str) -> list[tuple[PartitionId, list[int]]]:
        """A row has a topic id, a partition number, and any offsets."""
        rows = json.loads(self._read(key))
        return [(PartitionId(Uuid.parse(topic_id), number), offsets) for topic_id, number, *offsets in rows]

    def _save_rows(self, key: str, rows: Iterable[tuple[PartitionId, tuple[int, ...]]]) -> None:
        self._save(key, [(str(part.topic_id), part.partition, *offsets) for part, offsets in sorted(rows)])

    def _read(self, key: str) -> str:
        return self._registry.get(key) or "[]"

    def _save(self, key: str, values: Sequence[object]) -> None:
        """An ordinary startup changes nothing, and so writes nothing."""
        if (text := json.dumps(values)) != self._read(key):
            self._registry.put(key, text)

"""Converts the repairs of logs into the corrections with which the logs begin. No I/O."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from tierd.base.ids import PartitionId
from tierd.broker.partitions.log_startup import LogCorrection
from tierd.tiering.model.repairs import Repair, RepairKind


def list_corrections(
    repairs: Iterable[Repair], recovered_ends: Mapping[PartitionId, int]
) -> dict[PartitionId, LogCorrection]:
    """Return how *repairs* change the logs. A log that is behind the bucket needs no correction to follow it."""
    changes: dict[RepairKind, Callable[[LogCorrection, Repair], LogCorrection]] = {
        RepairKind.RAISE_LOG_START: lambda old, repair: replace(old, start=repair.stop),
        RepairKind.REPEAT_ERASURE: lambda old, repair: replace(old, erased_end=repair.start),
        RepairKind.SKIP_OFFSETS: lambda old, repair: replace(old, assigned_end=repair.stop),
        RepairKind.REFETCH_OFFSETS: lambda old, repair: replace(old, fetched_end=repair.stop),
    }
    corrections = {part: LogCorrection(recovered_end=end) for part, end in recovered_ends.items()}
    for repair in repairs:
        if (change := changes.get(repair.kind)) is not None:
            corrections[repair.part] = change(corrections.get(repair.part, LogCorrection()), repair)
    return corrections

"""Resets the group offsets of transactions whose records a startup discards, so that no input is skipped.

The producers are recorded before their logs are discarded, because a later startup would find no divergence. Their
groups are reset before clients connect. Functions raise TierdError or OSError.
"""

import json
from collections.abc import Iterable, Iterator

from tierd.base.errors import CorruptFile
from tierd.base.text import list_some, printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import ResetResult, reset_transactional_offsets
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.startup.repair_reports import report_notes
from tierd.storage.log.log import Log
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs

_KEY = "groups.revert"


def read_producers(registry: Registry) -> set[int]:
    """Return the ids of the producers whose groups are not reset yet."""
    return set(json.loads(registry.get(_KEY) or "[]"))


def record_producers(partitions: PartitionManager, repairs: Iterable[Repair]) -> None:
    """Call this before the DISCARD_LOG *repairs* are applied. Blocking."""
    producer_ids = read_producers(partitions.registry)
    for repair in select_repairs(repairs, RepairKind.DISCARD_LOG):
        if (partition := partitions.by_id(repair.part)) is not None:
            producer_ids |= _list_transactional_producers(partition.log, repair.start)
    if producer_ids:
        partitions.registry.put(_KEY, json.dumps(sorted(producer_ids)))


def _list_transactional_producers(local_log: Log, start: int) -> set[int]:
    """The batches are read because the producer state expires."""
    try:
        return {header.producer_id for header, _ in local_log.batches(start) if header.transactional}
    except CorruptFile, OSError:
        return {producer.producer_id for producer in local_log.producers}


async def reset_offsets(broker: Broker, backups: MetadataBackupClient) -> None:
    """Reset the groups of the recorded producers. Without the bucket, this fails, and so does the startup."""
    parts, partitions = broker.components, broker.partitions
    if not (producer_ids := read_producers(partitions.registry)):
        return
    file = await backups.newest_groups()
    groups = () if file is None else file.groups
    result = await reset_transactional_offsets(producer_ids, groups, parts.coordinator, parts.offsets, partitions)
    report_notes(partitions.repair_log, list(_describe(result)), partitions.clock.now_ms())
    partitions.registry.put(_KEY, "")


def _describe(result: ResetResult) -> Iterator[str]:
    if result.groups:
        names = printable(list_some(sorted(result.groups)))
        yield (
            f"transactions of these groups had records in a discarded log: {names}. They resume at the bucket's "
            "offsets, or by auto.offset.reset where it has none, and may repeat results in other partitions. "
            "Without the write-ahead log, those offsets can already include the input of discarded records; then "
            "rewind the groups, or they skip that input"
        )
    if result.unreadable:
        names = list_some([f"{OFFSETS_TOPIC}-{index}" for index in result.unreadable])
        yield (
            f"cannot check whether the groups in {names} have committed offsets for discarded records. If they use "
            "transactions, reset their offsets, or they may skip input"
        )

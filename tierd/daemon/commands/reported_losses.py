"""Lists and resolves the losses that a startup has reported and that are no gap in a log, for `tierd gaps`."""

import asyncio
from dataclasses import replace

from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.repair_log import ReportedLoss
from tierd.tiering.model.gap_rows import GapRow
from tierd.web.control_socket import Request


def list_reported_losses(partitions: PartitionManager) -> list[GapRow]:
    return [_to_row(loss) for loss in partitions.repair_log.list_losses(partitions.list_topic_ids())]


async def accept_reported_losses(partitions: PartitionManager, request: Request) -> list[GapRow]:
    """Accept the unaccepted losses within the range of *request*, and return them. Raise DiskFull or OSError."""
    start, stop = request["start"], request["stop"]
    async with partitions.changes.lock:
        accepted = [
            replace(loss, why=request["why"], who=request["who"], accepted_ms=partitions.clock.now_ms())
            for loss in partitions.repair_log.list_losses(partitions.list_topic_ids())
            if (loss.topic, loss.accepted_ms) == (request["topic"], None)
            and request["partition"] in (None, loss.partition)
            and (start is None or start <= loss.start)
            and (stop is None or loss.stop <= stop)
        ]
        if accepted and not request.get("dry_run"):
            await asyncio.to_thread(partitions.repair_log.accept, accepted)
    return [_to_row(loss) for loss in accepted]


async def acknowledge_reused_offsets(partitions: PartitionManager, request: Request) -> list[ReportedLoss]:
    """End the reports of reused offsets in the topic of *request*, and return them. Raise DiskFull or OSError."""
    async with partitions.changes.lock:
        ended = [
            loss
            for loss in partitions.repair_log.list_losses(partitions.list_topic_ids())
            if loss.is_reuse and (loss.topic, loss.accepted_ms) == (request["topic"], None)
        ]
        if ended and not request.get("dry_run"):
            await asyncio.to_thread(partitions.repair_log.remove, ended)
    return ended


def _to_row(loss: ReportedLoss) -> GapRow:
    return GapRow(
        topic=loss.topic,
        partition=loss.partition,
        start=loss.start,
        stop=loss.stop,
        accepted=loss.accepted_ms is not None,
        why=loss.why,
        who=loss.who,
        accepted_ms=loss.accepted_ms,
    )

"""The control socket handlers of `tierd gaps`.

The tierer keeps the gaps of archived partitions in the bucket. Those of other partitions are known to this host only.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import asdict, replace

from tierd.base.errors import UsageError
from tierd.base.offset_ranges import uncovered
from tierd.broker.partitions.log_startup import list_logged_gaps
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.repair_log import ReportedLoss
from tierd.daemon.control.context import CommandContext
from tierd.daemon.control_socket import Progress, Request, Response
from tierd.daemon.tierer import messages as m
from tierd.status.stored_problems import LOGGED_GAP_REMEDY
from tierd.storage.view import AcceptedGap
from tierd.tiering.interface.command_results import GapRow, MissingRange, select_ranges, unaccepted_row

_LOST = "the disk lost these offsets, and the partition is not archived"
_LOGGED = f"the disk lost these offsets; {LOGGED_GAP_REMEDY}"


async def list_gaps(context: CommandContext, request: Request, progress: Progress) -> Response:
    return _gap_rows(await _list_all(context))


async def _list_all(context: CommandContext) -> list[GapRow]:
    await context.broker.file_monitor.check_all()
    rows = [] if context.tierer is None else list(await context.call_tierer(m.get_gaps()))
    for partition in context.broker.partitions:
        if _is_local_only(context, partition) and partition.log.gaps:
            rows += (_accepted_row(partition, gap) for gap in partition.log.accepted_gaps)
            rows += (
                unaccepted_row(partition.name.topic, partition.name.partition, lost)
                for lost in _list_unaccepted(partition)
            )
    return _add_reported(rows + _list_logged(context), list_reported_losses(context.broker.partitions))


def _list_logged(context: CommandContext) -> list[GapRow]:
    return [
        unaccepted_row(partition.name.topic, partition.name.partition, MissingRange(*gap, _LOGGED))
        for partition in context.broker.partitions
        for gap in list_logged_gaps(partition)
    ]


def _refuse_logged(context: CommandContext, request: Request) -> None:
    """Raise UsageError if the request includes offsets that the write-ahead log still has."""
    for gap in _list_logged(context):
        is_named = gap.topic == request["topic"] and request["partition"] in (None, gap.partition)
        if is_named and (request["start"] or 0) < gap.stop and gap.start < (request["stop"] or gap.stop):
            where = f"{gap.topic}-{gap.partition}: offsets {gap.start} to {gap.stop - 1}"
            raise UsageError(f"{where} cannot be accepted as lost; {LOGGED_GAP_REMEDY}")


async def accept_gap(context: CommandContext, request: Request, progress: Progress) -> Response:
    """The request is {topic, partition, start, stop, who, why, dry_run, name}. A partition of None means all.

    *name* is the argument that was split into topic and partition, if it may also be the name of a topic.
    """
    if request["partition"] is None:
        return _gap_rows(await _accept_topic(context, request))
    if await _names_only_a_topic(context, request):
        return _gap_rows(await _accept_topic(context, {**request, "topic": request["name"], "partition": None}))
    _refuse_logged(context, request)
    reported = await accept_reported_losses(context.broker.partitions, request)
    try:
        return _gap_rows(_add_reported(list(await _accept_missing(context, request)), reported))
    except UsageError as error:
        if reported:
            return _gap_rows(reported)
        if (name := request.get("name")) is None or context.broker.partitions.topic(name) is None:
            raise
        raise UsageError(f"{error}; for the topic {name}, name each partition, as in {name}-0") from error


async def _names_only_a_topic(context: CommandContext, request: Request) -> bool:
    """Return whether the requested name means a whole topic, although it looks like a partition.

    `logs-7` is partition 7 of `logs` if there is one, even without gaps.
    """
    name, topic = request.get("name"), context.broker.partitions.topic(request["topic"])
    if name is None or (topic is not None and request["partition"] < topic.row.partitions):
        return False
    gaps = await _list_all(context)
    is_partition = any((gap.topic, gap.partition) == (request["topic"], request["partition"]) for gap in gaps)
    return not is_partition and any(gap.topic == name for gap in gaps)


async def _accept_topic(context: CommandContext, request: Request) -> list[GapRow]:
    """The bucket comes first, because the tierer may still refuse a gap."""
    await context.broker.file_monitor.check_all()
    _refuse_logged(context, request)
    name, partitions = request["topic"], context.broker.partitions
    rows = [] if context.tierer is None else list(await _accept_in_bucket(context, request))
    for partition in partitions:
        is_local = partition.name.topic == name and _is_local_only(context, partition)
        if is_local and (_list_unaccepted(partition) or partition.log.accepted_gaps):
            rows += _accept_locally(context, partition, request)
    rows = _add_reported(rows, await accept_reported_losses(partitions, request))
    rows = rows or [gap for gap in list_reported_losses(partitions) if gap.topic == name]
    if not rows:
        raise UsageError(f"{name}: no offsets of a topic of this name are known to be lost; see `tierd gaps list`")
    return rows


def _add_reported(gaps: list[GapRow], reported: Iterable[GapRow]) -> list[GapRow]:
    """The loss of a retired topic is both a gap in the bucket and a reported loss."""
    known = {(gap.topic, gap.partition, gap.start, gap.stop, gap.accepted) for gap in gaps}
    return [
        *gaps,
        *(one for one in reported if (one.topic, one.partition, one.start, one.stop, one.accepted) not in known),
    ]


async def _accept_missing(context: CommandContext, request: Request) -> Iterable[GapRow]:
    partition = context.broker.partitions.get(request["topic"], request["partition"])
    if partition is not None and _is_local_only(context, partition):
        return _accept_locally(context, partition, request)
    return await _accept_in_bucket(context, request)


async def _accept_in_bucket(context: CommandContext, request: Request) -> Iterable[GapRow]:
    place = request["topic"], request["partition"], request["start"], request["stop"]
    dry = bool(request.get("dry_run"))
    return await context.call_tierer(m.accept_gap(*place, who=request["who"], why=request["why"], dry=dry))


async def acknowledge(context: CommandContext, request: Request, progress: Progress) -> Response:
    if not context.mode.writes_bucket:
        raise UsageError("this daemon only reads the bucket; run the command on one that writes it")
    message = m.acknowledge(request["topic"], who=request["who"], why=request["why"], dry=bool(request.get("dry_run")))
    rows, refusal = list[dict[str, object]](), None
    try:
        found = await context.call_tierer(message)
        rows = [*map(asdict, found.notices), *(item.row() for item in found.unverified)]
    except UsageError as error:  # the bucket has no notice
        refusal = error
    for loss in await acknowledge_reused_offsets(context.broker.partitions, request):
        place = {name: getattr(loss, name) for name in ("topic", "topic_id", "partition", "start", "stop")}
        if not any(place.items() <= row.items() for row in rows):  # it may also be an unverified range
            rows.append({**place, "detail": loss.why})
    if refusal is not None and not rows:
        raise refusal
    return Response(rows)


async def vouch(context: CommandContext, request: Request, progress: Progress) -> Response:
    if not context.mode.reads_broker_files:
        raise UsageError("only watch mode has pins")
    found = await context.call_tierer(m.vouch_for_pins(request["topic"], dry=bool(request.get("dry_run"))))
    return Response(list(map(asdict, found)))


def _is_local_only(context: CommandContext, partition: Partition) -> bool:
    return context.mode.owns_logs and (context.tierer is None or not (partition.tiered or partition.copied_to))


def _list_unaccepted(partition: Partition) -> list[MissingRange]:
    local_log = partition.log
    decided = [*local_log.found_gaps, *((gap.start, gap.stop) for gap in local_log.accepted_gaps)]
    return [MissingRange(*span, _LOST) for gap in local_log.gaps for span in uncovered(decided, *gap)]


def _accept_locally(context: CommandContext, partition: Partition, request: Request) -> list[GapRow]:
    """Return the new acceptances, or else the earlier ones. Raise UsageError, DiskFull or OSError."""
    local_log, unaccepted = partition.log, _list_unaccepted(partition)
    earlier = [MissingRange(gap.start, gap.stop, gap.why) for gap in local_log.accepted_gaps]
    missing = sorted((*unaccepted, *earlier), key=lambda lost: lost.start)
    selected = select_ranges(missing, request["start"], request["stop"], str(partition))
    now_ms = context.broker.partitions.clock.now_ms()
    who, why = request["who"], request["why"]
    new = [AcceptedGap(lost.start, lost.stop, who, why, now_ms) for lost in selected if lost in unaccepted]
    if not request.get("dry_run"):
        local_log.accept_gaps(new)
    starts = {lost.start for lost in selected}
    return [_accepted_row(partition, gap) for gap in new or local_log.accepted_gaps if gap.start in starts]


def _accepted_row(partition: Partition, gap: AcceptedGap) -> GapRow:
    return GapRow(topic=partition.name.topic, partition=partition.name.partition, accepted=True, **gap._asdict())


def _gap_rows(gaps: Iterable[GapRow]) -> Response:
    return Response([asdict(row) for row in gaps])


# --- Lists and resolves the losses that a startup has reported and that are no gap in a log, for `tierd gaps`.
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

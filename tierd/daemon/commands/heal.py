"""The control socket handler of `tierd verify --heal`."""

from tierd.base.ids import PartitionId, Uuid
from tierd.daemon.commands.context import CommandContext
from tierd.tierer import messages as m
from tierd.web.control_socket import Progress, Request, Response


async def recheck_ranges(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Make the tierer recheck the offset ranges that `verify --heal` reports, and respond with the segment count.

    The request is {topic_id, partition, ranges: [[start, stop]]}. Without ranges, it concerns the topic's file.
    """
    partition_id = PartitionId(Uuid.parse(str(request["topic_id"])), int(request["partition"]))
    ranges = [(int(start), int(stop)) for start, stop in request["ranges"]]
    if not ranges:
        await context.call_tierer(m.RepairTopicFile(partition_id.topic_id))
    segments = 0
    for start, stop in ranges:
        segments += await context.call_tierer(m.RecheckRange(partition_id, start, stop))
    return Response({"segments": segments})

"""The control socket handler of `tierd retention`."""

from tierd.base.errors import TierdError
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.untiered_retention import expired_segments
from tierd.broker.partitions.partition import Partition
from tierd.config.source_policy import SourcePolicy, list_omitted
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.topics.description import UnknownTopic, group_exempt_topics
from tierd.daemon.topics.source_policies import query_policies
from tierd.tierer import messages as m
from tierd.tiering.retention.preview import RetentionPreview, preview_untiered
from tierd.web.control_socket import Progress, Request, Response

_PARTITIONS_PER_TURN = 100
"""The number of partitions to examine before yielding to the event loop."""


async def preview_retention(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd retention`: preview what is deleted within `within_ms`. The request is {within_ms, topic}."""
    within_ms, topic = int(request["within_ms"]), request.get("topic")
    previews, unread = await _preview_untiered(context, within_ms, topic)
    blocking_reason = None
    if context.tierer is not None:
        unread += await _list_unknown_policies(context, topic)
        reply = await context.call_tierer(m.PreviewRetention(within_ms, topic))
        blocking_reason = reply.blocking_reason
        previews += reply.previews
    if topic is not None and not previews and context.broker.partitions.topic(topic) is None:
        raise UnknownTopic(topic)  # not even a deleted one with remaining objects
    previews.sort(key=lambda preview: (preview.topic, preview.part.partition))
    document = {
        "running": True,
        "now_ms": context.broker.partitions.clock.now_ms(),
        "within_ms": within_ms,
        "trouble": blocking_reason,
        "assumed": None,
        "unread": unread,
        "partitions": [preview.document() for preview in previews],
    }
    return Response(document)


async def _list_unknown_policies(context: CommandContext, only: str | None) -> list[str]:
    partitions, mode = context.broker.partitions, context.broker.settings.mode
    policies = await query_policies(context.tierer, mode)
    rows = (topic.row for topic in partitions.topics() if only in (None, topic.name))
    return list_omitted(group_exempt_topics(rows, partitions.defaults, mode, policies)[SourcePolicy.UNKNOWN])


async def _preview_untiered(
    context: CommandContext, within_ms: int, topic: str | None
) -> tuple[list[RetentionPreview], list[str]]:
    """Return the previews of the partitions that are not tiered, and errors for those that cannot be read."""
    previews, unread = [], []
    async for partition in iter_yielding(list(context.broker.partitions), _PARTITIONS_PER_TURN):
        if topic is not None and partition.name.topic != topic:
            continue
        try:
            previews.append(_preview(context, partition, within_ms))
        except (TierdError, OSError) as error:
            unread.append(f"{partition}: {error}")
    return [preview for preview in previews if preview is not None and not preview.is_empty], unread


def _preview(context: CommandContext, partition: Partition, within_ms: int) -> RetentionPreview | None:
    if partition.is_gone or partition.remote is not None:
        return None
    if context.tierer is not None and partition.tiered:
        return None
    view, now_ms = partition.view(), context.broker.partitions.clock.now_ms()
    expiring = expired_segments(view, now_ms, now_ms + within_ms)
    return preview_untiered(view, expiring, now_ms=now_ms, within_ms=within_ms)

"""The retention preview of a running watch mode daemon, which covers the whole cluster. Event loop only."""

import asyncio
from collections.abc import Iterable
from functools import partial

from tierd.archive.listing.page_loader import PageLoader
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.retention.preview import RetentionPreview, limit_rows, preview_watched
from tierd.watch.watch_tierer import WatchTierer


async def preview_cluster(
    tierer: WatchTierer, topics: Iterable[ArchivedTopic], within_ms: int, only: str | None
) -> tuple[RetentionPreview, ...]:
    """Preview the partitions that this broker leads, and those of the archived *topics* that other brokers lead.

    The other nodes are assumed to have the same settings as this one.
    """
    context, pipeline, inventory = tierer.context, tierer.pipeline, tierer.leadership.inventory
    pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
    found = [row for row in await tierer.retention.preview(within_ms, only) if context.views.get(row.part) is not None]
    in_kafka = {name.topic for led in pipeline.poller.cluster.led_by.values() for name in led}
    in_kafka -= {excluded.topic for excluded in tierer.exclusions.refresh()}
    for topic in topics:
        if only in (None, topic.name) and topic.name in in_kafka:
            now_ms = context.clock.now_ms()
            policy = context.policies.get_last_known(topic.topic_id)
            preview = partial(
                preview_watched, inventory.catalog, topic, context.options.topics, policy, read=pages.read
            )
            rows = await asyncio.to_thread(list, preview(now_ms=now_ms, within_ms=within_ms))
            found += (row for row in rows if not row.is_empty and context.views.get(row.part) is None)
    return limit_rows(found)

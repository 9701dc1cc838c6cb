"""Collects the local and remote records that a change to a topic would delete or evict."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import TierdError
from tierd.broker.partitions.manager import Topic
from tierd.config.topic_settings import TopicSettings
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.retention.change_preview import ChangedLog, ChangePreview, RemovedRange, preview_change

_PARTITIONS_PER_TURN = 50


@dataclass(slots=True)
class Impact:
    """The ranges that a change removes, by partition."""

    deleted: list[RemovedRange] = field(default_factory=list)
    evicted: list[RemovedRange] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    """Why partitions could not be previewed. Unless this is empty, the ranges are incomplete."""


async def find_impact(
    topic: Topic, settings: TopicSettings, tierer: TiererClient | None, *, now_ms: int, delete_all: bool = False
) -> Impact:
    """Preview the topic with *settings*, or its deletion. Event loop thread only."""
    impact = Impact(unknown=[f"partition {n} is offline: {outage.reason}" for n, outage in topic.offline.items()])
    partitions = [topic.partitions[number] for number in sorted(topic.partitions)]
    for at in range(0, len(partitions), _PARTITIONS_PER_TURN):
        await asyncio.sleep(0)
        logs = []
        for partition in partitions[at : at + _PARTITIONS_PER_TURN]:
            try:
                logs.append(ChangedLog(replace(partition.view(), settings=settings), partition.log.active_view()))
            except (TierdError, OSError) as error:
                impact.unknown.append(f"cannot read {partition}: {error}")
        previews: Sequence[ChangePreview]
        if tierer is None or not topic.settings.remote_storage_enable:
            previews = [preview_change(log, (), now_ms=now_ms, delete_all=delete_all) for log in logs]
        else:
            try:
                previews = await tierer.call_while_responsive(m.PreviewChange(tuple(logs), delete_all))
            except TierdError as error:
                impact.unknown.append(str(error))
                break
        impact.deleted += [preview.deleted for preview in previews if preview.deleted is not None]
        impact.evicted += [preview.evicted for preview in previews if preview.evicted is not None]
    return impact

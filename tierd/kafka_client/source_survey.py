"""Reads the extent of a cluster's topics as a mirror would see them, for `tierd doctor` and `tierd plan`."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field

from tierd.kafka_client.source_cluster import (
    FetchedPartition,
    FetchPosition,
    OffsetKind,
    SourceCluster,
    SourcePartition,
)

_SAMPLE_BYTES = 64 * 1024


@dataclass(slots=True)
class TopicSurvey:
    offsets: dict[int, range] = field(default_factory=dict)
    """By partition, from the log start offset to the last stable offset. Unavailable partitions are absent."""
    is_complete: bool = False
    """Whether `offsets` has every partition."""
    fetch_error: int | None = None
    """The error code of a Fetch from the longest partition, or None if none was sent."""
    sample: bytes = b""
    """The first batches of that partition, if they were requested."""


def survey_source(
    properties: Mapping[str, str], is_selected: Callable[[str], bool], *, sample: bool
) -> dict[str, TopicSurvey]:
    """Return the selected topics by name. Blocks. Raises RequestFailed or UsageError."""

    from tierd.kafka_client.batch_client import BatchClient

    async def run() -> dict[str, TopicSurvey]:
        with closing(BatchClient({**properties, "client.rack": ""})) as cluster:  # only leaders are asked
            return await survey_topics(cluster, is_selected, sample=sample)

    return asyncio.run(run())


async def survey_topics(
    cluster: SourceCluster, is_selected: Callable[[str], bool], *, sample: bool
) -> dict[str, TopicSurvey]:
    metadata = await cluster.fetch_metadata()
    topics = {name: topic for name, topic in metadata.topics.items() if is_selected(name) and not topic.is_internal}
    surveys = {name: TopicSurvey() for name in topics}
    led: dict[int, dict[SourcePartition, int | None]] = {}
    for name, topic in topics.items():
        for number, partition in topic.partitions.items():
            if partition.leader is not None:
                led.setdefault(partition.leader, {})[SourcePartition(name, topic.topic_id, number)] = None
    for broker_id, parts in led.items():
        starts = await cluster.list_offsets(broker_id, OffsetKind.LOG_START, parts)
        stops = await cluster.list_offsets(broker_id, OffsetKind.LAST_STABLE, parts)
        for part in parts:
            if (start := starts[part].offset) is not None and (stop := stops[part].offset) is not None:
                surveys[part.topic].offsets[part.partition] = range(start, stop)
    longest = {}
    for name, survey in surveys.items():
        survey.is_complete = len(survey.offsets) == len(topics[name].partitions) > 0
        longest[name] = max(((len(offsets), number) for number, offsets in survey.offsets.items()), default=(0, -1))[1]
    for broker_id, parts in led.items():
        if chosen := {part: surveys[part.topic] for part in parts if part.partition == longest[part.topic]}:
            await _fetch(cluster, broker_id, chosen, sample=sample)
    return surveys


async def _fetch(
    cluster: SourceCluster, broker_id: int, surveys: Mapping[SourcePartition, TopicSurvey], *, sample: bool
) -> None:
    """Fetch the start of each partition in a request of its own or, without *sample*, the ends of all in one."""
    previous: dict[SourcePartition, FetchPosition | None] = {}
    for group in [[part] for part in surveys] if sample else [list(surveys)]:
        spans = {part: surveys[part].offsets[part.partition] for part in group}
        positions = {part: FetchPosition(span.start if sample else span.stop) for part, span in spans.items()}
        result = await cluster.fetch(broker_id, {**previous, **positions}, 0, _SAMPLE_BYTES)
        previous = dict.fromkeys(group)
        for part in group:
            fetched = result.partitions.get(part, FetchedPartition())
            surveys[part].fetch_error, surveys[part].sample = fetched.error, bytes(fetched.records) if sample else b""

"""Reads `__consumer_offsets` as a client, for mirror mode. Its connections are separate from those of the records."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from tierd.base.ids import NO_ID
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.kafka_client.source_cluster import (
    FetchPosition,
    OffsetKind,
    RequestFailed,
    SourceCluster,
    SourcePartition,
    TopicMetadata,
)
from tierd.tiering.commit_history.source import (
    PARTITION_READ_BYTES,
    READ_BYTES,
    LogEnd,
    OffsetsTopicDenied,
    OffsetsTopicState,
)
from tierd.wire.errors import ErrorCode

_ABSENT = TopicMetadata(NO_ID, {})


class FetchedOffsetsTopic:
    """Implements `OffsetsTopicSource`. A broker that fails affects only the partitions that it leads."""

    def __init__(self, properties: Mapping[str, str], get_cluster_id: Callable[[], str | None]) -> None:
        self._properties = properties
        self._client: SourceCluster | None = None
        self._get_cluster_id = get_cluster_id
        self._topic = _ABSENT

    @property
    def _cluster(self) -> SourceCluster:
        assert self._client is not None, "describe() creates it"
        return self._client

    def change_properties(self, properties: Mapping[str, str]) -> None:
        self._properties = properties
        if self._client is not None:
            self._client.change_properties(properties)

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    async def describe(self) -> OffsetsTopicState:
        if self._client is None:
            properties = self._properties
            self._client = await asyncio.to_thread(_create_client, properties)
            if self._properties is not properties:
                self._client.change_properties(self._properties)
        metadata = await self._cluster.fetch_metadata([OFFSETS_TOPIC])
        if metadata.cluster_id != self._get_cluster_id():
            raise RequestFailed(f"another cluster responded: {metadata.cluster_id}")
        self._topic = metadata.topics.get(OFFSETS_TOPIC, _ABSENT)
        _check_permission(self._topic.error)
        partitions = self._topic.partitions
        queries = (self._list_offsets(OffsetKind.HIGH_WATERMARK, *led) for led in self._by_leader(partitions).items())
        ends = {
            number: LogEnd(offset, partitions[number].leader_epoch)
            for offsets in await asyncio.gather(*queries)
            for number, offset in offsets.items()
        }
        return OffsetsTopicState(len(partitions), partitions.keys(), ends)

    async def read(self, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        found: dict[int, memoryview] = {}
        for leader, numbers in self._by_leader(offsets).items():
            with suppress(RequestFailed):
                found |= await self._fetch(leader, {number: offsets[number] for number in numbers})
        return found

    async def confirm_leaders(self) -> set[int]:
        views: dict[int, TopicMetadata] = {}
        confirmed = set()
        for number, partition in self._topic.partitions.items():
            follower = min(set(partition.in_sync) - {partition.leader}, default=None)
            if follower is not None and follower not in views:
                views[follower] = await self._fetch_view(follower)
            seen = partition if follower is None else views[follower].partitions.get(number)
            if seen is not None and (seen.leader, seen.leader_epoch) == (partition.leader, partition.leader_epoch):
                confirmed.add(number)
        if len(confirmed) < len(self._topic.partitions):
            self._cluster.switch_metadata_server()
        return confirmed

    async def _fetch_view(self, broker_id: int) -> TopicMetadata:
        try:
            metadata = await self._cluster.fetch_topics(broker_id, [OFFSETS_TOPIC])
        except RequestFailed:
            return _ABSENT
        return metadata.topics.get(OFFSETS_TOPIC, _ABSENT)

    async def _fetch(self, leader: int, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        positions = {
            self._name(n): (FetchPosition(offset, self._topic.partitions[n].leader_epoch), PARTITION_READ_BYTES)
            for n, offset in offsets.items()
        }
        result = await self._cluster.probe(leader, positions, 0, READ_BYTES)
        found, out_of_range = {}, []
        for part, fetched in result.partitions.items():
            _check_permission(fetched.error)
            if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
                out_of_range.append(part.partition)
            elif not fetched.error:
                found[part.partition] = fetched.records
        starts = await self._list_offsets(OffsetKind.LOG_START, leader, out_of_range) if out_of_range else {}
        if later := {number: start for number, start in starts.items() if start > offsets[number]}:
            found |= await self._fetch(leader, later)
        return found

    async def _list_offsets(self, kind: OffsetKind, leader: int, numbers: Iterable[int]) -> dict[int, int]:
        epochs = {self._name(number): self._topic.partitions[number].leader_epoch for number in numbers}
        try:
            results = await self._cluster.list_offsets(leader, kind, epochs)
        except RequestFailed:
            self._cluster.avoid_metadata_servers([leader])
            return {}
        return {part.partition: at.offset for part, at in results.items() if at.offset is not None and not at.error}

    def _by_leader(self, numbers: Iterable[int]) -> dict[int, list[int]]:
        led = defaultdict(list)
        for number in numbers:
            if (leader := self._topic.partitions[number].leader) is not None:
                led[leader].append(number)
        return led

    def _name(self, number: int) -> SourcePartition:
        return SourcePartition(OFFSETS_TOPIC, self._topic.topic_id, number)


def _create_client(properties: Mapping[str, str]) -> SourceCluster:
    from tierd.kafka_client.batch_client import BatchClient  # loads kio, which the tierer starts without

    return BatchClient(properties)


def _check_permission(error: int) -> None:
    if error == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
        raise OffsetsTopicDenied(f"the Kafka user in mirror.client lacks the Read permission on {OFFSETS_TOPIC}")

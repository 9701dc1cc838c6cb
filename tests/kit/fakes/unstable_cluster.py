"""A Kafka cluster with many partitions, whose brokers respond late, disconnect and change leaders.

Each broker is a `KafkaProxy` that responds to Metadata, ListOffsets and DescribeConfigs itself. The offsets of a
partition follow from its name, so a client in another process can check every result.
"""

import random
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial

from kio.schema.describe_configs.v1 import response as configs
from kio.schema.errors import ErrorCode
from kio.schema.list_offsets.v7 import response as offsets
from kio.schema.metadata.v12 import response as metadata

from kit.fault_injection.kafka_proxy import LIST_OFFSETS, METADATA, kafka_proxy_to

DESCRIBE_CONFIGS = 32
BROKERS = 3
_VERSIONS = {METADATA: (12, 12), LIST_OFFSETS: (7, 7), DESCRIBE_CONFIGS: (1, 1)}
_EARLIEST = -2
_NO_LEADER = -1
_SETTINGS = {"cleanup.policy": "delete", "file.delete.delay.ms": "60000"}


def topic_names(count):
    return [f"topic-{number}" for number in range(count)]


def log_start(topic, partition):
    return 1000 * int(topic.removeprefix("topic-")) + partition


def log_end(topic, partition):
    return log_start(topic, partition) + 1_000_000


class UnstableCluster:
    """It is healthy until `fault_rate` is raised. The hooks run in the threads of the proxies."""

    def __init__(self, proxies, topics, partitions, seed):
        self.proxies = proxies
        """By broker id."""
        self.bootstrap = ",".join(proxy.address for proxy in proxies)
        self.fault_rate = 0.0
        """The share of the requests that are delayed or dropped, or that start an election."""
        self.max_delay_s = 0.0
        self.counts = Counter()
        self._rng = random.Random(seed)
        self._partitions = {
            topic: [_place(number, number % BROKERS, epoch=0) for number in range(partitions)]
            for topic in topic_names(topics)
        }
        for node, proxy in enumerate(proxies):
            proxy.responders[METADATA] = self._describe_topics
            proxy.responders[LIST_OFFSETS] = partial(self._list_offsets, node)
            proxy.responders[DESCRIBE_CONFIGS] = self._describe_configs

    def elect(self, topic, partition, leader):
        """With a *leader* of None, the partition is offline."""
        epoch = self._partitions[topic][partition].leader_epoch + 1
        self._partitions[topic][partition] = _place(partition, _NO_LEADER if leader is None else leader, epoch)

    def _inject_fault(self, api):
        self.counts[f"{api} requests"] += 1
        if self._rng.random() >= self.fault_rate:
            return
        fault = self._rng.choice(["delays", "disconnects", "elections"])
        self.counts[f"{api} {fault}"] += 1
        if fault == "delays":
            time.sleep(self._rng.uniform(0, self.max_delay_s))
        elif fault == "disconnects":
            raise ConnectionError("the broker drops the connection")
        else:
            topic = self._rng.choice(list(self._partitions))
            partition = self._rng.randrange(len(self._partitions[topic]))
            self.elect(topic, partition, self._rng.choice([None, *range(BROKERS)]))

    def _describe_topics(self, request):
        self._inject_fault("Metadata")
        names = self._partitions if request.topics is None else [topic.name for topic in request.topics]
        brokers = [
            metadata.MetadataResponseBroker(node_id=node, host="127.0.0.1", port=proxy.port, rack=None)
            for node, proxy in enumerate(self.proxies)
        ]
        topics = [
            metadata.MetadataResponseTopic(
                error_code=ErrorCode.none,
                name=name,
                topic_id=uuid.uuid5(uuid.NAMESPACE_OID, name),
                partitions=tuple(self._partitions[name]),
            )
            for name in names
        ]
        return metadata.MetadataResponse(
            throttle_time=timedelta(0),
            brokers=tuple(brokers),
            cluster_id="unstable",
            controller_id=0,
            topics=tuple(topics),
        )

    def _list_offsets(self, node, request):
        self._inject_fault("ListOffsets")
        topics = [
            offsets.ListOffsetsTopicResponse(
                name=topic.name, partitions=tuple(self._find_offset(node, topic.name, row) for row in topic.partitions)
            )
            for topic in request.topics
        ]
        return offsets.ListOffsetsResponse(throttle_time=timedelta(0), topics=tuple(topics))

    def _find_offset(self, node, topic, row):
        number = row.partition_index
        placement = self._partitions[topic][number]
        if placement.leader_id != node:
            error = ErrorCode.not_leader_or_follower
            return offsets.ListOffsetsPartitionResponse(partition_index=number, error_code=error)
        return offsets.ListOffsetsPartitionResponse(
            partition_index=number,
            error_code=ErrorCode.none,
            offset=log_start(topic, number) if row.timestamp == _EARLIEST else log_end(topic, number),
            leader_epoch=placement.leader_epoch,
        )

    def _describe_configs(self, request):
        self._inject_fault("DescribeConfigs")
        entries = tuple(
            configs.DescribeConfigsResourceResult(
                name=name, value=value, read_only=False, config_source=1, is_sensitive=False, synonyms=()
            )
            for name, value in _SETTINGS.items()
        )
        results = [
            configs.DescribeConfigsResult(
                error_code=ErrorCode.none,
                error_message=None,
                resource_type=resource.resource_type,
                resource_name=resource.resource_name,
                configs=entries,
            )
            for resource in request.resources
        ]
        return configs.DescribeConfigsResponse(throttle_time=timedelta(0), results=tuple(results))


def _place(partition, leader, epoch):
    return metadata.MetadataResponsePartition(
        error_code=ErrorCode.leader_not_available if leader == _NO_LEADER else ErrorCode.none,
        partition_index=partition,
        leader_id=leader,
        leader_epoch=epoch,
        replica_nodes=(),
        isr_nodes=(),
        offline_replicas=(),
    )


@contextmanager
def unstable_cluster(address, *, topics, partitions, seed=0) -> Iterator[UnstableCluster]:
    """The broker at *address* responds to all other requests. Each topic has *partitions*."""
    with ExitStack() as stack:
        proxies = [stack.enter_context(kafka_proxy_to(address, _VERSIONS)) for _ in range(BROKERS)]
        yield UnstableCluster(proxies, topics, partitions, seed)

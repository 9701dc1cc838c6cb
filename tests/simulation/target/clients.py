"""Connects `tierd replay` to a `TargetCluster`, in place of librdkafka and the producer's sockets."""

import asyncio
import zlib
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace

from confluent_kafka import TIMESTAMP_CREATE_TIME, IsolationLevel, KafkaError, KafkaException, Uuid
from confluent_kafka.admin import ConfigResource, ConfigSource, OffsetSpec

from simulation.kafka.formats import Batch, Record
from simulation.kernel import kernel
from simulation.target.cluster import CLUSTERS
from tierd.kafka_client import admin
from tierd.kafka_client.cluster_requests import GroupListing
from tierd.kafka_client.producer import CoordinatorResult, ProducerClient, ProduceResult
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.recovery.replay import planner, schema_logs, target_cluster, writer

_MAX_LATE_S = 3


def connect():
    """Any other address keeps the admin client that it has."""
    create_other = admin.AdminClient

    def create_admin(properties):
        return (_Admin if properties["bootstrap.servers"] in CLUSTERS else create_other)(properties)

    admin.AdminClient = create_admin
    target_cluster.Consumer = _Consumer
    target_cluster.Producer = _PlainProducer
    target_cluster.ClusterRequests = _Requests
    writer.ProducerClient = _ProducerClient
    schema_logs.classify_record = lambda *_: schema_logs.SchemaLogKind.HISTORY
    planner.find_schema_logs = _find_schema_logs


def is_schema_log(topic_id):
    """The workloads write no schemas, so the records of half of the topics count as those of a schema history."""
    return zlib.crc32(str(topic_id).encode()) % 2 == 0


def _find_schema_logs(archive, plans):
    chosen = {name: plan for name, plan in plans.items() if is_schema_log(archive.topic(name).topic_id)}
    return schema_logs.find_schema_logs(archive, chosen)


class _Client:
    def __init__(self, properties):
        self._cluster = CLUSTERS[properties["bootstrap.servers"]]

    def list_topics(self, *_):
        pass

    def _request(self, respond, *arguments):
        """Return a completed future."""
        kernel.sleep(self._cluster.rng.uniform(0.001, 0.005))
        future = Future()
        try:
            future.set_result(respond(*arguments))
        except KafkaException as error:
            future.set_exception(error)
        return future

    def _find(self, name):
        if name not in self._cluster.topics:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        return self._cluster.topics[name]


class _Admin(_Client):
    def poll(self, _):
        pass

    def describe_cluster(self, **_):
        return self._request(lambda: SimpleNamespace(cluster_id="target", nodes=[SimpleNamespace(id=1)]))

    def describe_topics(self, topics, **_):
        def describe(name):
            topic = self._find(name)
            placements = [SimpleNamespace(replicas=[1])] * len(topic.partitions)
            return SimpleNamespace(topic_id=Uuid(1, topic.number), partitions=placements)

        return {name: self._request(describe, name) for name in topics.topic_names}

    def describe_configs(self, resources, **_):
        def describe(resource):
            settings = self._find(resource.name).settings if resource.restype == ConfigResource.Type.TOPIC else {}
            return {
                name: SimpleNamespace(value=value, source=ConfigSource.DYNAMIC_TOPIC_CONFIG)
                for name, value in settings.items()
            }

        return {resource: self._request(describe, resource) for resource in resources}

    def create_topics(self, topics, *, validate_only, **_):
        def create(topic):
            if topic.topic in self._cluster.topics:
                raise KafkaException(KafkaError(KafkaError.TOPIC_ALREADY_EXISTS))
            if not validate_only:
                self._cluster.create_topic(topic.topic, topic.num_partitions, dict(topic.config))
                kernel.step()

        return {topic.topic: self._request(create, topic) for topic in topics}

    def incremental_alter_configs(self, resources, *, validate_only, **_):
        def alter(resource):
            topic = self._find(resource.name)
            changed = topic.settings | {entry.name: entry.value for entry in resource.incremental_configs}
            if not validate_only:
                topic.settings = {name: value for name, value in changed.items() if value is not None}

        return {resource: self._request(alter, resource) for resource in resources}

    def list_offsets(self, specs, isolation_level, **_):
        def find(name):
            partition = self._find(name.topic).partitions[name.partition]
            end = partition.last_stable if isolation_level == IsolationLevel.READ_COMMITTED else partition.end
            return SimpleNamespace(offset=0 if specs[name] is OffsetSpec.earliest() else end)

        return {name: self._request(find, name) for name in specs}

    def describe_consumer_groups(self, groups, **_):
        return {group: self._request(lambda: SimpleNamespace(members=[])) for group in groups}

    def alter_consumer_group_offsets(self, requests, **_):
        def commit(request):
            kernel.step()
            offsets = {(item.topic, item.partition): item.offset for item in request.topic_partitions}
            self._cluster.group_offsets[request.group_id] |= offsets
            kernel.step()
            return request

        return {request.group_id: self._request(commit, request) for request in requests}

    def fetch_group_offsets(self, groups):
        offsets = self._cluster.group_offsets
        return {group: [(*place, offset, None) for place, offset in offsets[group].items()] for group in groups}


class _Requests(_Client):
    """No group of the target has members."""

    def __init__(self, properties, _timeout_s):
        super().__init__(properties)

    def list_groups(self):
        return GroupListing({})


class _Consumer(_Client):
    """It reads what is committed when the partitions are assigned."""

    def assign(self, names):
        self._messages = []
        for name in names:
            partition = self._find(name.topic).partitions[name.partition]
            records = partition.read_committed(partition.last_stable)
            self._messages += [_Message(name, record) for record in records if record.offset >= name.offset]
            end = Record(partition.last_stable, 0, None, None)
            self._messages.append(_Message(name, end, KafkaError(KafkaError._PARTITION_EOF)))

    def poll(self, timeout_s):
        return self._messages.pop(0) if self._messages else kernel.sleep(timeout_s)

    def pause(self, names):
        paused = {(name.topic, name.partition) for name in names}
        self._messages = [item for item in self._messages if (item.topic(), item.partition()) not in paused]

    def close(self):
        pass


class _Message:
    def __init__(self, name, record, error=None):
        self.topic = lambda: name.topic
        self.partition = lambda: name.partition
        self.offset = lambda: record.offset
        self.timestamp = lambda: (TIMESTAMP_CREATE_TIME, record.timestamp_ms)
        self.key = lambda: record.key
        self.value = lambda: record.value
        self.error = lambda: error


class _PlainProducer(_Client):
    def produce(self, topic, value, key, partition, on_delivery):
        batch = Batch(base=0, stop=1, leader_epoch=0, records=(Record(0, 0, key, value),), max_timestamp_ms=0)
        self._request(self._find(topic).partitions[partition].append, batch)
        on_delivery(None, None)


class _ProducerClient(ProducerClient):
    """Requests may overtake each other, as they do after a connection has failed."""

    def __init__(self, properties):
        super().__init__(properties)
        self._cluster = CLUSTERS[properties["bootstrap.servers"]]

    async def fetch_metadata(self, names=None):
        pass

    def round_trip_s(self, broker_id):
        return 0.005

    def find_leader(self, topic, partition):
        return 1

    async def find_coordinator(self, transactional_id, lane):
        return _Coordinator(self._cluster, transactional_id, self.travel)

    async def produce(self, broker_id, lane, transactional_id, batches):
        def append():
            results = {}
            for topic, rows in batches.items():
                for partition, header, records in rows:
                    error, base = self._cluster.produce(transactional_id, topic, partition, header + records)
                    results[topic, partition] = ProduceResult(error, base)
            return results

        return await self.travel(append)

    async def travel(self, effect):
        """Run *effect* when the request arrives, even if its sender has died."""
        rng = self._cluster.rng
        fault = rng.choice(["failed", "response lost", "late"]) if rng.random() < self._cluster.failure_rate else None
        results = []
        if fault != "failed":
            arrival_s = rng.uniform(0, _MAX_LATE_S) if fault == "late" else 0.002
            kernel.call_later(arrival_s, lambda: results.append(effect()))
        kernel.step()
        await asyncio.sleep(0.005)
        if fault:
            raise RequestFailed(f"simulated fault: {fault}")
        return results[0]


class _Coordinator:
    def __init__(self, cluster, transactional_id, travel):
        self._cluster, self._id, self._travel = cluster, transactional_id, travel

    async def init_producer_id(self, producer_id, epoch, timeout_ms):
        return _to_result(*await self._travel(partial(self._cluster.init_producer, self._id, timeout_ms, epoch)))

    async def allocate_producer_id(self):
        return _to_result(*await self._travel(self._cluster.allocate_producer_id))

    async def add_partitions(self, producer_id, epoch, partitions):
        places = [(topic, number) for topic, numbers in partitions.items() for number in numbers]
        add = partial(self._cluster.add_to_transaction, self._id, producer_id, epoch, places)
        return _to_result(await self._travel(add))

    async def end_transaction(self, producer_id, epoch, *, is_commit):
        end = partial(self._cluster.end_transaction, self._id, producer_id, epoch, commit=is_commit)
        return _to_result(await self._travel(end))


def _to_result(error, *producer):
    return CoordinatorResult({int(error): ""} if error else {}, *producer)

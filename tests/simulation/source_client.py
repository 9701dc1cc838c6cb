"""The `SourceCluster` of a simulated mirror. It answers from the Kafka model as a broker answers a consumer."""

import asyncio
from dataclasses import dataclass
from functools import cache
from itertools import islice

from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from tierd.base.ids import NO_ID, Uuid
from tierd.daemon import mirroring
from tierd.kafka_client import batch_client
from tierd.kafka_client.source_cluster import (
    AbortedTransaction,
    Broker,
    ClusterMetadata,
    EpochOffset,
    FetchedPartition,
    FetchResult,
    OffsetKind,
    PartitionMetadata,
    RequestFailed,
    TopicMetadata,
)
from tierd.mirror import fetch_limits
from tierd.mirror.topic_identity import _history_ids

_OFFSET_OUT_OF_RANGE, _UNKNOWN_TOPIC, _LEADER_NOT_AVAILABLE, _NOT_LEADER = 1, 3, 5, 6
_FENCED_LEADER_EPOCH, _UNKNOWN_LEADER_EPOCH, _OFFSET_NOT_AVAILABLE, _UNKNOWN_TOPIC_ID = 74, 75, 78, 100
_TOPIC_AUTHORIZATION_FAILED = 29
_POLL_S = 0.25


@dataclass
class Network:
    """How the source behaves in one seed."""

    checks_fetch_epoch: bool = True
    """Whether a Fetch response reports a diverging epoch, as from version 12 on."""
    preferred_replica: int | None = None
    """The broker in the mirror's rack."""
    max_batches: int = 1000
    """For one partition in one response."""
    reaches_isolated: bool = False
    """Whether the mirror reaches a broker that is cut off from the controller, and so has stale metadata."""
    slow_rate: float = 0
    failure_rate: float = 0
    switch_rate: float = 0
    """How often a metadata request goes to another broker than the last one."""
    is_down: bool = False
    is_throttled: bool = False
    """Whether the mirror exceeds its quota. The responses of a fetch session then have no partitions."""
    responses_left: int | None = None
    """The source becomes unreachable after this many more Fetch responses with records."""
    is_remote_tier_slow: bool = False
    """Whether reads from Kafka's remote tier time out. A broker then responds without records and without an error."""
    transfer_ms: int = 0
    """How long a Fetch response with records takes to arrive. A long time makes the mirror open more lanes."""
    max_extra_lanes: int = 100
    """The source refuses further connections."""

    @classmethod
    def choose(cls, rng, cluster):
        return cls(
            checks_fetch_epoch=rng.random() < 0.8,
            preferred_replica=rng.choice([*cluster.brokers]) if rng.random() < 0.2 else None,
            max_batches=rng.choice([1, 3, 1000]),
            reaches_isolated=rng.random() < 0.5,
            switch_rate=rng.choice([0, 0.5]),
            slow_rate=rng.choice([0, 0.02]),
            failure_rate=rng.choice([0, 0.02]),
            transfer_ms=rng.choice([0, 100]),
            max_extra_lanes=rng.choice([1, 100]),
        )


def connect_source(cluster, network, rng):
    batch_client.BatchClient = lambda _: SourceClient(cluster, network, rng)
    fetch_limits._MIN_MEASURED_BYTES = 1
    mirroring._MIN_TOTAL_LAG_OFFSETS = mirroring._MIN_FETCHED_BYTES = mirroring._MIN_UNFINISHED_BYTES = 1
    fetch_limits._read_cpu_ms = lambda: 0


@cache
def list_history_ids(source_id):
    """Return the ids that `tierd refetch` gives to the histories of a topic."""
    return [str(topic_id) for topic_id in islice(_history_ids(Uuid.parse(source_id)), 30)]


class _Rejected(Exception):
    """Has the error code for one partition."""


class SourceClient:
    def __init__(self, cluster, network, rng):
        self._cluster, self._network, self._rng = cluster, network, rng
        self._sessions = {}
        self._responses = {}
        """The last state of each session's partitions. A broker omits those that have not changed."""
        self._fetching = set()
        self._extra_lanes = set()
        self._metadata_servers = list(cluster.brokers)
        self._listed_brokers = ()
        self.rack = "" if network.preferred_replica is None else "near"

    def close(self):
        pass

    async def fetch_metadata(self, names=None):
        await self._travel()
        if self._rng.random() < self._network.switch_rate:
            self.switch_metadata_server()
        self._metadata_servers.sort(key=self._is_reachable, reverse=True)
        if not self._is_reachable(self._metadata_servers[0]):
            raise RequestFailed("cannot connect to any broker")
        broker = self._cluster.brokers[self._metadata_servers[0]]
        if names is None:
            names = [name for name in broker.topics if not self._cluster.is_hidden(name)]
        metadata = await self._describe(broker, names)
        self._listed_brokers = metadata.brokers
        return metadata

    def switch_metadata_server(self):
        self._metadata_servers.append(self._metadata_servers.pop(0))

    def avoid_metadata_servers(self, broker_ids):
        self._metadata_servers.sort(key=lambda broker_id: broker_id in broker_ids)

    async def fetch_topics(self, broker_id, names):
        await self._travel()
        return await self._describe(self._connect(broker_id), names)

    async def _describe(self, broker, names):
        brokers = {n: other for n, other in self._cluster.brokers.items() if other.is_connected or other is broker}
        topics = dict.fromkeys(names, TopicMetadata(NO_ID, {}, error=_UNKNOWN_TOPIC))
        for topic in (broker.topics[name] for name in names if name in broker.topics):
            partitions = {}
            for partition in topic.partitions:
                partition.is_listed = True
                leader, epoch, in_sync = partition.known[broker.id]
                leader, error = (leader, 0) if leader in brokers else (None, _LEADER_NOT_AVAILABLE)
                partitions[partition.number] = PartitionMetadata(leader, epoch, error, tuple(sorted(in_sync)))
            topics[topic.name] = TopicMetadata(Uuid.parse(topic.id), partitions, topic.is_internal)
        for name in filter(self._cluster.is_hidden, names):
            topics[name] = TopicMetadata(NO_ID, {}, error=_TOPIC_AUTHORIZATION_FAILED)
        await self._travel()
        return ClusterMetadata(self._cluster.id, {n: Broker("127.0.0.1", n) for n in brokers}, topics)

    async def list_offsets(self, broker_id, kind, partitions):
        def list_offset(name, current_epoch):
            replica, state = self._find(broker_id, name, current_epoch, needs_leader=True)
            if kind is OffsetKind.LOCAL_START:
                return EpochOffset(replica.local_start)
            if kind is OffsetKind.LOG_START:
                return EpochOffset(replica.log_start, replica.epochs[0][0])
            if replica.high_watermark < replica.epochs[-1][1]:  # KIP-207
                raise _Rejected(_OFFSET_NOT_AVAILABLE)
            offset = replica.last_stable if kind is OffsetKind.LAST_STABLE else replica.high_watermark
            return EpochOffset(offset, state.epoch)

        return await self._query(broker_id, partitions, list_offset)

    async def probe(self, broker_id, partitions, max_wait_ms, max_bytes):
        def read(name, query):
            return self._read(broker_id, name, query[0], is_probe=True)

        found = await self._query(broker_id, partitions, read)
        return FetchResult(found, checks_epochs=self._network.checks_fetch_epoch)

    async def describe_configs(self, broker_id, topics, names):
        await self._travel()
        known = self._connect(broker_id).topics
        retention = {"delete.retention.ms": str(self._cluster.delete_retention_ms)}
        return {name: known[name].settings | retention for name in topics if name in known}

    async def open_lane(self, broker_id, lane):
        await self._travel()
        self._connect(broker_id)
        if len(self._extra_lanes) >= self._network.max_extra_lanes:
            kernel.count("fetch lane refused")
            raise RequestFailed("the broker closed the connection")
        kernel.count("fetch lane opened")
        self._extra_lanes.add((broker_id, lane))

    async def close_lane(self, broker_id, lane):
        key = broker_id, lane
        assert key not in self._fetching, f"lane {key} is closed during a fetch"
        kernel.count("fetch lane closed")
        self._extra_lanes.discard(key)
        self._sessions.pop(key, None)

    async def fetch(self, broker_id, changes, max_wait_ms, max_bytes, lane=0):
        key = broker_id, lane
        assert lane == 0 or key in self._extra_lanes, f"lane {key} is not open"
        assert key not in self._fetching, f"two concurrent fetches in lane {key}"
        session = {**self._sessions.get(key, {}), **changes}
        session = self._sessions[key] = {name: at for name, at in session.items() if at is not None}
        self._fetching.add(key)
        known = {name: old for name, old in self._responses.pop(key, {}).items() if name not in changes}
        try:
            await self._travel()
            if self._network.is_throttled:
                await asyncio.sleep(max_wait_ms / 1000)
                return FetchResult({}, throttle_ms=max_wait_ms)
            deadline_ms = kernel.now_ms + max_wait_ms
            while True:
                self._connect(broker_id)
                found = {name: self._read(broker_id, name, position) for name, position in session.items()}
                served = [self._find_partition(broker_id, name) for name in found if not found[name].error]
                for partition in served:
                    partition.fetched_ms = kernel.now_ms
                if not found or kernel.now_ms >= deadline_ms or any(map(_ends_wait, found.values())):
                    break
                await asyncio.sleep(_POLL_S)
            for partition in served:
                partition.answered_ms = kernel.now_ms
            for name in (name for name, response in found.items() if _ends_wait(response)):
                _record(broker_id, "fetch", name, session[name], found[name])
            has_records = any(response.records for response in found.values())
            if self._network.responses_left and has_records:
                self._network.responses_left -= 1
            await self._travel()
            if transfer_ms := self._network.transfer_ms * has_records:
                await asyncio.sleep(transfer_ms / 1000)
            self._responses[key] = found
            changed = {name: new for name, new in found.items() if _ends_wait(new) or new != known.get(name)}
            return FetchResult(changed, transfer_ms=transfer_ms)
        finally:
            self._fetching.remove(key)

    def _read(self, broker_id, name, position, *, is_probe=False):
        try:
            self._authorize_read(name.topic)
            replica, state = self._find(broker_id, name, position.current_leader_epoch, needs_leader=False)
        except _Rejected as error:
            return FetchedPartition(error.args[0])
        offset, last_epoch, preferred = position.offset, position.last_fetched_epoch, self._network.preferred_replica
        ends = FetchedPartition(0, replica.high_watermark, replica.last_stable, replica.log_start)
        if state.leader == broker_id != preferred and preferred in state.in_sync and not is_probe:
            follower = self._find_partition(broker_id, name).replicas.get(preferred)
            if follower is not None and follower.log_start <= offset <= follower.end:
                return ends._replace(preferred_read_replica=preferred)
        if last_epoch is not None and self._network.checks_fetch_epoch and offset >= replica.log_start:
            end = _find_epoch_end(replica, last_epoch)
            if end.offset is None:
                return FetchedPartition(_OFFSET_OUT_OF_RANGE)
            if end.leader_epoch < last_epoch or end.offset < offset:
                return ends._replace(diverging_epoch=end)
        if not replica.log_start <= offset <= replica.end:
            return FetchedPartition(_OFFSET_OUT_OF_RANGE)
        if offset < replica.local_start and self._network.is_remote_tier_slow:
            kernel.count("Fetch response without records")
            return ends
        limit = ends.high_watermark if is_probe else ends.last_stable_offset
        if not (batches := _list_batches(replica, offset, limit)[: self._network.max_batches]):
            return ends
        stop = batches[-1].stop + self._rng.choice([0, 10])  # a broker takes this bound from its offset index
        aborted = [
            AbortedTransaction(entry.producer_id, entry.first_offset)
            for segment in replica.all_segments
            for entry in segment.aborted
            if entry.marker_offset >= offset and entry.first_offset < stop
        ]
        return ends._replace(records=memoryview(bytearray().join(batch.raw for batch in batches)), aborted=aborted)

    async def _query(self, broker_id, partitions, find):
        await self._travel()
        self._connect(broker_id)
        found = {}
        for name, query in partitions.items():
            try:
                found[name] = find(name, query)
            except _Rejected as error:
                found[name] = EpochOffset(None, error=error.args[0])
            _record(broker_id, find.__name__, name, query, found[name])
        await self._travel()
        return found

    def _authorize_read(self, topic):
        if topic in self._cluster.denied:
            raise _Rejected(_TOPIC_AUTHORIZATION_FAILED)

    def _find_partition(self, broker_id, name):
        if self._cluster.is_hidden(name.topic):
            raise _Rejected(_TOPIC_AUTHORIZATION_FAILED)
        topic = self._cluster.brokers[broker_id].topics.get(name.topic)
        if topic is None or topic.id != str(name.topic_id):
            raise _Rejected(_UNKNOWN_TOPIC_ID)
        if name.partition >= len(topic.partitions):
            raise _Rejected(_UNKNOWN_TOPIC)
        return topic.partitions[name.partition]

    def _find(self, broker_id, name, current_epoch, *, needs_leader):
        """Return the broker's replica, and who it believes to be the leader."""
        partition = self._find_partition(broker_id, name)
        if broker_id not in partition.replicas:
            raise _Rejected(_NOT_LEADER)
        state = partition.known[broker_id]
        if current_epoch not in (None, state.epoch):
            raise _Rejected(_FENCED_LEADER_EPOCH if current_epoch < state.epoch else _UNKNOWN_LEADER_EPOCH)
        if needs_leader and state.leader != broker_id:
            raise _Rejected(_NOT_LEADER)
        return partition.replicas[broker_id], state

    def _connect(self, broker_id):
        if broker_id not in self._listed_brokers or not self._is_reachable(broker_id):
            raise RequestFailed(f"cannot connect to broker {broker_id}")
        return self._cluster.brokers[broker_id]

    def _is_reachable(self, broker_id):
        network, broker = self._network, self._cluster.brokers[broker_id]
        if network.is_down or network.responses_left == 0:
            return False
        return broker.is_connected or (broker.is_running and network.reaches_isolated)

    async def _travel(self):
        rng, network = self._rng, self._network
        await asyncio.sleep(rng.uniform(0.001, 3 if rng.random() < network.slow_rate else 0.005))
        if rng.random() < network.failure_rate:
            raise RequestFailed("simulated fault: the connection was closed")


def _record(broker_id, operation, name, query, response):
    if isinstance(response, FetchedPartition):
        batches = decode_batches(bytes(response.records))
        response = response._replace(records=[(batch.base, batch.stop, batch.leader_epoch) for batch in batches])
    kernel.record(f"broker {broker_id}", f"{operation} {name} {query}: {tuple(response)}", "detail")


def _ends_wait(response):
    return bool(response.error or response.records or response.diverging_epoch or response.preferred_read_replica)


def _list_batches(replica, offset, limit):
    """A fetch reads from one segment."""
    if offset >= limit:
        return []
    segments = ([batch for batch in segment.batches if batch.stop > offset] for segment in replica.all_segments)
    return [batch for batch in next(filter(None, segments), []) if batch.stop <= limit]


def _find_epoch_end(replica, epoch):
    """A broker reports no offset for an epoch above all that it knows."""
    if not replica.epochs or epoch > replica.epochs[-1][0]:
        return EpochOffset(None)
    return EpochOffset(*reversed(replica.find_epoch_end(epoch)))

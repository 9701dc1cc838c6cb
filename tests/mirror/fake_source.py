"""A source cluster in memory, with Kafka's rules for sessions, size limits, leader epochs and followers."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.source_cluster import (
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
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import encode_batch, set_log_append_time
from tierd.storage.format.batch_header import DELETE_HORIZON, parse_header
from tierd.storage.format.records import Record

PARTITION_MAX_BYTES = 100_000


def encode_cleaned_tombstone(offset, written_ms, horizon_ms):
    raw = bytearray(encode_batch([Record(offset, horizon_ms, b"k", None)], attributes=DELETE_HORIZON))
    set_log_append_time(raw, 0, written_ms)
    return bytes(raw)


@dataclass
class SourceLog:
    leader: int = 1
    epoch: int = 0
    start: int = 0
    end: int = 0
    batches: list = field(default_factory=list)
    epoch_ends: dict = field(default_factory=dict)
    follower: int | None = None
    """The preferred read replica."""
    follower_end: int | None = None
    high_watermark: int | None = None
    last_stable: int | None = None
    is_follower_in_sync: bool = True
    local_start: int = 0
    """Reads of the offsets below it, which are in tiered storage, time out."""

    def produce(self, *values, timestamp_ms=1_700_000_000_000):
        records = [Record(self.end + n, timestamp_ms, b"k", value) for n, value in enumerate(values)]
        self.batches.append(encode_batch(records, leader_epoch=self.epoch))
        self.end += len(values)

    def elect(self, leader, end=None):
        """With *end*, the election is unclean."""
        self.leader, self.epoch, self.end = leader, self.epoch + 1, self.end if end is None else end
        self.epoch_ends[self.epoch - 1] = self.end
        self.batches = [raw for raw in self.batches if parse_header(raw).next_offset <= self.end]

    def get_offset(self, kind):
        end = self.high_watermark or self.end
        if kind is OffsetKind.LOCAL_START:
            return max(self.start, self.local_start)
        return {OffsetKind.LOG_START: self.start, OffsetKind.LAST_STABLE: self.last_stable or end}.get(kind, end)

    def read(self, offset, stop, max_bytes, is_first):
        found = b""
        for raw in self.batches if offset >= self.local_start else ():
            if offset < parse_header(raw).next_offset <= stop:
                if len(found) + len(raw) > max_bytes and (found or not is_first):
                    break
                found += raw
        return found


class FakeSource:
    def __init__(self, has_ids=True):
        self.has_ids = has_ids
        self.cluster_id = "source"
        self.brokers = [1, 2, 3]
        self.down = set()
        self.hanging = set()
        """The brokers whose requests time out."""
        self.topics = {}
        self.denied = set()
        self.unreadable = set()
        self.config = {"cleanup.policy": "compact,delete", "delete.retention.ms": "86400000"}
        """The settings of all topics, or None if DescribeConfigs is denied."""
        self.serves_in_key_order = False
        self.probe_delay_s = 0
        self.stale = {}
        """The topics that a broker reports instead of the current ones."""
        self.fenced = set()
        """The brokers that no other broker lists."""
        self.requests = Counter()
        self.bytes_by_broker = Counter()
        self.changes = 0
        self._created = 0
        self._sessions = defaultdict(dict)
        self._reported = {}

    def create(self, name, partitions=1):
        self._created += 1
        topic_id = Uuid(self._created.to_bytes(16)) if self.has_ids else NO_ID
        self.topics[name] = topic_id, [SourceLog() for _ in range(partitions)]
        return self.topics[name][1]

    def describe(self):
        return {
            name: TopicMetadata(
                topic_id,
                {
                    n: PartitionMetadata(log.leader, log.epoch, in_sync=(1, 2, 3) if log.is_follower_in_sync else (1,))
                    for n, log in enumerate(logs)
                },
            )
            for name, (topic_id, logs) in self.topics.items()
        }

    async def _request(self, kind, broker_id):
        self.requests[kind] += 1
        await asyncio.sleep(0.001)
        if broker_id in self.hanging:
            await asyncio.sleep(30)
        if broker_id in self.down | self.hanging:
            raise RequestFailed(f"broker {broker_id} is down")

    def switch_metadata_server(self):
        self.brokers.append(self.brokers.pop(0))

    def avoid_metadata_servers(self, broker_ids):
        self.brokers.sort(key=lambda broker_id: broker_id in broker_ids)

    def _metadata(self, broker_id, topics):
        members = (n for n in self.brokers if n == broker_id or n not in self.fenced)
        return ClusterMetadata(self.cluster_id, {n: Broker("localhost", n) for n in members}, topics)

    async def fetch_metadata(self):
        broker_id = next((n for n in self.brokers if n not in self.down), 1)
        await self._request("metadata", broker_id)
        topics = self.stale.get(broker_id, self.describe())
        return self._metadata(broker_id, {name: topic for name, topic in topics.items() if name not in self.denied})

    async def fetch_topics(self, broker_id, names):
        await self._request("topics", broker_id)
        topics = dict.fromkeys(names, TopicMetadata(NO_ID, {}, error=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION))
        topics |= self.stale.get(broker_id, self.describe())
        topics |= dict.fromkeys(self.denied, TopicMetadata(NO_ID, {}, error=ErrorCode.TOPIC_AUTHORIZATION_FAILED))
        return self._metadata(broker_id, topics)

    def _find(self, broker_id, key, epoch, allow_follower=False):
        topic_id, logs = self.topics.get(key.topic, (None, []))
        if key.topic in self.denied:
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        if topic_id != key.topic_id or key.partition >= len(logs):
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        log = logs[key.partition]
        if epoch != log.epoch:
            return ErrorCode.FENCED_LEADER_EPOCH
        return log if broker_id == log.leader or allow_follower else ErrorCode.NOT_LEADER_OR_FOLLOWER

    async def list_offsets(self, broker_id, kind, partitions):
        await self._request("offsets", broker_id)
        logs = {key: self._find(broker_id, key, epoch) for key, epoch in partitions.items()}
        return {
            key: EpochOffset(None, None, log) if isinstance(log, ErrorCode) else EpochOffset(log.get_offset(kind))
            for key, log in logs.items()
        }

    async def describe_configs(self, broker_id, topics, names):
        await self._request("configs", broker_id)
        return {} if self.config is None else dict.fromkeys(topics, self.config)

    def _read(self, broker_id, queries, max_bytes, has_rack):
        results, used = {}, 0
        for key, (position, limit) in sorted(queries.items()) if self.serves_in_key_order else queries.items():
            log = self._find(broker_id, key, position.current_leader_epoch, has_rack)
            log = ErrorCode.TOPIC_AUTHORIZATION_FAILED if key.topic in self.unreadable else log
            if isinstance(log, ErrorCode):
                results[key] = FetchedPartition(log)
                continue
            end = log.end if broker_id == log.leader or log.follower_end is None else log.follower_end
            stop = min(end, log.high_watermark or end)
            if (epoch_end := log.epoch_ends.get(position.last_fetched_epoch, position.offset)) < position.offset:
                results[key] = FetchedPartition(diverging_epoch=EpochOffset(epoch_end, position.last_fetched_epoch))
            elif not log.start <= position.offset <= end:
                results[key] = FetchedPartition(ErrorCode.OFFSET_OUT_OF_RANGE)
            elif has_rack and broker_id == log.leader and log.follower and log.is_follower_in_sync:
                results[key] = FetchedPartition(0, stop, stop, log.start, preferred_read_replica=log.follower)
            else:
                stable = log.last_stable or stop
                raw = log.read(position.offset, stable if has_rack else stop, min(limit, max_bytes - used), not used)
                is_remote = position.offset < log.local_start
                used += max_bytes if is_remote and has_rack else len(raw)  # Kafka reserves space for a remote read
                results[key] = FetchedPartition(0, stop, stable, log.start, memoryview(bytearray(raw)))
        return results

    async def probe(self, broker_id, partitions, max_wait_ms, max_bytes):
        await asyncio.sleep(self.probe_delay_s)
        await self._request("probe", broker_id)
        return FetchResult(self._read(broker_id, partitions, max_bytes, False))

    async def fetch(self, broker_id, changes, max_wait_ms, max_bytes, lane=0):
        session = self._sessions[broker_id, lane]
        self.changes += len(changes)
        for key, position in changes.items():
            if session.pop(key, None) is None or position is None:
                self._reported.pop((broker_id, lane, key), None)
            if position is not None:
                session[key] = position, PARTITION_MAX_BYTES
        await self._request("fetch", broker_id)
        results = self._read(broker_id, session, max_bytes, True)
        if not any(row.records or row.error or row.preferred_read_replica for row in results.values()):
            await asyncio.sleep(max_wait_ms / 1000)
            results = self._read(broker_id, session, max_bytes, True)
        changed = {}
        for key, row in results.items():
            self.bytes_by_broker[broker_id] += len(row.records)
            if (
                row.records
                or row.error
                or row.preferred_read_replica
                or self._reported.get((broker_id, lane, key)) != row[:4]
            ):
                changed[key], self._reported[broker_id, lane, key] = row, row[:4]
        return FetchResult(changed)

    def close(self):
        self._sessions.clear()

"""Sends ListOffsets requests to the partition leaders with tierd's own client, for callers that block.

librdkafka's ListOffsets has a use after free. It looks up the leaders in the calling thread, while its main thread
frees that lookup if the timeout expires, or if metadata arrives for a lookup that lacks a leader. On a busy machine,
that can crash the process.
"""

import asyncio
import threading
import weakref
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, Final

from confluent_kafka import IsolationLevel, KafkaError
from confluent_kafka.admin import ClusterMetadata, ListOffsetsResultInfo, TopicMetadata

from tierd.base.ids import TopicPartition
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.connection_settings import connection_settings
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, UnsupportedRequest
from tierd.protocol.codes import ApiKey

OffsetResults = dict[TopicPartition, ListOffsetsResultInfo | KafkaError]
_Address = tuple[str, int]
_Leaders = dict[int, _Address | None]
"""The leader of each partition of a topic, or None if it has none."""

_LIST_OFFSETS: Final = ApiKey.LIST_OFFSETS, range(2, 8)
_CONSUMER: Final = -1
_NO_EPOCH: Final = -1


class OffsetQueryClient:
    """All methods may be called concurrently. Results and errors have librdkafka's types.

    The connections live on an event loop in a background thread, which ends when this object is collected.
    """

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        """Raises UsageError if only librdkafka can connect with *properties*."""
        self._settings = connection_settings(properties)
        self._timeout_s = timeout_s
        self._leaders: dict[str, _Leaders] = {}
        self._topic_errors: dict[str, KafkaError | None] = {}
        self._brokers: Collection[_Address] = ()
        self._connections: dict[_Address, BrokerConnection] = {}
        """Event loop only."""
        self._loop = loop = asyncio.new_event_loop()
        threading.Thread(target=_run_loop, args=(loop, self._connections), name="kafka-offsets", daemon=True).start()
        weakref.finalize(self, loop.call_soon_threadsafe, loop.stop)

    def update_leaders(self, metadata: ClusterMetadata, *, has_all_topics: bool) -> None:
        addresses = {node: (str(broker.host), broker.port) for node, broker in metadata.brokers.items()}
        leaders = {name: _find_leaders(topic, addresses) for name, topic in metadata.topics.items()}
        self._leaders = leaders if has_all_topics else self._leaders | leaders
        errors = {name: topic.error for name, topic in metadata.topics.items()}
        self._topic_errors = errors if has_all_topics else self._topic_errors | errors
        self._brokers = frozenset(addresses.values())

    def is_known(self, name: TopicPartition) -> bool:
        """Return whether the metadata had this partition, with or without a leader."""
        return name.partition in self._leaders.get(name.topic, ())

    def list_offsets(
        self, partitions: Collection[TopicPartition], timestamp: int, isolation: IsolationLevel
    ) -> OffsetResults:
        """Query the last known leaders at once, without retries. *timestamp* is that of the protocol."""
        results: OffsetResults = {}
        by_leader: dict[_Address, list[TopicPartition]] = defaultdict(list)
        known_leaders = self._leaders
        for name in partitions:
            leaders = known_leaders.get(name.topic, {})
            if name.partition not in leaders:
                results[name] = self._topic_errors.get(name.topic) or KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
            elif (leader := leaders[name.partition]) is None:
                results[name] = KafkaError(KafkaError.LEADER_NOT_AVAILABLE)
            else:
                by_leader[leader].append(name)
        queries = [
            asyncio.run_coroutine_threadsafe(self._query(leader, names, timestamp, isolation), self._loop)
            for leader, names in by_leader.items()
        ]
        for query in queries:
            results |= query.result()
        return {name: results[name] for name in partitions}

    async def _query(
        self, leader: _Address, partitions: list[TopicPartition], timestamp: int, isolation: IsolationLevel
    ) -> OffsetResults:
        rows = defaultdict(list)
        for name in partitions:
            rows[name.topic].append({"partition_index": name.partition, "timestamp": timestamp})
        topics = [{"name": topic, "partitions": topic_rows} for topic, topic_rows in rows.items()]
        connection = self._get_connection(leader)
        try:
            async with asyncio.timeout(self._timeout_s):
                response = await connection.call(
                    _LIST_OFFSETS, replica_id=_CONSUMER, isolation_level=isolation.value, topics=topics
                )
        except TimeoutError:
            reason = connection.format_error(f"no response to ListOffsetsRequest within {self._timeout_s:g} s")
            return dict.fromkeys(partitions, KafkaError(KafkaError._TIMED_OUT, reason))
        except RequestFailed as failure:
            # The connection keeps the failure, whose traceback would keep this object, and so its thread, alive.
            return dict.fromkeys(partitions, _to_error(failure.with_traceback(None)))
        found = {(topic.name, row.partition_index): row for topic in response.topics for row in topic.partitions}
        return {name: _to_result(found.get((name.topic, name.partition))) for name in partitions}

    def _get_connection(self, leader: _Address) -> BrokerConnection:
        """Return the connection to *leader*. Before adding one, close those to brokers that have left the cluster."""
        if leader not in self._connections:
            for former in self._connections.keys() - self._brokers:
                self._connections.pop(former).close()
            self._connections[leader] = BrokerConnection(*leader, self._settings)
        return self._connections[leader]


def _run_loop(loop: asyncio.AbstractEventLoop, connections: Mapping[_Address, BrokerConnection]) -> None:
    loop.run_forever()
    for connection in connections.values():
        connection.close()
    loop.run_until_complete(asyncio.sleep(0))  # closes their sockets
    loop.close()


def _find_leaders(topic: TopicMetadata, addresses: Mapping[int, _Address]) -> _Leaders:
    return {number: addresses.get(partition.leader) for number, partition in topic.partitions.items()}


def _to_result(row: Any) -> ListOffsetsResultInfo | KafkaError:
    if row is None:
        return KafkaError(KafkaError._BAD_MSG, "the ListOffsets response omits the partition")
    if row.error_code:
        return KafkaError(int(row.error_code))
    return ListOffsetsResultInfo(row.offset, row.timestamp, getattr(row, "leader_epoch", _NO_EPOCH))


def _to_error(failure: RequestFailed) -> KafkaError:
    if isinstance(failure, AuthenticationFailed):
        return KafkaError(KafkaError._AUTHENTICATION, str(failure))
    if isinstance(failure, UnsupportedRequest):
        return KafkaError(KafkaError._UNSUPPORTED_FEATURE, str(failure))
    return KafkaError(KafkaError._TRANSPORT, str(failure))

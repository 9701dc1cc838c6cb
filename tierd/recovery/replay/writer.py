"""The producers of a replay: their event loop, the choice of the client, and the check that transactions work."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from functools import partial
from typing import Any, Self

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException

from tierd.base.clock import Clock
from tierd.base.text import counted
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.kafka_client.admin import DENIED
from tierd.kafka_client.batch_producer import BatchProducer
from tierd.kafka_client.connection_settings import find_librdkafka_property
from tierd.kafka_client.librdkafka_producer import LibrdkafkaProducer, producer_properties
from tierd.kafka_client.producer import ProduceLanes, Producer, ProducerClient
from tierd.recovery.replay.pacing import RateLimit, SendWindow
from tierd.recovery.replay.progress import ReplayKey
from tierd.recovery.replay.target_cluster import TargetCluster, TargetError
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.recovery.replay.topic_writer import NO_COORDINATOR_HINT, TopicWriter, WriterContext

TRANSACTION_TIMEOUT_MS = 60_000
_COMMIT_INTERVAL_MS = 2_000
_LIBRDKAFKA_BATCH_BYTES = 1_000_000
_FACTOR = "transaction.state.log.replication.factor"
_FIRST_WAIT_S = 1.0
_CHECK_ID = "tierd-replay-check"


class Writer:
    """A context manager that is used from one thread. Exit commits the complete writes, even after an error."""

    def __init__(
        self,
        cluster: TargetCluster,
        progress_topic: str,
        clock: Clock,
        *,
        rate: RateLimit,
        at_least_once: bool,
        append: bool = False,
    ) -> None:
        properties = {"client.id": "tierd-replay", **cluster.properties, "bootstrap.servers": cluster.servers}
        self.librdkafka_property = find_librdkafka_property(properties)
        """The client property, if any, because of which records are sent with librdkafka instead of in batches."""
        self.max_batch_bytes = int(properties["batch.size"]) if "batch.size" in properties else None
        self._cluster, self._client = cluster, None if self.librdkafka_property else ProducerClient(properties)
        self._brokers = defaultdict[int, ProduceLanes](lambda: ProduceLanes(clock))
        self._timeout_ms = int(properties.get("transaction.timeout.ms", TRANSACTION_TIMEOUT_MS))
        interval_ms = min(_COMMIT_INTERVAL_MS, self._timeout_ms // 10)
        self.commit_interval_s = interval_ms / 1000
        self._context = WriterContext(
            cluster=cluster,
            loop=asyncio.new_event_loop(),
            clock=clock,
            window=SendWindow(rate, interval_ms, clock),
            progress_topic=progress_topic,
            timeout_s=self._timeout_ms / 1000,
            commit_interval_s=self.commit_interval_s,
            at_least_once=at_least_once,
            append=append,
            sends_batches=self._client is not None,
        )
        self._thread = threading.Thread(target=self._run_loop, name="replay-writer", daemon=True)
        self._topics: list[TopicWriter] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Errors are not raised here, but by `TopicWriter.wait`."""
        try:
            for topic in self._topics:
                topic.end()
            for topic in self._topics:
                with suppress(TargetError):
                    topic.wait()
        finally:
            self._context.loop.call_soon_threadsafe(self._context.loop.stop)
        self._thread.join()

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._context.loop):  # cancels the remaining tasks
            self._context.loop.run_forever()
            if self._client is not None:
                self._client.close()

    def open(self, key: ReplayKey, target: TargetTopic) -> TopicWriter:
        """Start fencing the earlier runs of a replay. *target* may be a topic that is only planned."""
        transactional_id = None if self._context.at_least_once else key.transactional_id
        create = partial(self._create_producer, len(self._topics), max_message_bytes=target.max_batch_bytes)
        self._topics.append(TopicWriter(self._context, key, target, create(transactional_id), partial(create, None)))
        return self._topics[-1]

    def check(self, keys: Sequence[ReplayKey]) -> None:
        """Raise TargetError if the cluster has no usable transactions, or a Write ACL is missing.

        The topics need not exist, and a running replay is not fenced.
        """
        if self._context.at_least_once or not keys:
            return
        names = [key.transactional_id for key in keys] if self._context.sends_batches else [_CHECK_ID]
        producers = [self._create_producer(number, name, _LIBRDKAFKA_BATCH_BYTES) for number, name in enumerate(names)]
        topics = [[key.target, self._context.progress_topic] for key in keys]

        async def check_all() -> None:
            await producers[0].check(topics[0])  # alone, because it may have to poll until a coordinator exists
            await asyncio.gather(*(item.check(row) for item, row in zip(producers[1:], topics[1:], strict=False)))

        checked = asyncio.run_coroutine_threadsafe(check_all(), self._context.loop)
        shortage = None if wait([checked], _FIRST_WAIT_S).done else self._find_broker_shortage()
        if shortage is None:
            wait([checked], 2 * self._cluster.timeout_s)
        try:
            if checked.cancel():
                raise KafkaException(producers[0].last_error)
            checked.result()
        except KafkaException as error:
            failure = self._cluster.explain("start transactions", error.args[0])
            if shortage is None and failure.code in (*DENIED, KafkaError._TRANSPORT, KafkaError._TIMED_OUT):
                raise failure from None
            hint = f"{NO_COORDINATOR_HINT}, or " if failure.code == KafkaError.COORDINATOR_NOT_AVAILABLE else ""
            advice = f"{shortage or hint}use --at-least-once, which may duplicate records"
            raise TargetError(f"{failure}; {advice}", failure.code) from None

    def _find_broker_shortage(self) -> str | None:
        """Return the start of a hint if the cluster is known to have too few brokers for its transaction log."""
        factor, brokers = self._cluster.broker_settings().get(_FACTOR, "0"), len(self._cluster.broker_ids)
        with suppress(TargetError):  # the client may not be allowed to describe the topic
            if factor.isdecimal() and int(factor) > brokers and not self._cluster.find_topics([TRANSACTIONS_TOPIC]):
                return f"the cluster has {counted(brokers, 'broker')} but {_FACTOR}={factor}; change either, or "
        return None

    def _create_producer(self, number: int, transactional_id: str | None, max_message_bytes: int) -> Producer[Any]:
        if self._client is not None:
            return BatchProducer(self._client, transactional_id, self._timeout_ms, self._brokers, number)
        is_idempotent = not self._context.at_least_once
        batch_bytes = min(self.max_batch_bytes or _LIBRDKAFKA_BATCH_BYTES, max_message_bytes)
        required = producer_properties(transactional_id, self._timeout_ms, batch_bytes, is_idempotent=is_idempotent)
        client = self._cluster.new_client(confluent_kafka.Producer, {}, required)
        timeout_s = max(self._context.timeout_s, 2 * self._cluster.timeout_s) + 1
        return LibrdkafkaProducer(
            client, timeout_s, is_transactional=transactional_id is not None, is_idempotent=is_idempotent
        )

"""Clients that keep running while their Kafka cluster is destroyed. No call blocks for long once they are stopped."""

import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaException, Message, Producer

Part = tuple[str, int]
WAIT_S = 180
RECORDS_PER_PARTITION = 2
"""The number of records that a transaction writes to each of its partitions."""
UPDATED_KEY = b"updated"
_STEP_S = 1
_POLL_S = 0.2
_PAUSE_S = 0.1
_PADDING = b"." * 200


class Row(NamedTuple):
    offset: int
    key: bytes
    """In a transactional topic, the name of the transaction."""
    value: bytes
    """Unique within the partition."""


def part_and_row(message: Message) -> tuple[Part, Row]:
    return (message.topic(), message.partition()), Row(message.offset(), message.key(), message.value())


def new_producer(bootstrap: str, transactional_id: str | None = None) -> Producer:
    settings = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "batch.size": 8000, "log_level": 0}
    if transactional_id is None:
        return Producer(settings)
    return Producer(settings | {"transactional.id": transactional_id, "transaction.timeout.ms": 900_000})


def new_consumer(bootstrap: str, group: str, reset: str) -> Consumer:
    """Return a `read_committed` consumer. *reset* is its `auto.offset.reset`."""
    settings = {"group.id": group, "auto.offset.reset": reset, "isolation.level": "read_committed"}
    intervals = {"fetch.wait.max.ms": 100, "session.timeout.ms": WAIT_S * 1000}
    return Consumer(
        {"bootstrap.servers": bootstrap, "log_level": 0, "enable.auto.commit": False, **settings, **intervals}
    )


def write(producer: Producer, parts: Iterable[Part], key: bytes, count: int = RECORDS_PER_PARTITION) -> None:
    """Queue *count* records for each partition."""
    for (topic, partition), number in itertools.product(parts, range(count)):
        producer.produce(topic, b"%s/%d/%d%s" % (key, number, time.time_ns(), _PADDING), key, partition=partition)


class _Stopped(Exception):
    pass


@dataclass
class Clients:
    """Producers and one group member, each in a thread."""

    bootstrap: str
    consumed: dict[Part, list[tuple[Row, float]]] = field(default_factory=lambda: defaultdict(list))
    """What the group has received, and when, in epoch milliseconds. Each record was stable by that time."""
    aborted: set[bytes] = field(default_factory=set)
    """The names of the aborted transactions."""
    _stopping: threading.Event = field(default_factory=threading.Event)
    _may_commit: bool = True
    _committing: threading.Lock = field(default_factory=threading.Lock)
    _threads: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(8))
    _futures: list[Future[None]] = field(default_factory=list)

    def start_producer(self, parts: Sequence[Part]) -> None:
        """Write continuously, alternating between a new key and `UPDATED_KEY`."""
        self._futures.append(self._threads.submit(self._produce, parts))

    def start_transactions(self, name: str, parts: Sequence[Part]) -> None:
        """Write transactions to all of *parts*, and abort every third."""
        self._futures.append(self._threads.submit(self._run_transactions, name, parts))

    def start_group(self, group: str, topics: Sequence[str]) -> None:
        self._futures.append(self._threads.submit(self._consume, group, topics))

    def check(self) -> None:
        """Let the clients run for a moment, and raise the exception of one that has failed."""
        for future in wait(self._futures, _POLL_S).done:
            future.result()

    def stop_committing(self) -> None:
        """Call this just before the cluster is destroyed: a consumer with a pending commit cannot be closed."""
        self._may_commit = False
        with self._committing:
            pass

    def stop(self) -> None:
        self._stopping.set()
        self._threads.shutdown()

    def _produce(self, parts: Sequence[Part]) -> None:
        producer = new_producer(self.bootstrap)
        keys = (key for turn in itertools.count() for key in (b"key-%d" % turn, UPDATED_KEY))
        while not self._stopping.wait(_PAUSE_S):
            write(producer, parts, next(keys), 1)
            producer.flush(_STEP_S)
        producer.purge()

    def _run_transactions(self, name: str, parts: Sequence[Part]) -> None:
        producer = new_producer(self.bootstrap, name)
        with suppress(_Stopped):
            self._retry(producer.init_transactions)
            for turn in itertools.count(1):
                key = b"%s-%d" % (name.encode(), turn)
                producer.begin_transaction()
                write(producer, parts, key)
                while producer.flush(_STEP_S):
                    self._pause()
                self._pause()  # lets the transactions of different producers overlap
                if turn % 3:
                    self._retry(producer.commit_transaction)
                else:
                    self._retry(producer.abort_transaction)
                    self.aborted.add(key)
                self._pause()
        producer.purge()

    def _retry(self, call: Callable[[float], object]) -> None:
        while True:
            try:
                call(_STEP_S)
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise
                self._pause()
            else:
                return

    def _pause(self) -> None:
        if self._stopping.wait(_PAUSE_S):
            raise _Stopped

    def _consume(self, group: str, topics: Sequence[str]) -> None:
        with closing(new_consumer(self.bootstrap, group, "earliest")) as consumer:
            consumer.subscribe(list(topics))
            while not self._stopping.is_set():
                for message in consumer.consume(1000, _POLL_S):
                    if (error := message.error()) is None:
                        part, row = part_and_row(message)
                        self.consumed[part].append((row, time.time() * 1000))
                    elif error.fatal():
                        raise KafkaException(error)
                with self._committing, suppress(KafkaException):  # the next commit makes up for a failed one
                    if self._may_commit:
                        consumer.commit(asynchronous=False)


@contextmanager
def running(bootstrap: str) -> Iterator[Clients]:
    clients = Clients(bootstrap)
    try:
        yield clients
    finally:
        clients.stop()

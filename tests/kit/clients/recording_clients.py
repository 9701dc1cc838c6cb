"""Java and librdkafka clients that record every response, until they are killed.

Each library runs in one process. `java/RecordingClients.java` has the same clients as this module, and Kafka's
TransactionalMessageCopier. Their timeouts outlast any mishap, so that no timeout hides a stuck client.
"""

import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from kit.checkers.client_histories import COPIER, COPIER_INPUT, COPIER_OUTPUT
from kit.clients.history_file import HistoryFile
from kit.paths import KIT

IDEMPOTENT_PARTITIONS = ("events-0", "events-1", "metrics-0", "metrics-1")
TRANSACTIONAL_PARTITIONS = ("orders-0", "orders-1", "audit-0", "audit-1")
CONSUMED_PARTITIONS = (*IDEMPOTENT_PARTITIONS, "orders-0", "orders-1", COPIER_OUTPUT)
TRANSACTIONAL_IDS = ("java-transactional", "librdkafka-transactional", COPIER)
CLIENTS = (*TRANSACTIONAL_IDS, "java-idempotent", "java-consumer", "librdkafka-idempotent", "librdkafka-consumer")
_JARS = ("kafka-clients", "kafka-tools", "argparse4j", "jackson", "slf4j", "zstd", "lz4", "snappy")
"""Compiling against all of Kafka's jars is slow."""
_TIMEOUT_MS = 900_000
_SEND_INTERVAL_S = 0.04
_ABORT_EVERY = 4


@contextmanager
def running(address: str, folder: Path) -> Iterator[None]:
    """Run all `CLIENTS`, with their histories and logs in *folder*."""
    from kit.servers import kafka  # slow to import, and the clients' process does not need it

    partitions = map(",".join, (IDEMPOTENT_PARTITIONS, TRANSACTIONAL_PARTITIONS, CONSUMED_PARTITIONS))
    jars = os.pathsep.join(str(jar) for jar in kafka.jars().iterdir() if jar.name.startswith(_JARS))
    java = ["java", *kafka.QUICK_START, "-cp", jars, kafka.JAVA / "RecordingClients.java"]
    commands = {
        "java": [*java, address, folder, *partitions],
        "librdkafka": [sys.executable, "-m", __name__, address, folder],
    }
    with ExitStack() as stack:
        for name, command in commands.items():
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, cwd=KIT.parent))
            stack.callback(process.kill)
        yield


def _parse_partition(name: str) -> tuple[str, int]:
    topic, _, number = name.rpartition("-")
    return topic, int(number)


def _describe(message: Message) -> dict[str, object]:
    partition = f"{message.topic()}-{message.partition()}"
    offset = -1 if message.offset() is None else message.offset()
    return {"partition": partition, "offset": offset, "value": message.value().decode()}


class _Client:
    def __init__(self, address: str, history: HistoryFile) -> None:
        self._name = history.client
        self._record = history.record
        self._settings = {"bootstrap.servers": address, "client.id": self._name, "reconnect.backoff.max.ms": 300}

    def run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except (KafkaException, KafkaError, SystemError) as error:  # `flush` can raise a fatal error as any of these
            self._record("fatal", detail=str(error))

    def produce(self) -> None:
        producer = Producer(self._settings | {"enable.idempotence": True, "message.timeout.ms": _TIMEOUT_MS})
        for number, partition in enumerate(itertools.cycle(IDEMPOTENT_PARTITIONS)):
            self._send(producer, partition, number, None)
            time.sleep(_SEND_INTERVAL_S)
            producer.poll(0)

    def transact(self) -> None:
        numbers = itertools.count(1)
        while True:
            self._record("started")
            self.run(partial(self._run_producer, numbers))

    def consume(self) -> None:
        consumer = self._create_consumer()
        consumer.assign([TopicPartition(*_parse_partition(name), 0) for name in CONSUMED_PARTITIONS])
        for name in CONSUMED_PARTITIONS:
            self._record("assigned", partition=name)
        while True:
            message = consumer.poll()
            if message.error() is None:
                self._record("read", **_describe(message))
            else:
                self._record("failed", detail=str(message.error()))

    def _create_consumer(self) -> Consumer:
        settings = {"group.id": self._name, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
        return Consumer(self._settings | settings | {"isolation.level": "read_committed"})

    def _run_producer(self, numbers: Iterator[int]) -> None:
        """Return only with a fatal error."""
        settings = {"transactional.id": self._name, "transaction.timeout.ms": _TIMEOUT_MS}
        # After bootstrapping again, librdkafka 2.16 keeps the removed broker as the group coordinator, and hangs.
        producer = Producer(self._settings | settings | {"metadata.recovery.strategy": "none"})
        _retry(producer.init_transactions)
        source = _parse_partition(COPIER_INPUT)
        with closing(self._create_consumer()) as consumer:
            (position,) = consumer.committed([TopicPartition(*source)])
            group = consumer.consumer_group_metadata()
        self._record("resumed", offset=max(position.offset, 0))
        for topic in {_parse_partition(name)[0] for name in TRANSACTIONAL_PARTITIONS}:
            producer.list_topics(topic)  # or the first record waits a second for its metadata
        for turn, number in enumerate(numbers, 1):
            producer.begin_transaction()
            try:
                for partition in TRANSACTIONAL_PARTITIONS[::2]:
                    self._send(producer, partition, number, number)
                producer.flush()  # so that a mishap can come between the writes
                _retry(producer.send_offsets_to_transaction, [TopicPartition(*source, number)], group)
                for partition in TRANSACTIONAL_PARTITIONS[1::2]:
                    self._send(producer, partition, number, number)
                producer.flush()
                if turn % _ABORT_EVERY:
                    self._record("committing", transaction=number)
                    _retry(producer.commit_transaction)
                    self._record("committed", transaction=number)
                    continue
            except KafkaException as error:
                self._record("failed", transaction=number, detail=str(error))
            _retry(producer.abort_transaction)  # raises after a fatal error
            self._record("aborted", transaction=number)

    def _send(self, producer: Producer, partition: str, number: int, transaction: int | None) -> None:
        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is None:
                self._record("acknowledged", transaction=transaction, **_describe(message))
            else:
                self._record("failed", transaction=transaction, detail=str(error))

        value = f"{self._name}/{number}/{partition}"
        topic, index = _parse_partition(partition)
        self._record("sent", partition=partition, value=value, transaction=transaction)
        producer.produce(topic, value.encode(), partition=index, on_delivery=on_delivery)


def _retry(call: Callable[..., object], *arguments: object) -> None:
    while True:
        try:
            call(*arguments)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
        else:
            return


def _run_clients(address: str, folder: str) -> None:
    roles = {"idempotent": _Client.produce, "transactional": _Client.transact, "consumer": _Client.consume}
    for role, work in roles.items():
        client = _Client(address, HistoryFile(Path(folder), f"librdkafka-{role}"))
        threading.Thread(target=client.run, args=(partial(work, client),)).start()
    sys.stdin.read()  # until the test's process has ended
    os._exit(0)


if __name__ == "__main__":
    _run_clients(*sys.argv[1:])

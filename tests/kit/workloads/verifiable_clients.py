"""A producer and a group consumer that survive broker kills, and a ledger of what was acknowledged to them."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import confluent_kafka

from kit.clients import traffic

WAIT_S = 90
_RESTING_S, _RECORDS_PER_BURST, _MAX_IN_FLIGHT = 0.01, 12, 500


@dataclass
class Ledger:
    """What was acknowledged for one topic: the offset of each record number, and the group's committed offset."""

    topic: str
    size_bytes: int
    acknowledged: dict[int, int] = field(default_factory=dict)
    next_number: int = 0
    committed: int = 0
    failed: list[str] = field(default_factory=list)

    def message(self, number: int) -> traffic.Message:
        return traffic.message(self.topic, number, self.size_bytes)


class VerifiableProducer:
    """An idempotent producer that writes to its topics at a steady rate until `finish`."""

    def __init__(self, address: str, ledgers: list[Ledger], rest_s: float = _RESTING_S) -> None:
        self._ledgers = ledgers
        self._rest_s = rest_s
        self._stop = threading.Event()
        self._acknowledged = threading.Event()
        self._producer = confluent_kafka.Producer(
            {
                "bootstrap.servers": address,
                "enable.idempotence": True,
                "acks": "all",
                "linger.ms": 2,
                "batch.size": 16_384,
                "message.timeout.ms": WAIT_S * 1000,
                "reconnect.backoff.max.ms": 200,
                "retry.backoff.ms": 20,
                "retry.backoff.max.ms": 100,
                "log_level": 0,
            }
        )
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            for ledger in self._ledgers:
                for _ in range(_RECORDS_PER_BURST):
                    self._send(ledger)
            self._producer.poll(0)
            self._stop.wait(self._rest_s)
            while len(self._producer) > _MAX_IN_FLIGHT and not self._stop.is_set():
                self._producer.poll(0.05)
        if left := self._producer.flush(WAIT_S):
            self._ledgers[0].failed.append(f"{left} records without a response")

    def _send(self, ledger: Ledger) -> None:
        number = ledger.next_number
        m = ledger.message(number)
        self._producer.produce(ledger.topic, m.value, m.key, partition=0, on_delivery=self._on_delivery(ledger, number))
        ledger.next_number += 1

    def _on_delivery(
        self, ledger: Ledger, number: int
    ) -> Callable[[confluent_kafka.KafkaError | None, confluent_kafka.Message], None]:
        def report(error: confluent_kafka.KafkaError | None, m: confluent_kafka.Message) -> None:
            if error is not None:
                ledger.failed.append(f"{ledger.topic} {number}: {error}")
                return
            offset = m.offset()
            assert offset is not None
            ledger.acknowledged[number] = offset
            self._acknowledged.set()

        return report

    def wait_for_ack(self) -> None:
        """Wait until one more record is acknowledged."""
        self._acknowledged.clear()
        assert self._acknowledged.wait(WAIT_S), "no record was acknowledged"

    def finish(self) -> None:
        self._stop.set()
        self._thread.join(WAIT_S + 10)
        assert not self._thread.is_alive(), "the producer did not end"


class VerifiableConsumer:
    """A group consumer that commits what it reads, and records a failure if its position ever skips or goes back."""

    def __init__(self, address: str, ledger: Ledger, group: str) -> None:
        self.group = group
        self._ledger = ledger
        self._stop = threading.Event()
        self._next: int | None = None
        self._consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": address,
                "group.id": group,
                "enable.auto.commit": False,
                "auto.offset.reset": "earliest",
                "session.timeout.ms": 45_000,  # a start takes long on a busy machine
                "heartbeat.interval.ms": 500,
                "reconnect.backoff.max.ms": 200,
                "fetch.wait.max.ms": 100,
                "topic.metadata.refresh.interval.ms": 500,
                "log_level": 0,
            }
        )
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        self._consumer.subscribe([self._ledger.topic], on_assign=self._assigned)
        try:
            while not self._stop.is_set() and not self._ledger.failed:
                for m in self._consumer.consume(300, timeout=0.2):
                    self._check_record(m)
                self._commit()
        finally:
            self._consumer.close()

    def _assigned(self, consumer: confluent_kafka.Consumer, parts: list[confluent_kafka.TopicPartition]) -> None:
        """Start at the group's committed offset, which must not be below the last acknowledged commit."""
        self._next = None
        if not parts:
            return
        try:
            (committed,) = consumer.committed(parts, timeout=WAIT_S)
        except confluent_kafka.KafkaException as error:
            self._ledger.failed.append(f"committed offsets of {self.group}: {error}")
            return
        self._next = max(committed.offset, 0)
        if self._next < self._ledger.committed:
            self._ledger.failed.append(f"{self.group} went back from {self._ledger.committed} to {self._next}")
        consumer.assign([confluent_kafka.TopicPartition(self._ledger.topic, 0, self._next)])

    def _check_record(self, m: confluent_kafka.Message) -> None:
        error, offset = m.error(), m.offset()
        if error is not None:
            if not error.retriable() and error.code() not in _TRANSIENT_ERRORS:
                self._ledger.failed.append(f"{self.group}: {error}")
            return
        if offset != self._next:
            self._ledger.failed.append(f"{self.group} got offset {offset}, {self._next} was next")
        assert offset is not None
        self._next = offset + 1

    def _commit(self) -> None:
        if self._next is None or self._next <= self._ledger.committed:
            return
        upto = self._next
        position = confluent_kafka.TopicPartition(self._ledger.topic, 0, upto)
        try:
            results = self._consumer.commit(offsets=[position], asynchronous=False) or []
        except confluent_kafka.KafkaException:
            return  # not acknowledged: the commit may or may not be stored
        if [part.error for part in results] == [None]:
            self._ledger.committed = max(self._ledger.committed, upto)

    def finish(self) -> None:
        self._stop.set()
        self._thread.join(WAIT_S + 10)
        assert not self._thread.is_alive(), "the consumer did not end"


_TRANSIENT_ERRORS = frozenset(
    {
        confluent_kafka.KafkaError._ALL_BROKERS_DOWN,
        confluent_kafka.KafkaError._TRANSPORT,
        confluent_kafka.KafkaError._RESOLVE,
        confluent_kafka.KafkaError._MAX_POLL_EXCEEDED,
        confluent_kafka.KafkaError.UNKNOWN_TOPIC_OR_PART,
    }
)
"""Errors that a consumer reports while its broker is down or the topic does not exist yet."""

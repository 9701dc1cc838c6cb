"""Transactional workloads with real clients: writes, read_committed reads, and an exactly-once copy."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import confluent_kafka

from tierd.protocol.codes import ErrorCode

SMALL = ("--set", "offsets.topic.num.partitions=3", "--set", "transaction.state.log.num.partitions=3")
"""Settings that make the internal topics quick to create."""
WAIT_S = 60.0
RETRIABLE_ERRORS = (
    ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_ENOUGH_REPLICAS,
)
"""Retriable errors: the broker is starting, or the markers of the previous transaction are being written."""


def producer(address: str, transactional_id: str, **config: object) -> confluent_kafka.Producer:
    """Return a producer that is ready for its first transaction."""
    created = confluent_kafka.Producer(
        {"bootstrap.servers": address, "transactional.id": transactional_id, "linger.ms": 1, **config}
    )
    created.init_transactions(WAIT_S)
    return created


def write(
    client: confluent_kafka.Producer, topic: str, values: Iterable[bytes], *, commit: bool, partitions: int = 1
) -> None:
    """Write *values* in one transaction, and commit or abort it."""
    client.begin_transaction()
    for number, value in enumerate(values):
        client.produce(topic, value, partition=number % partitions)
    client.flush(WAIT_S)  # aborted records must reach the log too
    (client.commit_transaction if commit else client.abort_transaction)(WAIT_S)


def read(address: str, topic: str, *, committed: bool = True, partitions: int = 1) -> list[tuple[int, int, bytes]]:
    """Return (partition, offset, value) of all records that are now visible at that isolation level, in order."""
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "reader",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 50,  # the end is reported only after an empty fetch
            "auto.offset.reset": "earliest",
            "isolation.level": "read_committed" if committed else "read_uncommitted",
        }
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, number, 0) for number in range(partitions)])
    seen: list[tuple[int, int, bytes]] = []
    ended: set[int] = set()
    try:
        while len(ended) < partitions:
            message = consumer.poll(WAIT_S)
            assert message is not None, f"nothing for {WAIT_S} s after {len(seen)} records"
            error = message.error()
            if error is None:
                seen.append((message.partition(), message.offset(), message.value()))
            else:
                assert error.code() == confluent_kafka.KafkaError._PARTITION_EOF, error
                ended.add(message.partition())
    finally:
        consumer.close()
    return sorted(seen)


def values(address: str, topic: str, *, committed: bool = True, partitions: int = 1) -> list[bytes]:
    return [value for _, _, value in read(address, topic, committed=committed, partitions=partitions)]


@dataclass(slots=True, kw_only=True)
class TransactionalCopier:
    """A consume-transform-produce loop that commits its offsets in the transaction, so each record is copied once."""

    address: str
    source: str
    target: str
    group: str
    transactional_id: str
    records_per_transaction: int = 25
    aborts: Callable[[int], bool] = lambda number: False
    """Whether the transaction of that number is aborted (and what it read is read again)."""

    def copy(self, count: int) -> None:
        """Copy records until *count* are committed."""
        consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": self.address,
                "group.id": self.group,
                "enable.auto.commit": False,
                "auto.offset.reset": "earliest",
                "isolation.level": "read_committed",
            }
        )
        consumer.subscribe([self.source])
        client = producer(self.address, self.transactional_id)
        number = done = 0
        try:
            while done < count:
                batch = consumer.consume(min(self.records_per_transaction, count - done), timeout=WAIT_S)
                assert batch, f"nothing for {WAIT_S} s after {done} records"
                client.begin_transaction()
                for message in batch:
                    assert message.error() is None, message.error()
                    client.produce(self.target, b"copied " + message.value(), message.key())
                client.send_offsets_to_transaction(
                    consumer.position(consumer.assignment()), consumer.consumer_group_metadata(), WAIT_S
                )
                number += 1
                if self.aborts(number):
                    client.flush(WAIT_S)
                    client.abort_transaction(WAIT_S)
                    _rewind(consumer)
                else:
                    client.commit_transaction(WAIT_S)
                    done += len(batch)
        finally:
            consumer.close()


def _rewind(consumer: confluent_kafka.Consumer) -> None:
    """Seek back to the committed offsets."""
    for partition in consumer.committed(consumer.assignment(), WAIT_S):
        start = confluent_kafka.OFFSET_BEGINNING if partition.offset < 0 else partition.offset
        consumer.seek(confluent_kafka.TopicPartition(partition.topic, partition.partition, start))


def committed_offset(address: str, topic: str, group: str, partition: int = 0) -> int:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group})
    try:
        offset: int = consumer.committed([confluent_kafka.TopicPartition(topic, partition)], WAIT_S)[0].offset
        return offset
    finally:
        consumer.close()

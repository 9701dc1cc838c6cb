"""The clients that fill an installation, and their ledger of records."""

import bisect
import copy
import os
import struct
import time
from datetime import timedelta

import confluent_kafka
import crc32c
from confluent_kafka import admin
from kio.schema.produce.v9 import request as produce

from compat.installation import (
    GROUP,
)
from kit.checkers.kafka_responses import KafkaConnection
from kit.clients import transactions
from kit.harnesses.daemon_ops import until

DAY_MS = 86_400_000
_MARGIN_S = 2
"""More than the clock skew that a consistent cut allows for."""


class Workload:
    """Writes records, and remembers what a read_committed consumer must get."""

    def __init__(self, address, records=None):
        self.address = address
        self.admin = admin.AdminClient({"bootstrap.servers": address, "log_level": 0})  # it outlives the broker
        self.records = records or {}

    def create(self, topic, config):
        wait_for(self.admin.create_topics([admin.NewTopic(topic, 1, 1, config=config)]))
        self.records[topic] = []

    def write(self, topic, count, *, commit=None):
        """Write one batch, in a transaction unless *commit* is None. A record's key is the first word of its value."""
        if commit is None:
            producer = confluent_kafka.Producer({"bootstrap.servers": self.address, "enable.idempotence": True})
        else:
            producer = transactions.producer(self.address, "writer")
            producer.begin_transaction()
        delivered = []
        for _ in range(count):
            value = f"{os.urandom(4).hex()} {'text ' * 8}"
            producer.produce(topic, value, value[:8], 0, on_delivery=lambda _, message: delivered.append(message))
        assert producer.flush(60) == 0
        assert [message.error() for message in delivered] == [None] * count
        if commit is not None:
            (producer.commit_transaction if commit else producer.abort_transaction)(60)
        producer.close()
        if commit is not False:
            self.records[topic] += [[message.offset(), message.value().decode()] for message in delivered]

    def write_without_max_timestamp(self, topic):
        """Write a record of 1971 as Sarama 1.45.0 does, with a max timestamp of -1."""
        partition = produce.PartitionProduceData(index=0, records=_batch_without_max_timestamp(b"of 1971"))
        data = (produce.TopicProduceData(name=topic, partition_data=(partition,)),)
        with KafkaConnection(self.address) as connection:
            response = connection.call(produce.ProduceRequest(acks=-1, timeout=timedelta(seconds=30), topic_data=data))
        (result,) = response.responses[0].partition_responses
        assert result.error_code == 0
        self.records[topic].append([result.base_offset, "of 1971"])

    def begin(self, name, topics):
        """Write one record to each topic in a transaction. Return a function that commits it."""
        producer, delivered = transactions.producer(self.address, name), []
        producer.begin_transaction()
        for topic in topics:
            producer.produce(topic, name, on_delivery=lambda _, message: delivered.append(message))
        assert producer.flush(60) == 0

        def commit():
            producer.commit_transaction(60)
            producer.close()
            for message in delivered:
                bisect.insort(self.records[message.topic()], [message.offset(), name])

        return commit

    def snapshot(self):
        """Return the records that are committed now."""
        return copy.deepcopy(self.records)

    def delete_records(self, topic, offset):
        wait_for(self.admin.delete_records([confluent_kafka.TopicPartition(topic, 0, offset)]))
        self.records[topic] = [record for record in self.records[topic] if record[0] >= offset]

    def commit(self, topic, offset, group=GROUP):
        consumer = confluent_kafka.Consumer({"bootstrap.servers": self.address, "group.id": group})
        consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, offset)], asynchronous=False)
        consumer.close()


def _batch_without_max_timestamp(value):
    record = b"\0\0\0\x01" + bytes([2 * len(value)]) + value + b"\0"
    body = struct.pack(">hiqqqhii", 0, 0, 400 * DAY_MS, -1, -1, -1, -1, 1) + bytes([2 * len(record)]) + record
    return struct.pack(">qiibI", 0, len(body) + 9, 0, 2, crc32c.crc32c(body)) + body


def mark_time():
    """Return a time in ms that is well after all earlier writes, and well before all later ones."""
    time.sleep(_MARGIN_S)
    marked_ms = int(time.time() * 1000)
    time.sleep(_MARGIN_S)
    return marked_ms


def wait_for(futures):
    return [future.result(60) for future in futures.values()]


def write_round(workload, topics):
    for topic in topics:
        workload.write(topic, 10)
    workload.write("transactions", 5, commit=True)
    workload.write("transactions", 5, commit=False)


def accept_gap(installation, workload):
    """Accept the loss of offsets 10 to 19 of the topic `gap`, once the daemon has found it."""
    accept = ("gaps", "accept", "gap-0", "--offsets", "10-19", "--why", "deleted for the test", "--who", "test")
    until("the gap is accepted", lambda: installation.run(*accept, *installation.config).code == 0, timeout_s=400)
    workload.records["gap"] = [record for record in workload.records["gap"] if not 10 <= record[0] < 20]

"""Writes to a real Kafka of any version, and reads partitions to their end from Kafka or tierd."""

import time
from contextlib import closing, contextmanager

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic

from kit.harnesses.daemon_ops import until
from kit.servers.watch_daemon import WatchDaemon

WAIT_S = 180
_SEGMENT_MS = 1_000
_STEP_MS = 60_000
"""Record times run ahead of the clock, so that transaction markers never roll a segment."""


class TopicWriter:
    """Creates a topic and writes to it. Kafka rolls by record time, so `roll` closes segments without waiting."""

    def __init__(self, address, topic, partitions=1, config=None, replicas=1):
        self.address, self.topic = address, topic
        self._timestamp_ms = 0
        self._count = 0
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        new = NewTopic(topic, partitions, replicas, config={"segment.ms": str(_SEGMENT_MS), **(config or {})})

        def create():
            error = admin.create_topics([new])[topic].exception(WAIT_S)
            # ZooKeeper mode deletes topics asynchronously.
            assert error is None or error.args[0].code() == confluent_kafka.KafkaError.TOPIC_ALREADY_EXISTS, error
            return error is None

        until(f"{topic} is created", create, timeout_s=WAIT_S)

    def create_producer(self, **config):
        common = {"bootstrap.servers": self.address, "log_level": 0, "topic.metadata.refresh.fast.interval.ms": 50}
        return confluent_kafka.Producer(common | {key.replace("_", "."): value for key, value in config.items()})

    def write(self, label, partitions=(0,), count=20, producer=None):
        """Start a new segment in each of *partitions* and write *count* records to it."""
        producer, errors = producer or self.create_producer(), []
        self._timestamp_ms = max(self._timestamp_ms, int(time.time() * 1000)) + _STEP_MS
        for partition in partitions:
            for _ in range(count):
                self._count += 1
                producer.produce(
                    self.topic,
                    f"{label} {self._count} ".encode() * 10,
                    str(self._count).encode(),
                    partition=partition,
                    timestamp=self._timestamp_ms,
                    on_delivery=lambda error, _: errors.append(error),
                )
        assert producer.flush(WAIT_S) == 0
        assert not any(errors), errors

    def roll(self, partitions=(0,)):
        """Close the active segments. The new ones get one record each, which `without_active` removes."""
        self.write("active", partitions, count=1)


def read_to_end(address, topic, partitions=1, isolation="read_uncommitted"):
    """Return (partition, offset, timestamp, key, value) of every record, sorted. Every partition must report EOF."""
    config = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "log_level": 0}
    config["fetch.wait.max.ms"] = 50  # the end is reported only after an empty fetch
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "isolation.level": isolation, **config})
    records, unfinished = [], set(range(partitions))

    def poll():
        while unfinished and (message := consumer.poll(0.1)) is not None:
            if message.error() is None:
                position = (message.partition(), message.offset(), message.timestamp()[1])
                records.append((*position, message.key(), message.value()))
            else:
                assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
                unfinished.discard(message.partition())
        return not unfinished

    with closing(consumer):
        consumer.assign([confluent_kafka.TopicPartition(topic, number, 0) for number in unfinished])
        until(f"{topic} is read to its end at {address}", poll, timeout_s=WAIT_S)
    return sorted(records)


def without_active(records):
    return [record for record in records if not record[-1].startswith(b"active")]


@contextmanager
def running_watcher(kafka, home, remote_bucket, *sets):
    """Run watch mode next to *kafka*. It can be stopped and started within the block."""
    home.mkdir(parents=True, exist_ok=True)
    intervals = ("remote.refresh.interval.ms=1s", "remote.head.interval.ms=1s", "watch.rescan.interval.ms=500")
    extra = [*remote_bucket.set_args, *(f"--set={one}" for one in (*intervals, "http.address=127.0.0.1:0", *sets))]
    watcher = WatchDaemon(
        home / "tierd", remote_bucket.url, home / "state", extra, remote_bucket.env, kafka_config=kafka.configuration
    )
    try:
        yield watcher.start()
    finally:
        watcher.kill()

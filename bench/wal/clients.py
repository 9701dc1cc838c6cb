"""The producers and the baseline of the WAL's benchmarks. They run in the client process."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from statistics import median

from confluent_kafka import KafkaError, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench import raw_client
from bench.archive.baseline import BucketAddress
from bench.archive.testbed import STEP_TIMEOUT_S
from bench.measure import sleep_until
from bench.replay.baseline import encode_frame
from bench.traffic.orders import Orders

TOPIC = "orders"
_TRIGGER_TOPIC = "triggers"
_REQUEST_BATCHES = 12
_RECORDS_PER_S = 1_000
_VALUE = bytes(390)
_TIMEOUT_S = 60


def create_topic(address: str, partitions: int, durability: str | None = None, name: str = TOPIC) -> None:
    admin = AdminClient({"bootstrap.servers": address, "log_level": 3, "socket.timeout.ms": 300_000})
    topic = NewTopic(name, partitions, 1, config={"tierd.acks.durability": durability} if durability else {})
    admin.create_topics([topic], operation_timeout=300)[name].result(STEP_TIMEOUT_S)


def produce(address: str, topic: str, orders: Orders, duration_s: float) -> float:
    """Spread *orders* evenly over *duration_s*, and return the seconds that it took."""
    requests = [
        (batch, range(first, min(first + _REQUEST_BATCHES, orders.partitions)))
        for batch in orders.batches.values()
        for first in range(0, orders.partitions, _REQUEST_BATCHES)
    ]
    started_s = time.monotonic()

    def pace_frames() -> Iterator[bytes]:
        for number, (batch, partitions) in enumerate(requests, 1):
            sleep_until(started_s + duration_s * number / len(requests))
            yield encode_frame(topic, dict.fromkeys(partitions, batch))

    raw_client.send_produce_frames(address, topic, pace_frames())
    return time.monotonic() - started_s


def produce_objects(address: str, orders: Orders, objects: int) -> None:
    """Send *orders* in one round per WAL object, and return when the WAL has them all.

    A round ends with a record for a topic with `tierd.acks.durability=bucket`, which starts an upload and waits for it.
    """
    create_topic(address, 1, "bucket", _TRIGGER_TOPIC)
    rows = [dict.fromkeys(range(orders.partitions), batch) for batch in orders.batches.values()]
    for number, trigger in Orders(1, objects, (1,)).batches.items():
        of_round = rows[number * len(rows) // objects : (number + 1) * len(rows) // objects]
        raw_client.send_produce_frames(address, TOPIC, (encode_frame(TOPIC, row) for row in of_round))
        raw_client.produce_all(address, _TRIGGER_TOPIC, [trigger])


def time_records(
    address: str, partitions: int, duration_s: float, killed_pids: tuple[int, ...] = ()
) -> dict[tuple[int, int], tuple[float, float]]:
    """Produce steadily with librdkafka's defaults, and then kill *killed_pids*.

    Return when each record was sent and acknowledged, by partition and offset, in seconds before the end.
    """
    times: dict[tuple[int, int], tuple[float, float]] = {}

    def on_delivery(sent_s: float, error: KafkaError | None, message: Message) -> None:
        if error is None:
            times[message.partition() or 0, message.offset() or 0] = end_s - sent_s, end_s - time.monotonic()
        elif not killed_pids:
            raise RuntimeError(f"cannot produce: {error}")

    producer = Producer({"bootstrap.servers": address, "log_level": 0})
    producer.produce(TOPIC, _VALUE)  # connects
    producer.flush(_TIMEOUT_S)
    started_s = time.monotonic()
    end_s = started_s + duration_s
    for number in range(round(duration_s * _RECORDS_PER_S)):
        sleep_until(started_s + number / _RECORDS_PER_S)
        callback = partial(on_delivery, time.monotonic())
        producer.produce(TOPIC, _VALUE, partition=number % partitions, on_delivery=callback)
        producer.poll(0)
    for pid in killed_pids:
        os.kill(pid, signal.SIGKILL)
    if killed_pids:
        producer.purge()
    if producer.flush(_TIMEOUT_S):
        raise RuntimeError("some records were not acknowledged")
    return times


def time_put_s(bucket: BucketAddress) -> float:
    """Return the median time of a PUT with a quarter of a second of the records of `time_records`."""
    times_s = []
    with closing(bucket.connect()) as client:
        for number in range(21):
            started_s = time.perf_counter()
            client.put_object(Bucket=bucket.name, Key=f"baseline/{number}", Body=_VALUE * (_RECORDS_PER_S // 4))
            times_s.append(time.perf_counter() - started_s)
    return median(times_s)

"""The CPU time of a mirror that follows live traffic in small batches, and the delay of its consumer."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from statistics import median

from confluent_kafka import Consumer, TopicPartition

from bench import raw_client
from bench.archive.results import Figure, Measurement
from bench.archive.topics import check_equal
from bench.measure import alternate, percentile, sleep_until
from bench.mirror import source
from bench.replay.baseline import encode_frame
from bench.traffic.orders import SMALL_BATCHES, Orders
from bench.traffic.runner import TrafficRunner
from kit.harnesses import daemon_ops

_BATCHES_PER_S = 5000
_REQUEST_BATCHES = 25
_MAX_DELAY_S = 60

_Times = dict[tuple[int | None, int | None], float]
"""By partition and offset."""


def measure_follow(runner: TrafficRunner, scale: float) -> Iterator[Figure]:
    testbed, orders = runner.testbed, Orders(300, round(500 * scale), SMALL_BATCHES)
    testbed.case = f"{_BATCHES_PER_S:,} batches/s, {orders}"
    delays_ms: list[float] = []

    def follow(*, has_consumer: bool) -> Measurement:
        with source.create_topics(runner.address, [orders.partitions]) as (topic,), runner.serve(topic) as daemon:
            daemon_ops.copy(daemon, roll=True)
            with testbed.measure("follow", daemon.pid) as used:
                if has_consumer:
                    arguments = runner.address, daemon.address, topic, orders
                    delays_ms.extend(testbed.run_client(measure_delays_ms, *arguments))
                else:
                    testbed.run_client(produce, runner.address, topic, orders)
            daemon_ops.copy(daemon, roll=True)
            uploaded = sum(row["copied_to"] for row in daemon.status()["partitions"])
        check_equal("uploaded records", uploaded, orders.records)
        return used

    steps = {"without": partial(follow, has_consumer=False), "with": partial(follow, has_consumer=True)}
    for name, runs in alternate(steps, runner.runs).items():
        percent = median(100 * run.cpu_s / run.seconds for run in runs)
        yield testbed.figure("follow", f"% of a core, {name} a consumer", percent, None)
    details = f"median {median(delays_ms):.0f} ms"
    yield testbed.figure("follow", "p99 delay, ms", percentile(delays_ms, 0.99), 1000, details)


def produce(address: str, topic: str, orders: Orders) -> _Times:
    """Send *orders* at a steady rate, and return when each batch was sent."""
    sent_s: _Times = {}
    batches = orders.batches

    def pace_frames() -> Iterator[bytes]:
        started_s = time.monotonic()
        for offset, batch in batches.items():
            for first in range(0, orders.partitions, _REQUEST_BATCHES):
                sleep_until(started_s + len(sent_s) / _BATCHES_PER_S)
                partitions = range(first, first + _REQUEST_BATCHES)
                sent_s.update({(partition, offset): time.monotonic() for partition in partitions})
                yield encode_frame(topic, dict.fromkeys(partitions, batch))

    raw_client.send_produce_frames(address, topic, pace_frames())
    return sent_s


def measure_delays_ms(address: str, mirror: str, topic: str, orders: Orders) -> list[float]:
    """Return, for each batch, the time from its Produce request until a consumer of the mirror has it."""
    consumed_s: _Times = {}
    consumer = Consumer({"bootstrap.servers": mirror, "group.id": "bench", "enable.auto.commit": False, "log_level": 3})
    with closing(consumer), ThreadPoolExecutor(1) as thread:
        consumer.list_topics(topic, _MAX_DELAY_S)
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(orders.partitions)])
        producing = thread.submit(produce, address, topic, orders)
        for _ in range(orders.records):
            if (message := consumer.poll(_MAX_DELAY_S)) is None or message.error():
                raise RuntimeError(f"a record did not reach the mirror: {message and message.error()}")
            consumed_s[message.partition(), message.offset()] = time.monotonic()
    return [1000 * (consumed_s[key] - sent_s) for key, sent_s in producing.result().items()]

"""Regenerates images/status-page.png from a real mirror: `PYTHONPATH=tests .venv/bin/python docs/screenshot.py`.

It needs Chromium, Java 25 and Maven. The picture ends above the list of disks, which shows paths.
"""

import random
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from kit.clients import chromium
from kit.harnesses import daemon_ops
from kit.servers.kafka import Kafka
from kit.servers.mirror_daemon import MirrorDaemon

_TARGET = Path(__file__).parent / "images" / "status-page.png"
_PARTITIONS = {"clicks": 3, "orders": 2, "payments": 1}
_MIB_PER_PARTITION = {"clicks": 40, "orders": 24, "payments": 10}
_LOGGED_S = 12
"""Two intervals of the write-ahead log."""


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as servers:
        home = Path(directory)
        source = Kafka(home / "kafka")
        servers.callback(source.kill)
        source.format()
        _create_topics_and_group(source.start().address)
        extra = ["--set=http.address=127.0.0.1:0"]
        mirror = MirrorDaemon(home / "data", f"file:{home / 'bucket'}", extra=extra, bootstrap=source.address)
        servers.callback(mirror.kill)
        mirror.start()
        _fill_tiers(mirror)
        chromium.load(daemon_ops.http_url(mirror, "/"), _TARGET, width=1100, height=724)


def _create_topics_and_group(address: str) -> None:
    admin = AdminClient({"bootstrap.servers": address})
    for created in admin.create_topics([NewTopic(*item) for item in _PARTITIONS.items()]).values():
        created.result()
    with closing(Consumer({"bootstrap.servers": address, "group.id": "billing"})) as consumer:
        consumer.committed([TopicPartition("orders", 0)])  # waits for the coordinator
        consumer.commit(offsets=[TopicPartition("orders", 0, 0)], asynchronous=False)


def _fill_tiers(mirror: MirrorDaemon) -> None:
    """Give the topics records that are only in the bucket, in both tiers, and in the write-ahead log."""
    sizes = random.Random(3)  # noqa: S311
    _produce(mirror.bootstrap, sizes, 1.0)
    daemon_ops.copy(mirror, roll=True)
    daemon_ops.evict(mirror)
    _produce(mirror.bootstrap, sizes, 0.4)
    daemon_ops.copy(mirror, roll=True)
    _produce(mirror.bootstrap, sizes, 0.3)
    time.sleep(_LOGGED_S)


def _produce(address: str, sizes: random.Random, share: float) -> None:
    producer = Producer({"bootstrap.servers": address})
    for topic, count in _PARTITIONS.items():
        for partition in range(count):
            for _ in range(int(_MIB_PER_PARTITION[topic] * 100 * share * sizes.uniform(0.4, 1.6))):
                producer.produce(topic, bytes(10_000), partition=partition)
            producer.flush()


if __name__ == "__main__":
    main()

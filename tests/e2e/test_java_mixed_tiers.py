"""Kafka's Java consumer, with default settings, gets the same records from evicted partitions as from local ones."""

import random
import zlib
from pathlib import Path

import pytest
from confluent_kafka import Producer

from kit.clients import java_consumer
from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(400)]

_VALUE_BYTES = {
    "tiny": [30] * 200,  # in batches of 100 bytes
    "medium": [50_000] * 30,
    "oversized": [1_200_000] * 3,
    "mixed": [30, 3_000_000, 30, 50_000, 1_048_000, 3_000_000, 30],
}
_MAX_MESSAGE_BYTES = 4_000_000


def test_java_consumer_reads_evicted_and_local_partitions_alike(tmp_path: Path) -> None:
    rng = random.Random(1)
    values = {name: [rng.randbytes(size) for size in sizes] for name, sizes in _VALUE_BYTES.items()}
    expected = {
        name: [(offset, len(value), zlib.crc32(value)) for offset, value in enumerate(written)]
        for name, written in values.items()
    }
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}") as daemon:
        limits = {"batch.num.messages": 1, "message.max.bytes": _MAX_MESSAGE_BYTES, "enable.idempotence": True}
        producer = Producer({"bootstrap.servers": daemon.address, **limits})

        def fill(tier: str) -> None:
            for name, written in values.items():
                daemon_ops.create(daemon, f"{tier}-{name}", max_message_bytes=str(_MAX_MESSAGE_BYTES))
                for value in written:
                    producer.produce(f"{tier}-{name}", value)
            assert producer.flush(120) == 0

        fill("evicted")
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        fill("local")
        for name, written in values.items():
            assert daemon.partition(f"evicted-{name}")["local_start"] == len(written)
            assert daemon.partition(f"local-{name}")["local_start"] == 0
        daemon_ops.create(daemon, "live")
        topics = [f"{tier}-{name}" for name in values for tier in ("evicted", "local")]
        with java_consumer.keep_busy(daemon.address, "live", interval_s=0.001):
            records = java_consumer.consume(daemon.address, ["live", *topics], limit_s=120).records
        assert daemon.status()["health"]["status"] == "ok"

    for topic in topics:
        received = [(each.offset, each.value_bytes, each.value_crc) for each in records if each.topic == topic]
        assert received == expected[topic.partition("-")[2]], topic
    live = [each.offset for each in records if each.topic == "live"]
    assert live
    assert live == list(range(len(live)))

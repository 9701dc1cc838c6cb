"""Migration: a single tierd takes over the topics that watch mode archived from a Kafka cluster."""

from pathlib import Path

import pytest

from kit.checkers.kafka_responses import LATEST, KafkaConnection
from kit.clients import traffic
from kit.servers.daemon import StartupFailed, running
from kit.servers.kafka import running as kafka_running
from kit.servers.watch_daemon import watching

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(300)]

TOPIC = "orders"
COUNT = 3_000


@pytest.mark.full
def test_single_broker_continues_the_archived_topics(tmp_path: Path) -> None:
    bucket = f"file:{tmp_path / 'watch' / 'bucket'}"
    sent = list(traffic.stream(TOPIC, 0, COUNT, 1000))
    with kafka_running(tmp_path / "kafka", {"log.segment.bytes": str(1024 * 1024)}) as kafka:
        traffic.produce_confluent(kafka.address, TOPIC, sent[: COUNT // 2])
        with watching(kafka, tmp_path / "watch") as watcher:
            watcher.run_command("copy", "--wait")
            assert watcher.stop() == 0
            traffic.produce_confluent(kafka.address, TOPIC, sent[COUNT // 2 :])
            kafka.stop()
            active_base = max(int(path.stem) for path in (kafka.data / f"{TOPIC}-0").glob("*.log"))
            assert COUNT // 2 < active_base < COUNT
            end = COUNT  # without a leader, the confirmed part of the active segment is uploaded too
            watcher.start().run_command("copy", "--wait")  # checked against Kafka's own files
            assert watcher.stop() == 0
    with pytest.raises(StartupFailed, match="--recover"):
        running(tmp_path / "own", bucket).__enter__()
    with running(tmp_path / "own", bucket, "--recover", "--take-over") as daemon:
        with KafkaConnection(daemon.address) as client:
            assert client.list_offsets(TOPIC, LATEST).offset == end
        more = list(traffic.stream(TOPIC, end, end + 100, 1000))
        traffic.produce_confluent(daemon.address, TOPIC, more)
        read = traffic.consume_confluent(daemon.address, TOPIC, 0, end + len(more))
        assert traffic.digest(read) == traffic.digest([*sent[:end], *more])
        daemon.run_command("copy", "--wait", "--roll")
        assert daemon.partition(TOPIC)["copied_to"] == end + len(more)
        assert daemon.stop() == 0
    with pytest.raises(StartupFailed, match="use a separate prefix"):
        watcher.start()

"""The cluster is gone: one tierd goes on with the topics that others have archived beside it."""

from pathlib import Path

import pytest

from kit import traffic
from kit.answers import LATEST, Asker
from kit.daemon import DidNotStart, running
from kit.kafka import running as kafka_running
from kit.watching import watching

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(300)]

TOPIC = "orders"
COUNT = 3_000


def test_one_tierd_goes_on_with_the_topics(tmp_path: Path) -> None:
    bucket = f"file:{tmp_path / 'beside' / 'bucket'}"
    sent = list(traffic.stream(TOPIC, 0, COUNT, 1000))
    with kafka_running(tmp_path / "kafka", {"log.segment.bytes": str(1024 * 1024)}) as kafka:
        traffic.produce_confluent(kafka.address, TOPIC, sent[: COUNT // 2])
        with watching(kafka, tmp_path / "beside") as watcher:
            watcher.verb("copy", "--wait")
            assert watcher.stop() == 0
            traffic.produce_confluent(kafka.address, TOPIC, sent[COUNT // 2 :])
            kafka.stop()
            end = max(int(path.stem) for path in (kafka.data / f"{TOPIC}-0").glob("*.log"))
            assert end > COUNT // 2
            watcher.start().verb("copy", "--wait")  # by what Kafka's own files say
            assert watcher.stop() == 0
    with pytest.raises(DidNotStart, match="--recover"):
        running(tmp_path / "own", bucket).__enter__()
    with running(tmp_path / "own", bucket, "--recover") as own:
        with Asker(own.address) as asker:
            assert asker.list_offsets(TOPIC, LATEST).offset == end
        more = list(traffic.stream(TOPIC, end, end + 100, 1000))
        traffic.produce_confluent(own.address, TOPIC, more)
        read = traffic.consume_confluent(own.address, TOPIC, 0, end + len(more))
        assert traffic.digest(read) == traffic.digest([*sent[:end], *more])
        own.verb("copy", "--wait", "--roll")
        assert own.partition(TOPIC)["copied_to"] == end + len(more)
        assert own.stop() == 0
    with pytest.raises(DidNotStart, match="prefix of its own"):
        watcher.start()

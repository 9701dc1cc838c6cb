"""A real Kafka agrees with the recordings, so a difference that the checker reports is tierd's."""

from pathlib import Path

import pytest

from kit.checkers.kafka_responses import check
from kit.golden import golden
from kit.servers.kafka import Kafka, opened, running

pytestmark = [pytest.mark.kafka, pytest.mark.full]


def test_kafka_reproduces_every_recorded_response(tmp_path: Path) -> None:
    recording = golden("kafka") / "final.answers.jsonl"
    topics = sorted({line.split('"topic": "')[1].split('"')[0] for line in recording.read_text().splitlines()})
    with opened(tmp_path, golden("kafka") / "final", topics) as kafka:
        report = check(kafka.address, recording)
    assert report.total == 3812
    assert report.matched == report.total, report
    assert not report.retries


def test_kafka_can_be_killed_and_restarted(tmp_path: Path) -> None:
    with running(tmp_path) as kafka:
        _create(kafka, "before")
        kafka.kill()
        kafka.start()
        _create(kafka, "after")
        assert {"before", "after"} <= set(kafka.tool("TopicCommand", "--list").split())


def _create(kafka: Kafka, topic: str) -> None:
    assert f"Created topic {topic}" in kafka.tool("TopicCommand", "--create", "--topic", topic)

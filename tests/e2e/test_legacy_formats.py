"""A directory that Kafka 2.8 wrote in message formats v0 and v1, through adoption, import, archive and restore.

The expected records and time lookups are Kafka's own answers (tests/golden/PROVENANCE.md).
"""

import json
import shutil
from pathlib import Path

import confluent_kafka
import kafka
import pytest

from broker.client import Client, batch
from kit.builders.legacy import T0_MS
from kit.golden import golden
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

RECORDS = 60
KAFKA_PYTHON_TOPICS = ("v0-none", "v0-gzip", "v1-none", "v1-gzip", "v1-lz4", "v1-compacted", "v1-append-time")
"""It needs further packages for snappy and for LZ4 in v0."""


@pytest.fixture
def answers():
    return json.loads((golden("legacy") / "answers.json").read_text())


def logs(data, answers):
    return {topic: b"".join(map(Path.read_bytes, sorted(data.glob(f"{topic}-0/*.log")))) for topic in answers}


def row(offset, timestamp_ms, key, value):
    return [offset, timestamp_ms or 0, key.decode(), value and value.decode()]


def is_complete(found):
    return all(rows and rows[-1][0] >= RECORDS - 1 for rows in found.values())


def consume_confluent(address, topics):
    settings = {"group.id": "reader", "enable.auto.commit": False, "check.crcs": True}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, **settings})
    found = {topic: [] for topic in topics}
    try:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0) for topic in topics])
        while not is_complete(found):
            message = consumer.poll(60)
            assert message is not None
            assert message.error() is None
            found[message.topic()].append(row(message.offset(), message.timestamp()[1], message.key(), message.value()))
    finally:
        consumer.close()
    return found


def consume_kafka_python(address, topics):
    consumer = kafka.KafkaConsumer(bootstrap_servers=address, consumer_timeout_ms=60_000, enable_auto_commit=False)
    found = {topic: [] for topic in topics}
    try:
        consumer.assign([kafka.TopicPartition(topic, 0) for topic in topics])
        consumer.seek_to_beginning()
        while not is_complete(found):
            record = next(consumer)
            found[record.topic].append(row(record.offset, record.timestamp, record.key, record.value))
    finally:
        consumer.close()
    return found


def client_of(daemon):
    host, port = daemon.address.rsplit(":", 1)
    return Client((host, int(port)))


def assert_answers_like_kafka(daemon, answers):
    expected = {topic: answer["records"] for topic, answer in answers.items()}
    assert consume_confluent(daemon.address, list(answers)) == expected
    assert consume_kafka_python(daemon.address, KAFKA_PYTHON_TOPICS) == {t: expected[t] for t in KAFKA_PYTHON_TOPICS}
    with client_of(daemon) as client:
        for topic, answer in answers.items():
            lookups = answer["offsets_for_times"]
            assert [[at_ms, client.list_offsets(topic, at_ms).offset] for at_ms, _ in lookups] == lookups, topic


def test_adopt_serve_copy_verify_and_restore(tmp_path, capsys, answers):
    data, remote = tmp_path / "data", f"file:{tmp_path / 'bucket'}"
    shutil.copytree(golden("legacy") / "data", data)
    original = logs(data, answers)
    assert tierd(capsys, "assign-ids", "--data", data).code == 0
    with running(data, remote) as daemon:
        assert_answers_like_kafka(daemon, answers)
        daemon.run_command("copy", "--wait", "--roll")
        assert logs(data, answers) == original
        daemon.run_command("evict")
        assert {daemon.partition(topic)["local_start"] for topic in answers} == {RECORDS}
        assert_answers_like_kafka(daemon, answers)
        assert daemon.stop() == 0
    assert not list(tmp_path.glob("*/set-aside/*/*.log*"))
    verified = tierd(capsys, "verify", "--deep", "--remote", remote)
    assert verified.code == 0, verified

    assert tierd(capsys, "restore", "--remote", remote, "--to", tmp_path / "all").code == 0
    assert logs(tmp_path / "all", answers) == original
    with running(tmp_path / "all") as daemon, client_of(daemon) as client:
        assert_answers_like_kafka(daemon, answers)
        assert {client.produce(topic, batch()).base_offset for topic in answers} == {RECORDS}

    until_ms = T0_MS + 20_000
    assert tierd(capsys, "restore", "--remote", remote, "--to", tmp_path / "cut", "--until", str(until_ms)).code == 0
    cut = logs(tmp_path / "cut", answers)
    assert all(original[topic].startswith(cut[topic]) for topic in answers)
    with running(tmp_path / "cut") as daemon, client_of(daemon) as client:
        ends = {topic: client.list_offsets(topic, -1).offset for topic in answers if "compacted" not in topic}
    without_timestamps = dict.fromkeys(("v0-none", "v0-gzip", "v0-snappy", "v0-lz4"), RECORDS)
    with_timestamps = dict.fromkeys(("v1-none", "v1-gzip", "v1-snappy", "v1-lz4", "mixed"), 20)
    assert ends == {**without_timestamps, **with_timestamps, "v1-append-time": 0}


def test_import_and_archive(tmp_path, capsys, answers):
    remote = f"file:{tmp_path / 'bucket'}"
    source = golden("legacy") / "data"
    imported = tierd(capsys, "import", "--from", source, "--remote", remote, "--state", tmp_path / "state", "--active")
    assert imported.code == 0, imported
    assert tierd(capsys, "verify", "--deep", "--remote", remote).code == 0
    archive = ArchiveDaemon(tmp_path / "archive", remote, tmp_path / "archive-state")
    try:
        assert_answers_like_kafka(archive.start(), answers)
    finally:
        archive.kill()
    assert tierd(capsys, "restore", "--remote", remote, "--to", tmp_path / "restored").code == 0
    assert logs(tmp_path / "restored", answers) == logs(source, answers)
    exported = tierd(capsys, "export-metadata", "--remote", remote, "--to", tmp_path / "kafka", "--topic", "v1-gzip")
    assert (exported.code, "Kafka cannot tier it without leader epochs" in exported.err) == (1, True)

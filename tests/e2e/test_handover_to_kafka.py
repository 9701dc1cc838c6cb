"""Kafka serves the bucket's segments after it is given the output of `tierd export-metadata`."""

import shutil
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from kit.checkers.kafka_responses import EARLIEST_LOCAL, LATEST, LATEST_TIERED, KafkaConnection
from kit.clients.traffic import consume_confluent
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from kit.servers.archive_daemon import aiven_bucket
from kit.servers.tiered_kafka import compile_plugin
from tierd.recovery.handover import TOPIC
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_partition_metadata

pytestmark = [pytest.mark.full, pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(300)]


def test_kafka_takes_over_from_the_exported_metadata(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Follow the documented procedure, with a plugin that uses Aiven's keys. Kafka then evicts its local segments."""
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    remote = ("--remote", f"file:{bucket}")
    settings = compile_plugin("BucketReader", tmp_path / "plugin") | {"rsm.config.bucket": str(bucket)}
    broker = kafka.Kafka(tmp_path / "kafka", settings)
    try:
        broker.format()
        assert tierd(capsys, "restore", *remote, "--to", broker.data, "--keep-ids", "--kafka").code == 0
        broker.start()
        metadata_files = [broker.data / f"{TOPIC}-{number}" / file_names.PARTITION_METADATA for number in range(3)]
        until("its topic", lambda: all(path.exists() for path in metadata_files))
        broker.kill()
        topic_id = parse_partition_metadata(metadata_files[0].read_bytes(), "")
        for path in broker.data.glob(f"{TOPIC}-*"):
            shutil.rmtree(path)
        where = ("--to", broker.data, "--topic-id", str(topic_id), "--partitions", "3")
        assert tierd(capsys, "export-metadata", *remote, *where).code == 0
        broker.start()
        _tier(broker.address, "plain")
        with KafkaConnection(broker.address) as connection:
            until("leads", lambda: connection.list_offsets("plain", LATEST).leader_epoch > 1)
            until("knows", lambda: connection.list_offsets("plain", LATEST_TIERED).offset == 239)
            until("evicts", lambda: connection.list_offsets("plain", EARLIEST_LOCAL).offset == 240)
        read = consume_confluent(broker.address, "plain", 0, 240)
        assert [message.offset for message in read] == list(range(240))
    finally:
        broker.kill()


def _tier(address: str, topic: str) -> None:
    """Enable tiering, with a local retention that keeps only the active segment."""
    wanted = {"remote.storage.enable": "true", "local.retention.ms": "1"}
    entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in wanted.items()]
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
    admin = AdminClient({"bootstrap.servers": address})
    admin.incremental_alter_configs([resource])[resource].result(60)

"""A real Kafka resumes from a restored watch mode archive: no transaction hangs, and new producers work."""

import subprocess
import time
from pathlib import Path

import confluent_kafka
import pytest

from e2e.test_restore import config_of, consume_committed, position, restore
from kit.builders.watch_archive import GROUP, WatchArchive
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from tierd.storage.format import file_names

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(300)]


def build_archive(folder: Path) -> Path:
    """The producers have the ids that a new cluster assigns first, and timestamps with which they have not expired."""
    archive, now_ms = WatchArchive(folder), int(time.time() * 1000)
    hanging, gap, _ = (archive.add_topic(name) for name in ("hanging", "gap", "idle"))
    hanging.data(now_ms, producer=(1, 5))
    hanging.data(now_ms, producer=(0, 0))
    hanging.data(now_ms)
    hanging.marker(now_ms, (0, 0))
    hanging.data(now_ms, producer=(2, 0))
    hanging.data(now_ms)
    archive.upload()
    for sequence in range(2):
        gap.data(now_ms, producer=(1, 5), sequence=sequence)
        gap.data(now_ms)
        gap.marker(now_ms, (1, 5))
    gap.upload(archive.store, (0, 2), (3, 6))
    archive.commit(now_ms, hanging=50, gap=1, idle=7)
    settings = {"max.message.bytes": "5000000", "retention.ms": "1", "min.insync.replicas": "2"}
    archive.put_settings(archive.settings_of("hanging", settings))
    return Path(archive.url.removeprefix("file:"))


def committed_offsets(broker: kafka.Kafka, topic: str) -> list[int]:
    return [offset for offset, _ in consume_committed(broker.address, topic, 100)]


def check_resumes(broker: kafka.Kafka) -> None:
    assert position(broker.address, GROUP, "hanging", "gap", "idle") == {"hanging": 6, "gap": 1, "idle": 0}
    assert committed_offsets(broker, "hanging") == [1, 2, 5]
    assert committed_offsets(broker, "gap") == [1, 3, 4]
    settings = config_of(broker.address, "hanging")
    names = ("max.message.bytes", "retention.ms", "min.insync.replicas")
    assert [settings[name] for name in names] == ["5000000", "-1", "1"]
    idempotent = confluent_kafka.Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    idempotent.produce("hanging", b"idempotent")
    assert idempotent.flush(60) == 0
    transactional = confluent_kafka.Producer({"bootstrap.servers": broker.address, "transactional.id": "new"})
    transactional.init_transactions(60)
    transactional.begin_transaction()
    transactional.produce("hanging", b"transactional")
    transactional.commit_transaction(60)
    until("the new records are visible", lambda: committed_offsets(broker, "hanging") == [1, 2, 5, 8, 9])


@pytest.mark.parametrize("rebuilds", [False, pytest.param(True, marks=pytest.mark.full)], ids=["clean", "rebuilt"])
def test_kraft_broker_resumes(tmp_path: Path, rebuilds: bool) -> None:
    """The result is the same if Kafka rebuilds all state from the log, as a new replica does."""
    with kafka.formatted(tmp_path / "kafka") as broker:
        restore(build_archive(tmp_path / "bucket"), broker.data, "--kafka", expect=1)
        if rebuilds:
            (broker.data / file_names.CLEAN_SHUTDOWN).unlink()
            (broker.data / file_names.RECOVERY_POINT_CHECKPOINT).unlink()
            for path in [*broker.data.glob("[hg]*/*.snapshot"), *broker.data.glob("[hg]*/*index")]:
                path.unlink()
        check_resumes(broker.start())
        assert rebuilds or broker.recovered_nothing(4)


@pytest.mark.full
@pytest.mark.parametrize("version", kafka.ZOOKEEPER_VERSIONS)
def test_zookeeper_broker_resumes(tmp_path: Path, version: str) -> None:
    with kafka.running_zookeeper(tmp_path / "zookeeper", version) as zookeeper:
        broker = kafka.ZooKeeperKafka(tmp_path / "kafka", {"broker.id": "4"}, version=version, zookeeper=zookeeper)
        restore(build_archive(tmp_path / "bucket"), broker.data, "--zookeeper-broker", "4", expect=1)
        shell = [
            "java",
            *kafka.FLAGS,
            "-cp",
            f"{kafka.jars(version)}/*",
            "org.apache.zookeeper.ZooKeeperMainWithTlsSupportForKafka",
        ]
        commands = (broker.home / "data.tierd" / "zookeeper-commands.txt").read_bytes()
        subprocess.run(
            [*shell, "-server", zookeeper], input=commands, capture_output=True, timeout=kafka.TOOL_S, check=True
        )
        try:
            check_resumes(broker.start())
        finally:
            broker.kill()

"""Runs a real Kafka whose own tiered storage is a directory, with remote reads that are counted and can be delayed."""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kit.harnesses.daemon_ops import until
from kit.servers import kafka

TOPIC_CONFIG = {"remote.storage.enable": "true", "local.retention.ms": "1000"}
"""Kafka moves the records of such a topic to its remote tier a second after their timestamp."""


@dataclass
class TieredKafka:
    broker: kafka.Kafka
    directory: Path

    @property
    def address(self) -> str:
        return self.broker.address

    @property
    def remote_reads(self) -> int:
        return (self.directory / "reads").stat().st_size

    def delay_reads(self, delay_ms: int) -> None:
        """Kafka gives up after 500 ms (`remote.fetch.max.wait.ms`), and responds without records or an error."""
        (self.directory / "delay-ms.new").write_text(str(delay_ms))
        (self.directory / "delay-ms.new").rename(self.directory / "delay-ms")

    def wait_until_remote(self, topic: str, stop: int, partitions: int = 1) -> None:
        """Wait until the offsets below *stop* are only in the remote tier."""

        def is_remote(number: int) -> bool:
            bases = [int(path.stem) for path in (self.broker.data / f"{topic}-{number}").glob("*.log")]
            return min(bases, default=0) >= stop

        until("Kafka has moved the records", lambda: all(map(is_remote, range(partitions))), timeout_s=kafka.START_S)


def compile_plugin(name: str, folder: Path) -> dict[str, str]:
    """Compile the RemoteStorageManager kit/java/*name*.java into *folder*. Return the settings of a broker with it."""
    shutil.copytree(kafka.compile_class(name), folder, dirs_exist_ok=True)
    return {
        "remote.log.storage.system.enable": "true",
        "remote.log.storage.manager.class.name": name,
        "remote.log.storage.manager.class.path": f"{folder}/",
        "remote.log.metadata.manager.listener.name": "PLAINTEXT",
        "rlmm.config.remote.log.metadata.topic.replication.factor": "1",
        "rlmm.config.remote.log.metadata.topic.num.partitions": "3",
        "remote.log.manager.task.interval.ms": "500",
        "log.retention.check.interval.ms": "500",
        "log.initial.task.delay.ms": "500",
    }


@contextmanager
def running(home: Path, settings: Mapping[str, str] | None = None) -> Iterator[TieredKafka]:
    """A fresh Kafka in *home*, stopped at the end. Create its topics with `TOPIC_CONFIG`."""
    directory = home / "remote"
    directory.mkdir(parents=True)
    (directory / "reads").touch()
    (directory / "delay-ms").write_text("0")
    plugin = compile_plugin("SlowRemoteStorage", home / "plugin") | {"rsm.config.directory": str(directory)}
    with kafka.running(home, plugin | dict(settings or {})) as broker:
        yield TieredKafka(broker, directory)

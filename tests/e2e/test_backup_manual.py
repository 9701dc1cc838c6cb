"""Runs the commands of docs/recover/lost-tierd-host.md against a daemon with SASL users."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewPartitions

from kit.clients import traffic
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture, in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.paths import REPOSITORY
from kit.ports import free_ports
from kit.servers.daemon import Daemon, running
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.remote.format.topic_files import read_topic

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(shutil.which("sqlite3") is None, reason="needs sqlite3")]

LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "alice",
    "sasl.password": "open sesame",
}

LATER = {"new": {}, "kv": {"cleanup.policy": "compact"}, "own": {"max.message.bytes": "5242880"}}
"""The topics that are created after the backup, with their settings."""


def follow(section: str, root: Path) -> str:
    """Run a section's commands with the test's paths and user. The caller stops and starts the daemon."""
    page = (REPOSITORY / "docs/recover/lost-tierd-host.md").read_text()
    script = page.partition(f"## {section}\n")[2].partition("```sh\n")[2].partition("```")[0]
    assert script
    script = re.sub(r"/var/lib/tierd|/var/backups", str(root), re.sub(r"systemctl .*", "", script))
    script = script.replace("-o tierd -g tierd", f"-o {os.getuid()} -g {os.getgid()}")
    return subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=True).stdout


def write(daemon: Daemon, topic: str, start: int) -> list[traffic.Message]:
    sent = list(traffic.stream(topic, start, start + 10, 100))
    traffic.produce_confluent(daemon.address, topic, sent)
    return sent


@dataclass
class Backup:
    """A running daemon whose registry was backed up before most of its topics were changed."""

    daemon: Daemon
    remote: BucketFixture
    secured_address: str
    sent: dict[str, list[traffic.Message]]

    def check(self) -> None:
        """Start the daemon, log in, and read every record."""
        self.daemon.start()
        daemon_ops.copy(self.daemon, roll=True)
        for topic, messages in self.sent.items():
            assert traffic.consume_confluent(self.secured_address, topic, 0, len(messages), **LOGIN) == messages
        added = self.daemon.partition("old", 1)
        assert (added["log_start"], added["log_end"]) == (0, 1)


@pytest.fixture
def remote(request: pytest.FixtureRequest, tmp_path: Path) -> BucketFixture:
    """A directory bucket, or an S3 bucket behind the proxy if the test uses `s3_link`."""
    if "s3_link" not in request.fixturenames:
        return in_folder(tmp_path / "bucket")
    in_server = in_s3(request.getfixturevalue("weed_server"), f"backup-{os.urandom(4).hex()}")
    return in_server.via_proxy(request.getfixturevalue("s3_link").endpoint)


@pytest.fixture
def backup(tmp_path: Path, remote: BucketFixture, capsys) -> Iterator[Backup]:
    secured = f"127.0.0.1:{free_ports(1)[0]}"
    sets = [f"listeners.SASL.address={secured}", "listeners.SASL.security.protocol=SASL_PLAINTEXT"]
    sets += ["remote.head.interval.ms=100", "log.retention.check.interval.ms=100"]
    (tmp_path / "password").write_text(LOGIN["sasl.password"])
    options = (*remote.set_args, *(f"--set={text}" for text in sets))
    with running(tmp_path / "data", remote.url, *options, env=remote.env) as daemon:
        add = ("users", "add", "alice", "--password-file", tmp_path / "password")
        assert tierd(capsys, *add, *daemon.location_args).code == 0
        for topic in ("old", "deleted"):
            daemon_ops.create(daemon, topic, retention_bytes="1")
        assert follow("Backing up what the bucket lacks", tmp_path) == "ok\n"
        assert (tmp_path / "tierd-registry.sqlite").stat().st_mode & 0o077 == 0

        daemon_ops.alter(daemon, "old", retention_bytes="-1")
        daemon_ops.delete(daemon, "deleted")
        for topic, config in {**LATER, "brief": {}}.items():
            daemon_ops.create(daemon, topic, **config)
        daemon_ops.delete(daemon, "brief")
        for topic in ("old", "own"):
            add_partition_with_a_record(daemon, topic)
        sent = {topic: write(daemon, topic, 0) for topic in ("old", "new")}
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        yield Backup(daemon, remote, secured, sent)


def add_partition_with_a_record(daemon: Daemon, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": daemon.address})
    admin.create_partitions([NewPartitions(topic, 2)])[topic].result(60)
    producer = Producer({"bootstrap.servers": daemon.address})
    producer.produce(topic, b"added", partition=1)
    assert producer.flush(60) == 0


def later_rows(root: Path) -> list[TopicRow]:
    with closing(Registry.open(root / "data.tierd" / "registry.sqlite")) as registry:
        return [row for row in registry.topics() if row.name in LATER]


def check_later_topics(backup: Backup, root: Path, rows: list[TopicRow]) -> None:
    """Stop the daemon, and check that the registry and the bucket have the topics as they were in *rows*."""
    daemon, bucket = backup.daemon, backup.remote.bucket
    daemon_ops.until("the deleted topics are gone", lambda: not {"deleted", "brief"} & daemon_ops.topics(daemon))
    assert daemon.stop() == 0
    assert later_rows(root) == rows
    assert {row.name: row.config for row in rows} == LATER
    for row in rows:
        file = read_topic(bucket.store, bucket.keys, row.name, row.id)
        assert file is not None
        assert (file.config, file.adopted, file.partitions) == (row.config, False, row.partitions)


@pytest.mark.parametrize("is_lost", [True, pytest.param(False, marks=pytest.mark.full)])
def test_backup_restores_logins_and_loses_no_later_records(backup: Backup, tmp_path: Path, is_lost: bool) -> None:
    for topic, messages in backup.sent.items():
        messages += write(backup.daemon, topic, len(messages))
    assert backup.daemon.stop() == 0
    rows = later_rows(tmp_path)
    if is_lost:
        shutil.rmtree(tmp_path / "data.tierd")
    follow("Restoring the registry", tmp_path)
    backup.check()
    check_later_topics(backup, tmp_path, rows)


@pytest.mark.full
@pytest.mark.s3
@pytest.mark.parametrize(("is_lost", "is_restarted"), [(True, True), (True, False), (False, False)])
def test_later_topics_keep_their_settings_after_a_start_without_the_bucket(
    backup: Backup, tmp_path: Path, s3_link: TcpProxy, is_lost: bool, is_restarted: bool
) -> None:
    daemon = backup.daemon
    assert daemon.stop() == 0
    rows = later_rows(tmp_path)
    if is_lost:
        shutil.rmtree(tmp_path / "data.tierd")
    follow("Restoring the registry", tmp_path)
    s3_link.cut()
    daemon.start()
    assert daemon.status()["claim"] == "pending"
    assert (later_rows(tmp_path) == rows) != is_lost, "a catalog supplies the settings at once"
    if is_restarted:
        assert daemon.stop() == 0
    s3_link.restore()
    if is_restarted:
        daemon.start()
    daemon_ops.until("the claim", lambda: daemon.status()["claim"] == "held" or None)
    daemon_ops.copy(daemon, roll=True)
    check_later_topics(backup, tmp_path, rows)


@pytest.mark.full
def test_backup_from_before_a_name_was_reused_serves_the_later_topic(backup: Backup, tmp_path: Path) -> None:
    backup.sent["deleted"] = write(backup.daemon, "deleted", 0)
    assert backup.daemon.stop() == 0
    follow("Restoring the registry", tmp_path)
    backup.check()


@pytest.mark.full
def test_users_are_restored_on_a_new_host(backup: Backup, tmp_path: Path) -> None:
    daemon, usual = backup.daemon, backup.daemon.extra
    assert daemon.stop() == 0
    for name in ("data", "data.tierd"):
        shutil.rmtree(tmp_path / name)
    daemon.extra = [*usual, "--recover", "--take-over"]
    assert daemon.start().stop() == 0
    daemon.extra = usual
    follow("Restoring only the users", tmp_path)
    backup.check()

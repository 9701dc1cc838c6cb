"""Runs the `kafka-acls.sh` commands of docs/setup/kafka-connections.md on a real Kafka, and uses what they grant."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import produce
from kit.paths import REPOSITORY
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full, pytest.mark.timeout(600)]

PAGE = REPOSITORY / "docs/setup/kafka-connections.md"
USERS = ("mirror", "watch", "replay")
"""Each takes the place of the page's `User:tierd` in one section, so that no section relies on another."""
RECORDS, COMMITTED = 5, 2


@dataclass(frozen=True)
class SecuredCluster:
    broker: kafka.Kafka
    """Its plaintext listener serves the super user."""
    sasl_address: str

    def grant(self, heading: str, user: str) -> Path:
        """Run the commands under *heading* for *user*, and return that user's properties file."""
        section = PAGE.read_text().partition(f"\n### {heading}\n")[2]
        commands = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[0].replace("User:tierd", f"User:{user}")
        java = shlex.join(["java", *kafka.FLAGS, "-cp", f"{kafka.jars()}/*", "org.apache.kafka.tools.AclCommand"])
        script = f'BOOTSTRAP={self.broker.address}\nkafka-acls.sh() {{ {java} "$@"; }}\n{commands}'
        (self.broker.home / "admin.properties").touch()
        done = subprocess.run(
            ["bash", "-euc", script], cwd=self.broker.home, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done
        properties = self.broker.home / f"{user}.properties"
        properties.write_text(
            f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username={user}\nsasl.password=s3cret\n"
        )
        return properties


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    plain, controller, sasl = free_ports(3)
    listeners = f"PLAINTEXT://127.0.0.1:{plain},SASL_PLAINTEXT://127.0.0.1:{sasl}"
    users = " ".join(f'user_{user}="s3cret"' for user in USERS)
    settings = {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            f"org.apache.kafka.common.security.plain.PlainLoginModule required {users};"
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    broker = kafka.Kafka(tmp_path / "kafka", settings, kafka.FLAGS, plain, controller)
    try:
        yield SecuredCluster(broker.start(), f"127.0.0.1:{sasl}")
    finally:
        broker.kill()


def has_exact_offsets(capsys: pytest.CaptureFixture[str], daemon: Daemon) -> bool:
    return "group offsets: exact" in tierd(capsys, "status", *daemon.location_args).out


def archive_everything(capsys: pytest.CaptureFixture[str], daemon: Daemon, *settings: str | Path) -> None:
    """Assert that `doctor` misses no permission, and that the daemon archives records and exact group offsets."""
    assert daemon.remote is not None
    Path(daemon.remote.removeprefix("file:")).mkdir()
    daemon.start()
    try:
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.until("exact group offsets", lambda: has_exact_offsets(capsys, daemon) or None)
        diagnosis = doctor(capsys, *settings, *daemon.location_args, "--remote", daemon.remote)
    finally:
        daemon.stop()
    assert {row["status"] for row in diagnosis.rows if row["check"].startswith("kafka")} == {"pass"}, diagnosis.rows
    assert len(tierd(capsys, "cat", "orders", "--remote", daemon.remote).out.splitlines()) == RECORDS


def test_documented_acls_suffice_to_archive_and_to_replay(cluster, tmp_path, capsys):
    broker, target = cluster.broker, Target(cluster.broker.address)
    target.create("orders", config={"retention.ms": "604800000"})
    produce(broker.address, "orders", RECORDS)
    commit(broker.address, "billing", {"orders": COMMITTED})

    login = ["--client-config", str(cluster.grant("For a mirror", "mirror"))]
    bucket = f"file:{tmp_path / 'mirror-bucket'}"
    mirror = MirrorDaemon(tmp_path / "mirror", bucket, extra=login, bootstrap=cluster.sasl_address, has_listener=False)
    archive_everything(capsys, mirror, "--mode", "mirror", "--bootstrap", cluster.sasl_address, *login)

    login = ["--bootstrap", cluster.sasl_address, "--client-config", str(cluster.grant("For watch mode", "watch"))]
    remote = f"file:{tmp_path / 'watch-bucket'}"
    watch = WatchDaemon(
        tmp_path / "watch", remote, tmp_path / "state", login, kafka_config=broker.configuration, has_listener=False
    )
    archive_everything(capsys, watch, "--mode", "watch", "--kafka-config", broker.configuration, *login)

    target.delete("orders")
    broker.tool("AclCommand", "--remove", "--force", "--group", "*", "--resource-pattern-type", "literal")
    login = ["--bootstrap", cluster.sasl_address, "--client-config", str(cluster.grant("For a replay", "replay"))]
    for step in (("--acls",), ("--apply-settings", "all")):
        done = tierd(capsys, "replay", "--all", *step, "--remote", bucket, *login)
        assert done.code == 0, done
    assert target.committed("billing", "orders") == {0: COMMITTED}
    assert target.settings("orders")["retention.ms"] == "604800000"
    assert "User:mirror" in broker.tool("AclCommand", "--list", "--group", "*")

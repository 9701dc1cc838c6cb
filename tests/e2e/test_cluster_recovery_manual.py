"""Runs the commands of docs/recover/lost-kafka-cluster.md and docs/recover/restore-to-disk.md, as printed."""

import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from e2e.test_restore import config_of, consume_committed, position
from kit.builders.kafka_access import ACLS, put_access
from kit.builders.watch_archive import GROUP, WatchArchive
from kit.harnesses.commit_history import Follower, OffsetsTopic
from kit.harnesses.daemon_ops import until
from kit.paths import REPOSITORY
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.kafka import START_S, Kafka
from kit.servers.kafka_cluster import Cluster
from kit.workloads.disaster_clients import new_producer, write
from tierd.base.ids import Uuid
from tierd.remote.format.node_reports import put_node, read_node
from tierd.remote.stores.factory import Bucket

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full, pytest.mark.timeout(900)]

PAGES = "".join(
    (REPOSITORY / f"docs/recover/{name}.md").read_text() for name in ("lost-kafka-cluster", "restore-to-disk")
)
SCRIPTS = {
    "kafka-storage.sh": "kafka.tools.StorageTool",
    "kafka-configs.sh": "kafka.admin.ConfigCommand",
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-metadata-quorum.sh": "org.apache.kafka.tools.MetadataQuorumCommand",
    "kafka-leader-election.sh": "org.apache.kafka.tools.LeaderElectionCommand",
    "kafka-reassign-partitions.sh": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
}
"""Kafka's jars come without its shell scripts, each of which only runs a class."""
TOPICS = ("orders", "__consumer_offsets", "__transaction_state")
RECORDS, COMMITTED = 5, 3


def code_blocks(heading: str, language: str = "sh") -> list[str]:
    (section,) = (text for text in re.split(r"\n##+ ", PAGES) if text.startswith(heading))
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


@dataclass(frozen=True)
class Shell:
    env: dict[str, str]

    def run(self, node: Kafka, commands: str) -> str:
        """Run *commands* in the directory of the node's `server.properties`, and return their output."""
        words = ["bash", "-euo", "pipefail", "-c", commands]
        done = subprocess.run(words, cwd=node.home, env=self.env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done
        return done.stdout


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that are not formatted yet, with the page's `server.properties` and local addresses."""
    (template,) = code_blocks("Restoring into Kafka", "properties")
    ports, nodes = free_ports(6), {}
    for number, port, controller_port in zip((1, 2, 3), ports[:3], ports[3:], strict=True):
        node = nodes[number] = Kafka(tmp_path / f"node-{number}", port=port, controller_port=controller_port)
        text = template.replace("node.id=1", f"node.id={number}").replace("/var/lib/kafka/data", str(node.data))
        text = text.replace("//kafka-1:9092", f"//{node.address}")
        text = text.replace("//kafka-1:9093", f"//127.0.0.1:{controller_port}")
        node.home.mkdir()
        node.configuration.write_text(text.replace("kafka-1:9093", f"127.0.0.1:{ports[3]}"))
    yield Cluster(nodes)
    Cluster(nodes).kill()


@pytest.fixture
def shell(tmp_path: Path, cluster: Cluster) -> Shell:
    java = ["java", *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{kafka.jars()}/*"]
    programs = {name: [*java, main] for name, main in SCRIPTS.items()} | {"tierd": [sys.executable, "-m", "tierd"]}
    folder, first = tmp_path / "bin", cluster.nodes[1]
    folder.mkdir()
    for name, words in programs.items():
        (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (folder / name).chmod(0o755)
    variables = {
        "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        "ARCHIVE": build_archive(tmp_path / "bucket"),
        "PASSWORD": "secret",
        "CLIENT_CONFIG": "client.properties",
        "LOG_DIR": str(first.data),
        "BOOTSTRAP": first.address,
        "CLUSTER_ID": str(Uuid(b"\1" * 16)),
    }
    return Shell({**os.environ, **variables})


def build_archive(folder: Path) -> str:
    archive, now_ms = WatchArchive(folder), int(time.time() * 1000) - 60_000
    orders = archive.add_topic("orders")
    for _ in range(RECORDS):
        orders.data(now_ms)
    archive.upload()
    archive.commit(now_ms + 2_000, orders=COMMITTED)
    archive.put_settings(archive.settings_of("orders", {"retention.ms": "604800000"}))
    archive.report(1, orders=now_ms + 10_000)
    commits = OffsetsTopic(now_ms + 1_000)
    follower = Follower(Bucket(archive.store, archive.keys, archive.url), commits, mode="watch")
    commits.commit(GROUP, "orders", COMMITTED)
    follower.flush()
    commits.time_ms = now_ms + 10_000
    report = replace(read_node(archive.store, archive.keys, 1), commit_history=follower.flush())
    put_node(archive.store, archive.keys, report)
    put_access(archive)
    return archive.url


def commit_transaction(address: str) -> None:
    producer = new_producer(address, "orders")
    producer.init_transactions(START_S)
    producer.begin_transaction()
    write(producer, [("orders", 0)], b"new", 1)
    producer.commit_transaction(START_S)


def test_empty_cluster_needs_one_command_and_the_passwords(cluster: Cluster, shell: Shell) -> None:
    node = cluster.nodes[1]
    authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    node.configuration.write_text(f"{node.configuration.read_text()}{authorizer}\nsuper.users=User:ANONYMOUS\n")
    (node.home / "client.properties").write_text("security.protocol=PLAINTEXT\n")
    shell.run(node, code_blocks("Restoring into Kafka")[0].splitlines()[0])
    node.start()
    (replay,), (set_password,) = code_blocks("1. "), code_blocks("2. ")

    first = json.loads(shell.run(node, f"{replay.strip()} --json"))["access"]
    shell.run(node, set_password)
    second = json.loads(shell.run(node, f"{replay.strip()} --json"))["access"]

    assert (first["acls"], second["acls"]) == (len(ACLS), 0)
    assert "alice" in first["users_without_password"]
    assert "alice" not in second["users_without_password"]
    assert len(consume_committed(node.address, "orders", 100)) == RECORDS
    assert position(node.address, GROUP, "orders") == {"orders": COMMITTED}


def test_restored_broker_grows_into_a_cluster_that_survives_its_loss(cluster: Cluster, shell: Shell) -> None:
    first, *others = cluster.nodes.values()
    (restore,) = code_blocks("Restoring into Kafka")
    format_node, add_controller, reassign, verify, finish = code_blocks("Adding brokers")
    (describe_quorum,) = re.findall(r"`(kafka-metadata-quorum\.sh [^`]*)`", PAGES)

    (retention,) = re.findall(r"(tierd replay .*)", shell.run(first, restore))
    commit_transaction(first.start().address)
    for number, node in enumerate(others, 2):
        shell.run(node, format_node)
        node.start()
        caught_up = re.compile(rf"^{number}\s+\S+\s+\d+\s+0\s.*Observer", re.MULTILINE)
        until("the node has caught up", lambda: caught_up.search(shell.run(first, describe_quorum)), timeout_s=START_S)  # noqa: B023
        shell.run(node, add_controller)
    assert shell.run(first, describe_quorum).count("Follower") == 2
    shell.run(first, reassign)
    until("the throttle is removed", lambda: "Clearing" in shell.run(first, verify), timeout_s=START_S)
    shell.run(first, finish)
    (first.home / "client.properties").write_text("security.protocol=PLAINTEXT\n")
    shell.run(first, retention)

    for topic in TOPICS:
        assert all(partition.in_sync == {1, 2, 3} for partition in cluster.partitions(topic).values())
        assert config_of(first.address, topic)["min.insync.replicas"] == "2"
    assert {partition.leader for partition in cluster.partitions("__consumer_offsets").values()} == {1, 2, 3}
    assert config_of(first.address, "orders")["retention.ms"] == "604800000"

    first.kill()
    address = others[0].address

    def has_new_leaders() -> bool:
        return all(part.leader in {2, 3} for topic in TOPICS for part in cluster.partitions(topic).values())

    until("the other nodes lead all partitions", has_new_leaders, timeout_s=START_S)
    commit_transaction(address)
    assert position(address, GROUP, "orders") == {"orders": COMMITTED}
    until("all records are visible", lambda: len(consume_committed(address, "orders", 100)) == RECORDS + 2)

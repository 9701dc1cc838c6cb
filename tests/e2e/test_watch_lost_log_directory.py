"""A real Kafka broker loses the only replica of an archived partition."""

import json
import shlex
import shutil

import confluent_kafka
import pytest
from confluent_kafka import admin

from kit.builders.kafka_log_dirs import records_in
from kit.clients import traffic
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, create, until
from kit.harnesses.source_check import compare
from kit.servers import kafka
from kit.servers.watch_daemon import watching

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(600)]

WAIT_S = 120


def replace_log_directory(broker, directory):
    broker.stop()
    shutil.rmtree(directory)
    directory.mkdir()
    cluster_id = next(line for line in (broker.data / "meta.properties").read_text().split() if "cluster.id" in line)
    words = "--ignore-formatted", "--standalone", "-t", cluster_id.partition("=")[2], "-c", broker.configuration
    kafka.java("kafka.tools.StorageTool", "format", *words)
    broker.start()


def elect_unclean(client, topic):
    def has_leader():
        partitions = [confluent_kafka.TopicPartition(topic, 0)]
        client.elect_leaders(confluent_kafka.ElectionType.UNCLEAN, partitions).result(WAIT_S)
        return client.list_topics(topic, WAIT_S).topics[topic].partitions[0].leader == kafka.NODE_ID

    until("the empty replica leads", has_leader, timeout_s=WAIT_S)


def test_archive_outlives_the_loss_of_its_log_directory(tmp_path, capsys, monkeypatch):
    home = tmp_path / "kafka"
    settings = {"log.dirs": f"{home / 'data'},{home / 'second'}", "metadata.log.dir": str(home / "data")}
    settings |= {"log.retention.check.interval.ms": "500", "log.initial.task.delay.ms": "0"}
    with kafka.running(home, settings) as broker, watching(broker, tmp_path, "remote.refresh.interval.ms=1h") as node:
        client = admin.AdminClient({"bootstrap.servers": broker.address, "log_level": 0})
        for name in ("first", "second"):  # Kafka spreads them over its directories
            create(broker, name)
        topic = until("a log is on the second disk", lambda: next((home / "second").glob("*-0"), None)).name[:-2]
        remote, sent = ("--remote", node.remote), list(traffic.stream("old", 0, 100, 100))

        def archive(messages):
            traffic.produce_confluent(broker.address, topic, messages)
            until("the upload", lambda: node.run_command("copy", "--wait", "--roll", expect=None).returncode == 0)

        def list_problems(*where):
            rows = json.loads(tierd(capsys, "status", *where, "--json").out)["problems"]
            return [(row["kind"], row["topic"], row["offsets"]) for row in rows]

        def count(name):
            return len(tierd(capsys, "cat", name, *remote, "--json").out.splitlines())

        archive(sent)
        (deleted,) = client.delete_records([confluent_kafka.TopicPartition(topic, 0, 80)]).values()
        deleted.result(WAIT_S)
        node.stop()
        replace_log_directory(broker, home / "second")
        elect_unclean(client, topic)
        node.start()
        reported = [("displaced", topic, [0, 100])]
        until("status reports it", lambda: list_problems(*node.location_args) == reported, timeout_s=WAIT_S)
        assert list_problems(*remote) == reported
        assert node.status()["health"]["status"] == "degraded"
        archive(traffic.stream("new", 0, 5, 100))
        assert count(topic) == 5
        compared = compare(capsys, node.remote, broker.address, "--topic", topic, "--deep")
        assert (compared.topics, compared.partition(topic)["compared_records"]) == ({topic: "equal"}, 5)
        assert tierd(capsys, "verify", "--deep", *remote).out.count("OK: offsets 0 to") == 2

        text = tierd(capsys, "status", *node.location_args).out
        assert text.startswith("DEGRADED"), text
        (command,) = [shlex.split(line) for line in text.splitlines() if line.startswith("  tierd restore")]
        monkeypatch.chdir(tmp_path)
        assert tierd(capsys, *command[1:]).code == 0
        kept_as = command[-1].removeprefix("./")
        restored = records_in(b"".join(path.read_bytes() for path in sorted(tmp_path.glob(f"{kept_as}/*-0/*.log"))))
        assert restored == [(offset, message.value) for offset, message in enumerate(sent)]
        replayed = tierd(capsys, "replay", kept_as, *remote, "--bootstrap", broker.address, "--to-topic", "again")
        assert replayed.code == 0, replayed
        assert traffic.digest(traffic.consume_confluent(broker.address, "again", 0, 100)) == traffic.digest(sent)
        consistent = tierd(
            capsys, "restore", *remote, "--topic", f"{topic}*", "--consistent", "--to", "all", "--dry-run"
        )
        assert consistent.code == 0, consistent

        node.stop()
        assert list_problems(*node.location_args) == reported
        node.start()
        acknowledge = "gaps", "acknowledge", topic, "--why", "replayed", *node.location_args
        assert "would be acknowledged" in tierd(capsys, *acknowledge, "--dry-run").out
        assert list_problems(*remote) == reported
        assert "offsets 0 to 99" in tierd(capsys, *acknowledge).out
        assert (list_problems(*node.location_args), list_problems(*remote), count(kept_as)) == ([], [], 100)

        erased = tierd(capsys, "erase", topic, "--yes", *node.location_args)
        assert (erased.code, f"covers the displaced records in {kept_as}" in erased.out) == (0, True), erased
        assert list((tmp_path / "bucket").glob(f"{topic}*/*/*.log")) == []
        archive(traffic.stream("new", 5, 8, 100))
        assert (count(topic), count(kept_as)) == (3, 0)

        node.stop()
        shutil.rmtree(tmp_path / "kafka/second.tierd-pins")
        traffic.produce_confluent(broker.address, topic, traffic.stream("new", 8, 12, 100))
        alter(broker, topic, retention_ms="1", file_delete_delay_ms="0")
        until("Kafka deletes the segment", lambda: not any(home.glob(f"second/{topic}-0/*00.log*")), timeout_s=WAIT_S)
        node.start()
        gap = [("lost in bucket", topic, [8, 12])]
        until("status shows the gap before the next scan", lambda: list_problems(*node.location_args) == gap)


def test_pins_and_records_at_erased_offsets_outlive_the_loss_of_their_replica(tmp_path, capsys, monkeypatch):
    with kafka.running(tmp_path / "kafka", {}) as broker, watching(broker, tmp_path) as node:
        remote, pins = ("--remote", node.remote), tmp_path / "kafka/data.tierd-pins"
        create(broker, "orders")
        sent = list(traffic.stream("old", 0, 30, 100))
        old = [message.value for message in sent]
        traffic.produce_confluent(broker.address, "orders", sent)
        until("the confirmation", lambda: any(" 30 " in path.read_text() for path in pins.glob("orders/*/confirmed")))

        def lose_replica():
            broker.stop()
            shutil.rmtree(broker.data / "orders-0")
            broker.start()

        def restore_displaced():
            """Run the commands that `status` prints, and return the records of each."""

            def list_commands():
                lines = tierd(capsys, "status", *node.location_args).out.splitlines()
                return [shlex.split(line) for line in lines if line.startswith("  tierd restore")] or None

            monkeypatch.chdir(tmp_path)
            found = []
            for command in until("status prints a command", list_commands, timeout_s=WAIT_S):
                assert tierd(capsys, *command[1:]).code == 0
                logs = sorted((tmp_path / command[-1]).glob("*-0/*.log"))
                found.append(records_in(b"".join(path.read_bytes() for path in logs)))
            return found

        node.run_command("pause")  # confirmed pins are uploaded once their partition has had no leader for some seconds
        lose_replica()
        traffic.produce_confluent(broker.address, "orders", traffic.stream("new", 0, 4, 100))

        def status():
            return tierd(capsys, "status", *node.location_args, "--json").out

        def count(*words):
            return len(tierd(capsys, "cat", *words, *remote, "--json").out.splitlines())

        until("status reports it", lambda: "offsets 0 to 29 are kept in" in status(), timeout_s=WAIT_S)
        node.run_command("resume")
        assert node.run_command("copy", "--wait", "--roll", expect=None).returncode == 3

        node.stop()
        node.start()
        until("the vouch", lambda: node.run_command("gaps", "vouch", "orders", expect=None).returncode == 0)
        until("the upload", lambda: node.run_command("copy", "--wait", expect=None).returncode == 0, timeout_s=WAIT_S)
        until("the pins are released", lambda: not any(pins.glob("orders/*")), timeout_s=WAIT_S)
        assert (count("orders"), restore_displaced()) == (4, [list(enumerate(old))])
        assert tierd(capsys, "verify", "--deep", *remote).code == 0

        assert tierd(capsys, "erase", "orders", "--yes", *node.location_args).code == 0  # offsets 0 to 3
        lose_replica()
        producer = confluent_kafka.Producer({"bootstrap.servers": broker.address, "linger.ms": 1000, "log_level": 0})
        producer.list_topics("orders", WAIT_S)
        for value in old[::-1]:
            producer.produce("orders", value, partition=0)
        assert producer.flush(WAIT_S) == 0
        until("the upload", lambda: node.run_command("copy", "--wait", "--roll", expect=None).returncode == 0)
        (restored,) = restore_displaced()
        assert (len(restored) >= 4, restored) == (True, list(enumerate(old[::-1]))[: len(restored)])
        assert len(restored) + count("orders") == 30
        assert tierd(capsys, "verify", "--deep", *remote).code == 0
        assert [row["kind"] for row in json.loads(status())["problems"]] == ["displaced"]

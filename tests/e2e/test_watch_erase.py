"""`tierd erase` with three tierds next to a real three-broker Kafka."""

import json
from pathlib import Path

import confluent_kafka
import pytest

from kit.checkers.marker_search import MARKER, search_bucket, search_files
from kit.clients import traffic
from kit.clients.topic_writer import TopicWriter
from kit.fault_injection import kill_point
from kit.harnesses.bucket import in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import copy, delete, until
from kit.servers import kafka, watch_fleet
from kit.servers.daemon import running
from kit.servers.watch_daemon import watching

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.full]

PARTITIONS = 3
WAIT_S = 120


def produce(fleet, topic, value):
    """Append five records to each partition."""
    producer = confluent_kafka.Producer({"bootstrap.servers": fleet.kafka.bootstrap, "enable.idempotence": True})
    for number in range(5 * PARTITIONS):
        producer.produce(topic, value, partition=number % PARTITIONS)
    assert producer.flush(WAIT_S) == 0


def archive_everything(fleet):
    for daemon in fleet.tierds.values():
        until("the upload", lambda d=daemon: d.run_command("copy", "--roll", "--wait", expect=None).returncode == 0)


def read_kafka_logs(fleet):
    return {path: path.read_bytes() for node in fleet.kafka.nodes.values() for path in node.data.glob("cards-*/*.log")}


@pytest.mark.timeout(900)
def test_no_node_uploads_erased_records_again(tmp_path, capsys, monkeypatch, minio_server):
    bucket = in_s3(minio_server, "watch-erase")
    store = bucket.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    with watch_fleet.running(tmp_path, bucket, {"tierd.archive.max.age.ms": "1h"}) as fleet:

        def search_hosts():
            return search_files(*tmp_path.glob("tierd-*.state"), *tmp_path.glob("node-*/*.tierd-pins"))

        def is_pinned_everywhere(topic_id):
            return len([path for path in search_hosts() if str(topic_id) in str(path)]) == 3 * PARTITIONS

        deleted_id = fleet.kafka.create("cards", PARTITIONS)
        produce(fleet, "cards", MARKER)
        archive_everything(fleet)
        fleet.kafka.delete("cards")
        until("Kafka has deleted its files", lambda: not any(tmp_path.glob("node-*/data/cards-*")), timeout_s=WAIT_S)
        topic_id = fleet.kafka.create("cards", PARTITIONS)
        produce(fleet, "cards", MARKER)
        archive_everything(fleet)
        old_name = f"cards.{deleted_id}"
        until("the old name", lambda: any(row["topic"] == old_name for row in fleet.tierds[2].status()["partitions"]))
        traffic.consume_confluent(fleet.tierds[2].address, old_name, 0, 5)
        produce(fleet, "cards", MARKER)
        until("every replica is pinned", lambda: is_pinned_everywhere(topic_id), timeout_s=WAIT_S)
        assert len(search_bucket(bucket)) == 2 * PARTITIONS
        assert search_files(tmp_path / "tierd-2.state/cache")
        kafka_logs = read_kafka_logs(fleet)
        fleet.tierds[3].kill()

        ended = tierd(capsys, "erase", old_name, "--yes", *fleet.tierds[1].location_args)
        assert (ended.code, f"remains: cards.{topic_id}: this live topic" in ended.out) == (0, True), ended
        assert [str(topic_id) in key for key in search_bucket(bucket)] == [True] * PARTITIONS
        ended = tierd(capsys, "erase", "cards", "--yes", "--json", *fleet.tierds[1].location_args)
        assert ended.code == 0, ended
        remaining = {row["where"]: row["kind"] for row in json.loads(ended.out)["remaining"]}
        assert remaining["Kafka"] == "kafka"
        assert any(where.startswith("nodes 2 (") for where in remaining)
        assert search_bucket(bucket) == search_files(tmp_path / "tierd-1.state", *tmp_path.glob("node-1/*-pins")) == []
        fleet.tierds[3].start()
        until("no node has the marker", lambda: not search_hosts(), timeout_s=WAIT_S)
        assert read_kafka_logs(fleet) == kafka_logs

        leader = fleet.kafka.partitions("cards")[0].leader
        fleet.kafka.move_leader("cards", 0, leader % 3 + 1)
        fleet.tierds[2].kill()
        fleet.tierds[2].start()
        produce(fleet, "cards", b"later")
        archive_everything(fleet)
        for number in range(PARTITIONS):
            head = fleet.head("cards", topic_id, number)
            assert (head.erased_to, [(entry.base, entry.next_base) for entry in head.entries]) == (10, [(10, 15)])
            assert head.erased_epoch is not None
            assert fleet.head("cards", deleted_id, number).erased_all
        until("the shared pins are released", lambda: not search_hosts(), timeout_s=WAIT_S)
        assert search_bucket(bucket) == []
        for daemon in fleet.tierds.values():
            copy(daemon)
            assert daemon.partition("cards")["log_start"] == 10
            assert {record.value for record in traffic.consume_confluent(daemon.address, "cards", 10, 15)} == {b"later"}
            assert daemon.stop() == 0
            assert "Traceback" not in daemon.log.read_text()
        fleet.kafka.nodes[1].stop()
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    location = ("--remote", bucket.url, *bucket.config(tmp_path / "tierd.toml"))
    source = ("--from", fleet.kafka.nodes[1].data, "--topic", "cards", "--active")
    ended = tierd(capsys, "import", *source, *location, "--state", tmp_path / "import")
    assert (ended.code, "were erased" in ended.out + ended.err, search_bucket(bucket)) == (0, True, []), ended
    ended = tierd(capsys, "verify", "--deep", *location, "--state", tmp_path / "import")
    assert ended.code == 0, ended
    with running(tmp_path / "recovered", bucket.url, "--recover", "--take-over", *bucket.set_args) as recovered:
        assert recovered.partition("cards")["log_start"] == 10
        assert {record.value for record in traffic.consume_confluent(recovered.address, "cards", 10, 15)} == {b"later"}


@pytest.mark.timeout(900)
def test_erasure_survives_a_kill_of_the_node_that_received_it(tmp_path, capsys):
    bucket, armed = in_folder(tmp_path / "bucket"), tmp_path / "kill-point"
    with watch_fleet.running(tmp_path, bucket, {"tierd.archive.max.age.ms": "1h"}) as fleet:

        def search():
            return search_files(bucket.folder, *tmp_path.glob("tierd-*.state"), *tmp_path.glob("node-*/*.tierd-pins"))

        daemon = fleet.tierds[1]
        daemon.kill()
        daemon.program = "-m", kill_point.MODULE
        daemon.env |= {kill_point.KILL_POINT_ENV: str(armed), "PYTHONPATH": str(Path(__file__).parents[1])}
        daemon.start()
        topic_id = fleet.kafka.create("cards", PARTITIONS)
        # Only the journal has an erasure that is in no head yet. Any node completes one that is in all heads.
        for number, (step, after) in enumerate([("bucket.put .*/partitions/cards", False), ("bucket.delete", True)]):
            produce(fleet, "cards", MARKER)
            archive_everything(fleet)
            produce(fleet, "cards", MARKER)
            victims = (kill_point.BROKER, kill_point.TIERER)
            kill_point.KillPoint(role=kill_point.TIERER, step=step, nth=1, after=after, victims=victims).arm(armed)
            assert tierd(capsys, "erase", "cards", "--yes", *daemon.location_args).code != 0
            assert kill_point.hit_file(armed).exists()
            daemon.kill()
            if after:
                until("the other nodes delete the objects", lambda: not search_bucket(bucket), timeout_s=WAIT_S)
            produce(fleet, "cards", b"later")
            daemon.start()
            until("the journal is empty", lambda: not (daemon.state / "erasures.json").exists(), timeout_s=WAIT_S)
            archive_everything(fleet)
            until("no node has the marker", lambda: not search(), timeout_s=WAIT_S)
            stop = 15 * number + 10
            for head in (fleet.head("cards", topic_id, partition) for partition in range(PARTITIONS)):
                assert (head.erased_to, [(e.base, e.next_base) for e in head.entries]) == (stop, [(stop, stop + 5)])


@pytest.mark.timeout(900)
def test_topics_without_ids_are_erased(tmp_path, capsys):
    without_ids = {"inter.broker.protocol.version": "2.7", "auto.create.topics.enable": "false"}
    with (
        kafka.running_with_zookeeper(tmp_path / "kafka", kafka.ZOOKEEPER_VERSIONS[0], without_ids) as broker,
        watching(broker, tmp_path / "tierd") as daemon,
    ):

        def append_and_archive(value):
            traffic.produce_confluent(broker.address, "cards", [traffic.Message(0, b"key", value, 0)])
            until("the upload", lambda: daemon.run_command("copy", "--roll", "--wait", expect=None).returncode == 0)
            until("the object", lambda: bool(search_bucket(in_folder(tmp_path / "tierd/bucket"), value)))

        TopicWriter(broker.address, "cards", 1)
        append_and_archive(MARKER + b"1")
        delete(broker, "cards")
        until("the deletion", lambda: not (broker.data / "cards-0").exists())
        TopicWriter(broker.address, "cards", 1)
        append_and_archive(MARKER + b"2")
        traffic.produce_confluent(broker.address, "cards", [traffic.Message(0, b"key", MARKER, 0)])
        ended = tierd(capsys, "erase", "cards", "--yes", "--json", *daemon.location_args)
        assert ended.code == 0, ended
        assert sorted(row["erased_to"] for row in json.loads(ended.out)["partitions"]) == [1, 2]
        append_and_archive(b"later")
        until("the marker is gone", lambda: not search_files(tmp_path / "tierd", *tmp_path.rglob("*.tierd-pins")))
        assert search_files(broker.data)

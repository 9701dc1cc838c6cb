"""Mirror and replay with franz-go's kfake, and with a proxy in front of it that imitates other services."""

import json
import time
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import cycle

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from e2e.test_restore import position
from kit.clients.topic_writer import WAIT_S, TopicWriter, read_to_end
from kit.fault_injection import service_imitations as imitations
from kit.fault_injection.kafka_proxy import METADATA, kafka_proxy_to
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import create, delete, until
from kit.harnesses.source_check import compare
from kit.servers import kafka, kfake
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.storage.format import file_names

pytestmark = [pytest.mark.e2e, pytest.mark.programs, pytest.mark.timeout(600)]


@pytest.fixture
def source():
    with kfake.running() as server:
        yield server


@pytest.fixture
def proxy(source):
    with kafka_proxy_to(source.address) as running:
        yield running


@pytest.fixture
def mirror(tmp_path, proxy):
    """It is not started."""
    return MirrorDaemon(tmp_path / "data", f"file:{tmp_path}/bucket", bootstrap=proxy.address)


@pytest.fixture
def run(capsys, mirror):
    """Runs a command on the mirror's bucket, and returns its output."""

    def run_command(*words, expect=0):
        done = tierd(capsys, *words, "--remote", mirror.remote)
        assert done.code == expect, done.out + done.err
        return done.out + (done.err if expect else "")

    return run_command


def write_batch(server, topic, values, key=b"k"):
    """Each record is a millisecond later than the one before."""
    producer, now_ms = Producer({"bootstrap.servers": server.address, "linger.ms": 60_000}), int(time.time() * 1000)
    producer.list_topics(topic, WAIT_S)
    for number, value in enumerate(values):
        producer.produce(topic, str(value), key, 0, timestamp=now_ms + number)
    assert producer.flush(WAIT_S) == 0


def write_transactions(writer, *outcomes):
    producer = writer.create_producer(transactional_id="writer")
    producer.init_transactions(WAIT_S)
    for outcome in outcomes:
        producer.begin_transaction()
        writer.write(outcome, count=5, producer=producer)
        getattr(producer, f"{outcome}_transaction")(WAIT_S)


def commit(server, topic, offset):
    with closing(Consumer({"bootstrap.servers": server.address, "group.id": "app"})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)


def wait_for(mirror, topic, log_end):
    def has_fetched():
        status = mirror.status()
        assert not [problem for problem in status["problems"] if problem["kind"] == "stopped"]
        return any((row["topic"], row["log_end"]) == (topic, log_end) for row in status["partitions"])

    until(f"{topic} ends at {log_end}", has_fetched)


def archive(mirror):
    mirror.run_command("copy", "--wait", "--roll")
    assert mirror.status()["problems"] == []


def read_values(run, topic):
    return [int(json.loads(line)["value"]) for line in run("cat", topic, "--json").splitlines()]


def read_committed(server, topic):
    return [record[2:] for record in read_to_end(server.address, topic, isolation="read_committed")]


@pytest.mark.parametrize(
    "versions",
    [
        pytest.param(None, id="kfake"),
        pytest.param(imitations.REDPANDA_2024, id="redpanda", marks=pytest.mark.full),
        pytest.param(imitations.MSK_SERVERLESS, id="msk-serverless", marks=pytest.mark.full),
    ],
)
def test_mirror_restart_and_replay_with_transactions_and_groups(versions, source, proxy, mirror, start, run):
    proxy.versions = versions or {}
    mirror.bootstrap = (proxy if versions else source).address
    writer = TopicWriter(source.address, "t")
    write_transactions(writer, "commit", "abort")
    wait_for(start(mirror), "t", 12)
    mirror.kill()
    write_transactions(writer, "abort", "commit")
    commit(source, "t", 20)
    archive(mirror.start())
    run("verify", "--source", mirror.bootstrap, "--deep")
    with kfake.running() as target, kafka_proxy_to(target.address, versions) as imitated:
        address = (imitated if versions else target).address
        assert "app is not exact" in run("replay", "t", "--bootstrap", address, "--groups", expect=1)  # no history
        assert read_committed(target, "t") == read_committed(source, "t")
        replayed = read_to_end(target.address, "t")
        assert len(replayed) == 10
        assert position(target.address, "app", "t") == {"t": replayed[7][1]}


def test_batches_that_are_rebuilt_for_each_fetch(source, proxy, mirror, start, run):
    imitations.rebuild_for_each_fetch(proxy, partial(next, cycle([7, 3, 100])))
    create(source, "t")
    start(mirror)
    for end in (10, 20, 31, 40):
        write_batch(source, "t", range(len(read_committed(source, "t")), end))
        wait_for(mirror, "t", end)
        proxy.disconnect()
    archive(mirror)
    mirror.run_command("evict")
    mirror.kill()
    write_batch(source, "t", range(40, 50))
    archive(mirror.start())
    assert read_values(run, "t") == list(range(50))
    assert json.loads(run("verify", "--deep", "--json"))["verdict"] == "OK"
    run("verify", "--source", proxy.address, "--deep")


def test_new_redpanda_and_its_compaction(source, proxy, mirror, start, run, capsys, tmp_path):
    proxy.versions = imitations.REDPANDA_2024
    proxy.rewriters[METADATA] = lambda _, response: replace(response, cluster_id="redpanda.initializing")
    create(source, "t", cleanup_policy="compact")
    write_batch(source, "t", range(20))
    start(mirror)
    until("the mirror waits", lambda: "still initializing" in mirror.log.read_text())
    del proxy.rewriters[METADATA]
    wait_for(mirror, "t", 20)
    assert json.loads((tmp_path / "bucket/tierd/archive.json").read_text())["kafka_cluster"] == source.cluster_id

    imitations.rewrite_batches(proxy, partial(imitations.compact_like_redpanda, removed=range(15)))
    write_batch(source, "t", range(20, 30))
    archive(mirror)
    assert read_values(run, "t") == list(range(30))
    compared = compare(capsys, mirror.remote, proxy.address, "--deep")
    assert (compared.code, compared.ranges("t")) == (0, [("unknown", 15, 16)])


@pytest.mark.parametrize("when", ["running", *(pytest.param(w, marks=pytest.mark.full) for w in ("down", "lost"))])
def test_source_gains_topic_ids(when, source, proxy, mirror, start, run, capsys, tmp_path):
    def recover(name, *words):
        return start(replace(mirror, data=tmp_path / name, extra=["--recover", "--take-over", *words]))

    proxy.versions = imitations.REDPANDA_2024
    for topic in ("kept", "recreated"):
        create(source, topic)
        write_batch(source, topic, range(6))
        write_batch(source, topic, range(6, 10))
    commit(source, "kept", 3)
    archive(start(mirror))
    kept_id, old_id = (mirror.partition(topic)["topic_id"] for topic in ("kept", "recreated"))
    proxy.versions = {METADATA: None}  # unreachable
    proxy.disconnect()
    if when != "running":
        mirror.kill()
    admin = AdminClient({"bootstrap.servers": source.address})
    for response in admin.delete_records([TopicPartition("kept", 0, 6)]).values():
        response.result(WAIT_S)
    assert compare(capsys, mirror.remote, source.address, "--deep").partition("kept")["compared_records"] == 4
    delete(source, "recreated")
    create(source, "recreated")
    write_batch(source, "recreated", range(100, 112))
    write_batch(source, "kept", range(10, 15))
    commit(source, "kept", 12)
    proxy.versions = {}
    proxy.disconnect()
    if when != "running":
        mirror = mirror.start() if when == "down" else recover("second")
    wait_for(mirror, "recreated", 12)
    mirror.run_command("copy", "--wait", "--roll")

    assert read_values(run, "kept") == list(range(15))
    assert read_values(run, "recreated") == list(range(100, 112))
    assert read_values(run, f"recreated.{old_id}") == list(range(10))
    assert "deleted" not in run("ls", "kept")
    assert compare(capsys, mirror.remote, source.address, "--deep").partition("kept")["findings"] == []
    with kfake.running() as target:
        run("replay", "kept", "--bootstrap", target.address, "--groups", "--no-consistent")
        assert position(target.address, "app", "kept") == {"kept": 12}
    assert "itself" in run("replay", "kept", "--bootstrap", source.address, "--append", expect=4)

    mirror.kill()
    write_batch(source, "kept", [15])
    limits = "defaults.retention.ms=1ms", "defaults.local.retention.ms=1", "log.retention.check.interval.ms=200"
    mirror = recover("third", *(f"--set={limit}" for limit in limits))
    wait_for(mirror, "kept", 16)
    until("retention applies", lambda: mirror.partition("kept")["log_start"] >= 15)
    assert mirror.partition("kept")["topic_id"] == kept_id


@pytest.mark.kafka
@pytest.mark.full
def test_upgrade_of_apache_kafka_adds_topic_ids(mirror, start, run, tmp_path):
    before = {"inter.broker.protocol.version": "2.7"}
    with kafka.running_with_zookeeper(tmp_path / "kafka", kafka.ZOOKEEPER_VERSIONS[0], before) as broker:
        mirror.bootstrap = broker.address
        create(broker, "t")
        write_batch(broker, "t", range(10))
        archive(start(mirror))
        topic_id = mirror.partition("t")["topic_id"]
        broker.stop()
        broker.settings = {}
        broker.configure()
        write_batch(broker.start(), "t", range(10, 20))
        until("the id is adopted", lambda: "has given a topic an id" in mirror.log.read_text())
        archive(mirror)
        assert (mirror.partition("t")["topic_id"], read_values(run, "t")) == (topic_id, list(range(20)))
        run("verify", "--source", broker.address, "--deep")
        run("replay", "t", "--bootstrap", broker.address, "--to-topic", "copy")
        until("the commit is visible", lambda: read_committed(broker, "copy") == read_committed(broker, "t"))
        broker.kill()


@pytest.mark.kafka
def test_kafka_recovers_a_restored_log_with_redpandas_fences(source, proxy, mirror, start, run, tmp_path):
    """The key of the first fence looks like that of an ABORT marker."""
    imitations.rewrite_batches(proxy, imitations.turn_into_fences)
    writer = TopicWriter(source.address, "t")
    for producer_id, outcome in ((5, "abort"), (1001, "commit")):
        write_batch(source, "t", [producer_id], imitations.FENCE_KEY)
        write_transactions(writer, outcome)
    archive(start(mirror))
    mirror.kill()
    run("verify", "--deep")
    with kafka.formatted(tmp_path / "kafka") as broker:
        run("restore", "--to", str(broker.data), "--kafka")
        broker.start().kill()
        assert not (broker.data / file_names.CLEAN_SHUTDOWN).exists()
        broker.start()
        assert read_committed(broker, "t") == read_committed(source, "t")[2:]
        broker.kill()

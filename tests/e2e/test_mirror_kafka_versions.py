"""Real Kafka brokers of each supported version are mirrored, also from a follower and under a quota."""

import json
import re
import struct
import time
from contextlib import contextmanager

import pytest

from e2e.test_kafka_versions import COMMITTED_OFFSET, GROUP, PARTITIONS, TOPIC, read_all, read_log, write_workload
from kit.clients.topic_writer import WAIT_S, TopicWriter, read_to_end
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import delete, http, until
from kit.harnesses.kafka_metadata import ArchivedMetadata
from kit.servers import daemon, kafka, kafka_cluster
from kit.workloads import cluster_workload
from tierd.remote.format.node_reports import read_nodes

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(900)]

OLDEST = kafka.ZOOKEEPER_VERSIONS[0]
BROKER = {"auto.create.topics.enable": "false"}


@pytest.fixture
def bucket(tmp_path):
    (tmp_path / "bucket").mkdir()
    return in_folder(tmp_path / "bucket")


@contextmanager
def running_kafka(home, version, settings=BROKER):
    started = (
        kafka.running(home, settings) if version == "4.3" else kafka.running_with_zookeeper(home, version, settings)
    )
    with started as broker:
        yield broker
        broker.kill()


def mirroring(bootstrap, home, bucket, *words):
    return daemon.running(home / "mirror", bucket.url, "--mode", "mirror", "--bootstrap", bootstrap, *words)


def split_without_epochs(log):
    """Return the batches of a log, each without its leader epoch."""
    batches, at = [], 0
    while at < len(log):
        stop = at + 12 + struct.unpack_from(">i", log, at + 8)[0]
        batches.append(log[at : at + 12] + log[at + 16 : stop])
        at = stop
    return batches


@pytest.mark.parametrize(
    "version", [*(pytest.param(v, marks=pytest.mark.full) for v in kafka.ZOOKEEPER_VERSIONS), "4.3"]
)
def test_archive_has_the_batches_groups_and_histories_of_the_source(version, bucket, tmp_path):
    with running_kafka(tmp_path / "kafka", version) as broker:
        TopicWriter(broker.address, "recreated").write("first")
        first = read_to_end(broker.address, "recreated")
        with mirroring(broker.address, tmp_path, bucket) as mirror:
            write_workload(broker.address)

            def read_completed():
                records = read_all(broker.address)
                return records if [len(found) for found in records.values()] == [322, 282] else None

            records = until("the last transaction is complete", read_completed, timeout_s=WAIT_S)
            mirror.run_command("copy", "--wait")
            first_id = mirror.partition("recreated")["topic_id"]
            delete(broker, "recreated")
            TopicWriter(broker.address, "recreated").write("second", count=30)
            second = read_to_end(broker.address, "recreated")
            mirror.run_command("copy", "--wait", "--roll")
            assert mirror.status()["problems"] == []
            assert read_all(mirror.address) == records

    assert cluster_workload.verify(bucket)["verdict"] == "OK"
    (entry,) = ArchivedMetadata(bucket.bucket).entries(GROUP)
    assert (entry.topic, entry.offset, entry.leader_epoch) == (TOPIC, COMMITTED_OFFSET, None)
    with cluster_workload.archive(tmp_path, bucket) as archive:
        assert read_all(archive.address) == records
        assert read_to_end(archive.address, f"recreated.{first_id}") == first
        assert read_to_end(archive.address, "recreated") == second
    cluster_workload.run_command(bucket, "restore", "--no-consistent", "--to", str(tmp_path / "restored"))
    for partition in range(PARTITIONS):
        restored, source = (read_log(directory, partition) for directory in (tmp_path / "restored", broker.data))
        assert split_without_epochs(restored) == split_without_epochs(source)


@pytest.mark.full
def test_message_format_v1_stops_only_its_partition(bucket, tmp_path):
    with running_kafka(tmp_path / "kafka", OLDEST) as broker:
        TopicWriter(broker.address, "old", config={"message.format.version": "0.10.2"}).write("old")
        TopicWriter(broker.address, "new").write("new")
        assert next(broker.data.glob("old-0/*.log")).read_bytes()[16] == 1
        with mirroring(broker.address, tmp_path, bucket) as mirror:
            result = mirror.run_command("copy", "--wait", "--roll", expect=None)
            assert result.returncode != 0
            assert "message format v1" in result.stdout + result.stderr
            (problem,) = mirror.status()["problems"]
            assert (problem["kind"], problem["where"]) == ("stopped", "old-0")
            assert "message format v1" in problem["detail"]
            assert mirror.partition("old")["log_end"] == 0
    printed = cluster_workload.run_command(bucket, "cat", "new", "--json")
    assert [json.loads(line)["offset"] for line in printed.splitlines()] == list(range(20))


@pytest.fixture(scope="module")
def racks(tmp_path_factory):
    """Three brokers, each in a rack of its own. They log every request."""
    settings = {
        "broker.rack": "rack-{node}",
        "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
    }
    flags = *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.log.kafka.request.logger=debug"
    with kafka_cluster.running(tmp_path_factory.mktemp("racks"), settings, flags) as cluster:
        yield cluster


def sum_fetch_responses(broker, client_id, field):
    lines = (line for line in broker.log.read_text().splitlines() if f'"clientId":"{client_id}"' in line)
    responses = (line.partition('"response":')[2] for line in lines if '"requestApiKeyName":"FETCH"' in line)
    return sum(int(found[1]) for response in responses if (found := re.search(rf'"{field}":(\d+)', response)))


def client_config(home, **properties):
    path = home / "client.properties"
    path.write_text("".join(f"{key.replace('_', '.')}={value}\n" for key, value in properties.items()))
    return "--client-config", str(path)


@pytest.mark.full
def test_fetches_from_the_follower_in_its_rack_while_that_is_running(racks, bucket, tmp_path):
    writer = TopicWriter(racks.bootstrap, "near", replicas=3)
    until("it is replicated", lambda: racks.is_fully_replicated("near"), timeout_s=WAIT_S)
    racks.move_leader("near", 0, 1)
    writer.write("early")
    words = *client_config(tmp_path, client_rack="rack-3", client_id="near"), "--set=mirror.topics.include=near"
    with mirroring(racks.bootstrap, tmp_path, bucket, *words) as mirror:
        writer.write("late")
        written_ms = time.time() * 1000
        mirror.run_command("copy", "--wait", "--roll")
        (report,) = read_nodes(bucket.bucket.store, bucket.bucket.keys)
        assert [point.time_ms > written_ms for point in report.recovery_points] == [True]
        size_bytes = len(b"".join(path.read_bytes() for path in racks.nodes[1].data.glob("near-0/*.log")))

        def count_bytes():
            return [sum_fetch_responses(broker, "near", "recordsSizeInBytes") for broker in racks.nodes.values()]

        until("the responses are logged", lambda: sum(count_bytes()) >= size_bytes)
        assert count_bytes() == [0, 0, size_bytes]
        racks.nodes[3].stop()
        writer.write("without the follower")
        mirror.run_command("copy", "--wait", "--roll")
        assert read_to_end(mirror.address, "near") == read_to_end(racks.bootstrap, "near")
    racks.start(3)


@pytest.mark.full
def test_consumer_quota_delays_the_mirror_and_loses_nothing(racks, bucket, tmp_path):
    quota = "--entity-type", "clients", "--entity-name", "limited", "--add-config", "consumer_byte_rate=50000"
    kafka.java("kafka.admin.ConfigCommand", "--bootstrap-server", racks.bootstrap, "--alter", *quota)
    writer = TopicWriter(racks.bootstrap, "limited", replicas=3)
    writer.write("limited", count=8_000, producer=writer.create_producer(batch_size=20_000))
    words = *client_config(tmp_path, client_id="limited"), "--set=mirror.topics.include=limited"
    with mirroring(racks.bootstrap, tmp_path, bucket, *words, "--set=http.address=127.0.0.1:0") as mirror:
        mirror.run_command("copy", "--wait", "--roll")
        assert mirror.status()["problems"] == []
        assert read_to_end(mirror.address, "limited") == read_to_end(racks.bootstrap, "limited")
        throttled_ms = sum(sum_fetch_responses(broker, "limited", "throttleTimeMs") for broker in racks.nodes.values())
        reported = re.search(r"^tierd_source_throttle_seconds\S* (.*)", http(mirror, "/metrics"), re.MULTILINE)
        assert round(1000 * float(reported[1])) == throttled_ms > 0

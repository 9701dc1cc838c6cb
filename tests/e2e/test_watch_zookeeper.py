"""Watch mode next to a real ZooKeeper-mode broker whose cluster has no topic ids at all."""

import json
from contextlib import ExitStack, contextmanager

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from kit.clients.topic_writer import WAIT_S, TopicWriter, read_to_end, running_watcher, without_active
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import delete, http, until
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers import kafka
from kit.workloads import cluster_workload
from tierd.remote.format.claims import read_archive
from tierd.remote.format.heads import read_head
from tierd.remote.format.topic_files import read_topic, read_topic_ids
from tierd.storage.format.batch_header import MAGIC_AT
from tierd.storage.format.file_names import log_file
from tierd.storage.format.metadata_files import parse_meta_properties

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(900)]

OLD, NEW = kafka.ZOOKEEPER_VERSIONS
FAST_RETENTION = {"log.retention.check.interval.ms": "200", "log.segment.delete.delay.ms": "200"}
WITHOUT_IDS = {"inter.broker.protocol.version": "2.7", "auto.create.topics.enable": "false"}


@pytest.fixture
def broker(tmp_path):
    with kafka.running_with_zookeeper(tmp_path / "kafka", OLD, WITHOUT_IDS | FAST_RETENTION) as broker:
        yield broker
        broker.kill()


@pytest.fixture
def remote_bucket(tmp_path):
    (tmp_path / "bucket").mkdir()
    return in_folder(tmp_path / "bucket")


def fill(writer, label, partitions=(0, 1)):
    """Write closed segments, and return all records of the topic."""
    writer.write(label, partitions)
    writer.write(label, partitions)
    writer.roll(partitions)
    return read_to_end(writer.address, writer.topic, 2)


def recreate(broker, label):
    delete(broker, "t")
    writer = TopicWriter(broker.address, "t", 2)
    return writer, fill(writer, label)


def list_ids(remote_bucket, topic="t"):
    file, _ = read_topic_ids(remote_bucket.bucket.store, remote_bucket.bucket.keys, topic)
    return [history.topic_id for history in file.histories]


@contextmanager
def unmounted(remote_bucket):
    hidden = remote_bucket.folder.rename(remote_bucket.folder.with_name("hidden"))
    try:
        yield
    finally:
        hidden.rename(remote_bucket.folder)


@pytest.mark.full
def test_history_of_a_topic_name(broker, remote_bucket, tmp_path):
    writer = TopicWriter(broker.address, "t", 2)
    fill(writer, "imported")
    commit(broker.address, "g", {"t": 1})
    broker.stop()
    cluster_workload.run_command(
        remote_bucket, "import", "--from", str(broker.data), "--state", str(tmp_path / "import")
    )
    broker.start()
    (imported_id,) = list_ids(remote_bucket)
    archived = ArchivedMetadata(remote_bucket.bucket)
    assert [(entry.topic_id, entry.offset) for entry in archived.entries("g")] == [(imported_id, 1)]

    with running_watcher(broker, tmp_path / "watch", remote_bucket) as watcher:
        first = fill(writer, "watched")
        commit(broker.address, "g", {"t": 2})
        watcher.run_command("copy", "--wait")
        assert list_ids(remote_bucket) == [imported_id]
        assert 'why="tierd/topics/' not in watcher.log.read_text(), "the imported topic file does not fence the leader"
        location = remote_bucket.bucket.store, remote_bucket.bucket.keys, "t", imported_id
        assert read_topic(*location).epoch == read_head(*location, 0).head.epoch
        assert [(entry.topic_id, entry.offset) for entry in archived.entries("g")] == [(imported_id, 2)]
        assert read_to_end(watcher.address, "t", 2) == first

        _, second = recreate(broker, "recreated while running")
        commit(broker.address, "g", {"t": 3})
        watcher.run_command("copy", "--wait")
        offsets = {entry.topic_id: entry.offset for entry in archived.entries("g")}
        assert offsets == dict(zip(list_ids(remote_bucket), (2, 3), strict=True))
        assert "permission" not in watcher.log.read_text()
        assert f"does not continue topic id {imported_id}" in watcher.run_command("status", "--partitions").stdout
        assert read_to_end(watcher.address, "t", 2) == second

        assert watcher.stop() == 0
        writer, _ = recreate(broker, "recreated while stopped")
        watcher.start().run_command("copy", "--wait")
        ids = list_ids(remote_bucket)
        assert len(ids) == 3

        broker.stop()
        broker.version, broker.settings = NEW, {}
        broker.configure()
        broker.start()
        third = fill(writer, "upgraded")
        fill(TopicWriter(broker.address, "modern", 2), "has an id from the start")
        assert (broker.data / "t-0" / "partition.metadata").exists()
        until(
            "it is archived",
            lambda: watcher.run_command("copy", "--wait", expect=None).returncode == 0,
            timeout_s=WAIT_S,
        )
        assert (list_ids(remote_bucket), list_ids(remote_bucket, "modern")) == (ids, [])
        assert read_to_end(watcher.address, "t", 2) == third
        assert [topic.topic_id for topic in archived.topics("t")] == ids

    cluster_workload.verify(remote_bucket)
    assert {path.name for path in remote_bucket.folder.glob("t-*")} == {f"t-{topic_id}" for topic_id in ids}
    with cluster_workload.archive(tmp_path, remote_bucket) as archive:
        for name, records in {f"t.{ids[0]}": first, f"t.{ids[1]}": second, "t": without_last_offset(third)}.items():
            assert read_to_end(archive.address, name, 2) == records, name  # deleted topics keep their active segments


def test_unarchived_partitions_are_reported_until_they_are_archived(broker, remote_bucket, tmp_path):
    def list_failures():
        return {(row["topic"], row["operation"]): row["error"] for row in watcher.status()["failures"]}

    with running_watcher(broker, tmp_path / "watch", remote_bucket) as watcher:
        watcher.run_command("copy", "--wait")
        with unmounted(remote_bucket):
            writer = TopicWriter(broker.address, "t", 2)
            records = fill(writer, "only pinned", partitions=(0,))
            until("the topic is reported", lambda: ("t", "archive") in list_failures(), timeout_s=WAIT_S)
            assert "cannot resolve the topic id" in list_failures()["t", "archive"]
            until("the node report is reported", lambda: (None, "node_report") in list_failures(), timeout_s=WAIT_S)
            assert watcher.run_command("copy", "--wait", "--timeout", "2", expect=None).returncode != 0
            delete_records(broker, "t", records[-1][1])
            until(
                "Kafka deletes the segments", lambda: len(list(broker.data.glob("t-0/*.log*"))) == 1, timeout_s=WAIT_S
            )
        watcher.run_command("copy", "--wait")
        until("nothing is reported", lambda: not list_failures(), timeout_s=WAIT_S)

        old = TopicWriter(broker.address, "old", 2, {"message.format.version": "0.10.2"})
        old_records = fill(old, "format v1")
        result = json.loads(watcher.run_command("copy", "--wait", "--json", expect=3).stdout)
        assert {(row["topic"], row["partition"]) for row in result["failures"]} == {("old", 0), ("old", 1)}
        assert "tierd import" in list_failures()["old", "archive"]
        assert "tierd import" in watcher.run_command("why", "old-1").stdout
        until("health is degraded", lambda: "tierd import" in http(watcher, "/health"), timeout_s=WAIT_S)
        assert 'tierd_archiving_failures{operation="archive"} 2' in http(watcher, "/metrics")
        until("it is served", lambda: read_to_end(watcher.address, "old", 2) == old_records, timeout_s=WAIT_S)

    with cluster_workload.archive(tmp_path, remote_bucket) as archive:
        assert read_to_end(archive.address, "t", 2) == without_active(records)


@pytest.mark.full
def test_two_brokers_agree_on_ids(broker, remote_bucket, tmp_path):
    """One topic has a different partition on each broker. The other is replicated and changes its leader."""
    other = kafka.ZooKeeperKafka(tmp_path / "other", broker.settings, version=OLD, zookeeper=broker.zookeeper)
    with ExitStack() as stack:
        stack.callback(other.kill)
        other.start()
        watchers = [
            stack.enter_context(running_watcher(node, node.home / "watch", remote_bucket)) for node in (broker, other)
        ]

        def copy_all():
            for watcher in watchers:
                watcher.run_command("copy", "--wait")

        first = fill(TopicWriter(broker.address, "t", 2), "first")
        copy_all()
        _, second = recreate(broker, "second")
        replicated = TopicWriter(broker.address, "replicated", 2, replicas=2)
        fill(replicated, "before the election")
        copy_all()
        TopicWriter(broker.address, "empty", 2)
        copy_all()
        for watcher in watchers:  # each has a replica of only one partition
            assert read_to_end(watcher.address, "empty", 2) == []
        other.stop()
        records = fill(replicated, "after the election")
        copy_all()  # the stopped broker's watcher uploads the active segment that now has no leader

    ids = list_ids(remote_bucket)
    assert (len(ids), len(list_ids(remote_bucket, "replicated"))) == (2, 1)
    cluster_workload.verify(remote_bucket)
    with cluster_workload.archive(tmp_path, remote_bucket) as archive:
        assert read_to_end(archive.address, f"t.{ids[0]}", 2) == first
        assert read_to_end(archive.address, "replicated", 2) == without_last_offset(records)
        online = 0 if (broker.data / "t-0").exists() else 1
        active = (online, second[-1][1])
        assert read_to_end(archive.address, "t", 2) == [record for record in second if record[:2] != active]


@pytest.mark.full
def test_unusable_directories_are_reported(remote_bucket, tmp_path):
    directories = [tmp_path / "kafka" / "data", tmp_path / "unwatched"]
    with kafka.running_with_zookeeper(tmp_path / "kafka", NEW, {"log.dirs": ",".join(map(str, directories))}) as broker:
        fill(TopicWriter(broker.address, "t", 2), "records")
        (watched,), (unwatched,) = (list(directory.glob("t-*")) for directory in directories)
        meta = parse_meta_properties((directories[0] / "meta.properties").read_bytes())
        (directories[0] / "meta.properties").write_text(f"version=0\r\nbroker.id={meta.node_id}\r\n")  # as before 2.4
        with running_watcher(broker, tmp_path / "watch", remote_bucket, f"watch.log.dirs={directories[0]}") as watcher:

            def copy():
                failures = json.loads(watcher.run_command("copy", "--wait", "--json", expect=3).stdout)["failures"]
                return {failure["where"]: failure["error"] for failure in failures}

            assert "check watch.log.dirs" in copy()[unwatched.name]
            assert read_archive(remote_bucket.bucket.store, remote_bucket.bucket.keys).kafka_cluster == meta.cluster_id
            (watched / "partition.metadata").write_text("version: 7")
            (watched / "changed").touch()
            assert f"cannot read {watched}" in copy()[watched.name]


@pytest.mark.full
def test_unusual_closed_segments(broker, remote_bucket, tmp_path):
    topics = ("preallocated", "truncated", "unknown")
    records = {topic: fill(TopicWriter(broker.address, topic, 2), topic, partitions=(0,)) for topic in topics}
    preallocated, truncated, unknown = (broker.data / f"{topic}-0" / log_file(20) for topic in topics)
    preallocated.write_bytes(preallocated.read_bytes() + bytes(4096))
    truncated.write_bytes(b"")
    unknown.write_bytes(unknown.read_bytes()[:MAGIC_AT] + b"\3" + unknown.read_bytes()[MAGIC_AT + 1 :])
    with running_watcher(broker, tmp_path / "watch", remote_bucket) as watcher:
        assert watcher.run_command("copy", "--wait", expect=None).returncode != 0
        failures = {failure["where"]: failure["error"] for failure in watcher.status()["failures"]}
        assert failures.keys() == {"truncated-0", "unknown-0"}
        assert "offsets 20 to 39" in failures["truncated-0"]
        assert "unknown message format v3" in failures["unknown-0"]

        def is_loss_verified():
            return "truncated-0: FAILURE: offsets 20 to 39" in watcher.run_command("verify", expect=None).stdout

        until("verify reports the loss", is_loss_verified, timeout_s=WAIT_S)
    with cluster_workload.archive(tmp_path, remote_bucket) as archive:
        assert read_to_end(archive.address, "preallocated", 2) == without_active(records["preallocated"])


def without_last_offset(records):
    return [record for record in records if record[1] < records[-1][1]]


def delete_records(broker, topic, offset):
    admin = AdminClient({"bootstrap.servers": broker.address})
    for future in admin.delete_records([TopicPartition(topic, 0, offset)]).values():
        future.result(WAIT_S)

"""Log directories of real Kafka brokers are archived to MinIO by watch mode, import and adoption, and read back.

The older brokers are also the targets of a replay.
"""

import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import confluent_kafka
import pytest

from kit.clients import traffic, transactions
from kit.clients.topic_writer import WAIT_S, TopicWriter, read_to_end, running_watcher, without_active
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from kit.servers.daemon import running
from kit.workloads import cluster_workload
from kit.workloads.replay_kills import check_whole_batches_are_replayed

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.timeout(900)]

OLD_VERSIONS = ["2.8.2", pytest.param("3.9.1", marks=pytest.mark.full)]
TOPIC, GROUP = "orders", "billing"
PARTITIONS, USED_PARTITIONS = 3, (0, 1)
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
ISOLATION_LEVELS = ("read_uncommitted", "read_committed")
COMMITTED_OFFSET = 42


@dataclass
class Source:
    """A stopped broker's data, and what it served before it stopped."""

    version: str
    data: Path
    records: dict[str, list]
    """By isolation level."""
    watched: BucketFixture
    """What watch mode archived while the broker ran."""
    served_by_watcher: dict[str, list]
    replay_error: Exception | None


def read_all(address):
    return {level: read_to_end(address, TOPIC, PARTITIONS, level) for level in ISOLATION_LEVELS}


def has_no_committed_offset(address):
    """False also while a new broker is still creating or loading its offsets topic."""
    try:
        return traffic.committed_confluent(address, TOPIC, GROUP) < 0
    except confluent_kafka.KafkaException as error:
        if error.args[0].code() not in transactions.RETRIABLE_ERRORS:
            raise
        return False


def write_workload(address):
    writer = TopicWriter(address, TOPIC, PARTITIONS)
    for codec in CODECS:
        writer.write(codec, USED_PARTITIONS, producer=writer.create_producer(compression_type=codec, linger_ms=50))
    producer = writer.create_producer(transactional_id="payments", compression_type="lz4")
    producer.init_transactions(WAIT_S)
    for label in ("committed", "aborted", "committed"):
        producer.begin_transaction()
        writer.write(label, USED_PARTITIONS, producer=producer)
        (producer.abort_transaction if label == "aborted" else producer.commit_transaction)(WAIT_S)
    producer.begin_transaction()  # its first write waits until the previous transaction's markers are written
    writer.write("active", USED_PARTITIONS, count=1, producer=producer)
    producer.commit_transaction(WAIT_S)
    with closing(confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": GROUP})) as consumer:
        until("the group coordinator has loaded", lambda: has_no_committed_offset(address), timeout_s=WAIT_S)
        consumer.commit(offsets=[confluent_kafka.TopicPartition(TOPIC, 0, COMMITTED_OFFSET)], asynchronous=False)


def try_replay(broker, folder):
    """Return the error of the check, so that it fails only its own test."""
    try:
        check_whole_batches_are_replayed(folder, broker)
    except Exception as error:  # noqa: BLE001
        return error
    return None


@pytest.fixture(scope="module", params=[*OLD_VERSIONS, pytest.param("4.3", marks=pytest.mark.full)])
def source(request, tmp_path_factory, minio_bucket):
    version, home = request.param, tmp_path_factory.mktemp("kafka")
    watched = minio_bucket.with_prefix(f"versions-{version}-watch")
    started = kafka.running(home) if version == "4.3" else kafka.running_with_zookeeper(home, version)
    with started as broker:
        write_workload(broker.address)

        def read_completed():
            records = read_all(broker.address)
            return records if [len(records[level]) for level in ISOLATION_LEVELS] == [322, 282] else None

        records = until("the last transaction is complete", read_completed, timeout_s=WAIT_S)
        with running_watcher(broker, home / "watch", watched) as watcher:
            watcher.run_command("copy", "--wait")
            assert watcher.status()["failures"] == []
            served = read_all(watcher.address)
        replay_error = None if version == "4.3" else try_replay(broker, home / "archive")
    for directory in (*broker.data.glob("replayed-*"), *broker.data.glob("tierd-replay-progress-*")):
        shutil.rmtree(directory)
    assert (broker.data / f"{TOPIC}-0" / "partition.metadata").exists() == (version != "2.8.2")
    return Source(version, broker.data, records, watched, served, replay_error)


def read_log(directory, partition, *, closed_only=False):
    segments = sorted((directory / f"{TOPIC}-{partition}").glob("*.log"))
    return b"".join(path.read_bytes() for path in (segments[:-1] if closed_only else segments))


def assert_archive_is_complete(source, remote_bucket, home, *, closed_only=False):
    cluster_workload.verify(remote_bucket)
    with cluster_workload.archive(home, remote_bucket) as archive:
        served = read_all(archive.address)
    for level, records in source.records.items():
        assert served[level] == (without_active(records) if closed_only else records), level
    cluster_workload.run_command(remote_bucket, "restore", "--no-consistent", "--to", str(home / "restored"))
    for partition in range(PARTITIONS):
        assert (home / "restored" / f"{TOPIC}-{partition}").is_dir()
        assert read_log(home / "restored", partition) == read_log(source.data, partition, closed_only=closed_only)


def test_watch(source, tmp_path):
    assert source.served_by_watcher == source.records
    assert_archive_is_complete(source, source.watched, tmp_path, closed_only=True)


@pytest.mark.parametrize("source", OLD_VERSIONS, indirect=True)
def test_replay_sends_whole_batches(source):
    if source.replay_error is not None:
        raise source.replay_error


def test_import(source, tmp_path, minio_bucket):
    remote_bucket = minio_bucket.with_prefix(f"versions-{source.version}-import")
    cluster_workload.run_command(
        remote_bucket, "import", "--from", str(source.data), "--state", str(tmp_path / "import"), "--active"
    )
    assert_archive_is_complete(source, remote_bucket, tmp_path)


def test_adopt(source, tmp_path, minio_bucket):
    remote_bucket = minio_bucket.with_prefix(f"versions-{source.version}-adopt")
    data = shutil.copytree(source.data, tmp_path / "data")
    if source.version == "2.8.2":
        cluster_workload.run_command(remote_bucket, "assign-ids", "--data", str(data))
    with running(data, remote_bucket.url, *remote_bucket.set_args, env=remote_bucket.env) as daemon:
        assert traffic.committed_confluent(daemon.address, TOPIC, GROUP) == COMMITTED_OFFSET
        daemon.run_command("copy", "--wait", "--roll")
        assert daemon.stop() == 0
    assert_archive_is_complete(source, remote_bucket, tmp_path)

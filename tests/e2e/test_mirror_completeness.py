"""A mirror of a real Kafka with tiered storage reports what it could not fetch, and raises no false alarm."""

import json
import shutil
import time

import boto3
import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.clients.topic_writer import read_to_end
from kit.fault_injection import kafka_proxy
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.mirror_wal import WAL, await_recovery_point, await_restorable, restore_ends
from kit.harnesses.replay import Target
from kit.servers import tiered_kafka
from kit.servers.daemon import WITHOUT_WAL
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(600)]

WAIT_S = 180
_CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "200"}


class Source:
    def __init__(self, kafka):
        self.kafka = kafka
        self.admin = AdminClient({"bootstrap.servers": kafka.address, "log_level": 0})
        config = {"bootstrap.servers": kafka.address, "log_level": 0, "topic.metadata.refresh.fast.interval.ms": 50}
        # A new partition can refuse the first batch, and its retry must not follow the second.
        self.producer = confluent_kafka.Producer(config | {"max.in.flight": 1})

    def create(self, topic, partitions=1, config=None):
        self.admin.create_topics([NewTopic(topic, partitions, 1, config=config or {})])[topic].result(WAIT_S)

    def write(self, topic, keys, partitions=1, value=b"value", timestamp_ms=0):
        errors = []
        for partition in range(partitions):
            for key in keys:
                options = {"partition": partition, "timestamp": timestamp_ms}
                self.producer.produce(topic, value, str(key), on_delivery=lambda e, _: errors.append(e), **options)
        assert self.producer.flush(WAIT_S) == 0
        assert not any(errors), errors

    def expire(self, topic, offset):
        (deleted,) = self.admin.delete_records([confluent_kafka.TopicPartition(topic, 0, offset)]).values()
        deleted.result(WAIT_S)

    def delete(self, topic):
        self.admin.delete_topics([topic])[topic].result(WAIT_S)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with tiered_kafka.running(tmp_path_factory.mktemp("kafka"), _CLEANER) as kafka:
        yield Source(kafka)


@pytest.fixture
def create_mirror(tmp_path, source):
    daemons = []

    def create(pattern, *extra, data="mirror", remote=f"file:{tmp_path / 'bucket'}"):
        options = ("--set", f"mirror.topics.include={pattern}", *extra)
        daemons.append(MirrorDaemon(tmp_path / data, remote, extra=options, bootstrap=source.kafka.address, warm=True))
        return daemons[-1]

    yield create
    for daemon in daemons:
        daemon.kill()
    source.kafka.delay_reads(0)


def copy(capsys, mirror):
    return tierd(capsys, "copy", "--wait", "--roll", *mirror.location_args)


def list_problems(document):
    return [(row["kind"], row["topic"], row["offsets"]) for row in document["problems"]]


def list_unverified(document):
    return [(row["topic"], row["start"], row["stop"], row["reason"]) for row in document["unverified"]]


def read_offsets(capsys, mirror, topic):
    lines = tierd(capsys, "cat", topic, "--remote", mirror.remote, "--json").out.splitlines()
    return [json.loads(line)["offset"] for line in lines]


@pytest.mark.full
def test_slow_connections_share_a_backlog(source, create_mirror, capsys, monkeypatch):
    fetch_connections = set()

    def send_slowly(connection, frame):
        connection.sendall(len(frame).to_bytes(4))
        if len(frame) > 500_000:
            fetch_connections.add(connection)
            time.sleep(0 if len(fetch_connections) >= 3 else 1)
        connection.sendall(frame)

    monkeypatch.setattr(kafka_proxy, "_send_frame", send_slowly)
    source.create("distant", 4)
    for first in range(0, 400, 20):  # Only a Fetch of several batches is slow, not a continuity check.
        source.write("distant", range(first, first + 20), partitions=4, value=bytes(10_000))
    with kafka_proxy.kafka_proxy_to(source.kafka.address) as proxy:
        mirror = create_mirror("distant")
        mirror.bootstrap = proxy.address
        assert copy(capsys, mirror.start()).code == 0
        assert list_unverified(mirror.status()) == []
    assert len(fetch_connections) >= 3
    lines = tierd(capsys, "cat", "distant", "--remote", mirror.remote, "-f", "%p %o %k\\n").out.splitlines()
    by_partition = sorted(lines, key=lambda line: line.split()[0])
    assert by_partition == [f"{partition} {offset} {offset}" for partition in range(4) for offset in range(400)]


def test_slow_tiered_storage_is_no_proof_that_records_do_not_exist(source, create_mirror, capsys):
    source.create("slow", config=tiered_kafka.TOPIC_CONFIG)
    source.write("slow", range(1000))
    source.kafka.wait_until_remote("slow", 1000)
    source.kafka.delay_reads(2000)  # on a busy machine, Kafka gives up late
    mirror = create_mirror("slow").start()
    result = copy(capsys, mirror)
    assert (result.code != 0, "remote.fetch.max.wait.ms" in result.out + result.err) == (True, True)
    assert mirror.partition("slow")["source"]["lag_offsets"] == 1000

    source.delete("slow")
    until("the loss is reported", lambda: ("lost", "slow", [0, 1000]) in list_problems(mirror.status()), timeout_s=60)
    until("verify fails", lambda: tierd(capsys, "verify", "--remote", mirror.remote).code == 1, timeout_s=60)


@pytest.mark.full
def test_mirror_reads_tiered_storage_about_as_often_as_a_consumer(source, create_mirror, capsys):
    source.create("wide", 60, tiered_kafka.TOPIC_CONFIG)
    source.write("wide", range(20), 60)
    source.kafka.wait_until_remote("wide", 20, 60)
    source.kafka.delay_reads(200)
    before = source.kafka.remote_reads
    mirror = create_mirror("wide").start()
    until("all is uploaded", lambda: copy(capsys, mirror).code == 0, timeout_s=WAIT_S)
    assert len(read_offsets(capsys, mirror, "wide")) == 1200
    assert source.kafka.remote_reads - before < 60 * 5


def test_outage_is_reported_in_every_status_until_it_is_acknowledged(source, create_mirror, capsys):
    table = {"cleanup.policy": "compact", "delete.retention.ms": "100", "segment.ms": "1000"}
    source.create("out-table", config={**table, "min.cleanable.dirty.ratio": "0"})
    source.create("out-deleted")
    source.create("out-expired")
    source.write("out-table", range(20))
    for topic in ("out-deleted", "out-expired"):
        source.write(topic, range(20))
    mirror = create_mirror("out-*").start()
    assert copy(capsys, mirror).code == 0
    assert mirror.stop() == 0

    source.expire("out-expired", 20)
    source.write("out-expired", range(1))
    source.write("out-deleted", range(100))
    source.delete("out-deleted")
    source.create("out-new")
    source.write("out-new", range(100))
    source.expire("out-new", 100)
    source.write("out-new", range(10))
    source.write("out-table", range(10), value=None)
    timestamps_ms = iter(range(int(time.time() * 1000) + 2000, 2**62, 2000))

    def is_compacted():
        source.write("out-table", ["roll"], timestamp_ms=next(timestamps_ms))
        return len({key for *_, key, _ in read_to_end(source.kafka.address, "out-table")}) == 11

    until("Kafka has removed the tombstones", is_compacted, timeout_s=WAIT_S)
    at = mirror.start().location_args
    until("the gap is reported", lambda: list_problems(mirror.status()) == [("lost", "out-new", [0, 100])])
    until("it is accepted", lambda: tierd(capsys, "gaps", "accept", "out-new-0", "--why", "x", *at).code == 0)
    until("all is uploaded", lambda: copy(capsys, mirror).code == 0)
    end = mirror.partition("out-table")["log_end"]
    expected = [("out-deleted", 20, None, "unknown end"), ("out-table", 20, end, "tombstones")]
    assert list_problems(mirror.status()) == []
    assert list_unverified(mirror.status()) == expected
    assert "tierd gaps acknowledge out-deleted" in tierd(capsys, "status", "--partitions", *mirror.location_args).out
    remote = tierd(capsys, "status", "--remote", mirror.remote, "--json")
    assert list_unverified(json.loads(remote.out)) == expected
    assert mirror.stop() == 0
    assert list_unverified(json.loads(tierd(capsys, "status", "--json", *mirror.location_args).out)) == expected

    mirror.start()
    assert tierd(capsys, "gaps", "acknowledge", "out-deleted", "--why", "a test", *mirror.location_args).code == 0
    assert list_unverified(mirror.status()) == expected[1:]
    assert tierd(capsys, "gaps", "acknowledge", "out-table", "--why", "a test", *mirror.location_args).code == 0
    until("refetch is accepted", lambda: tierd(capsys, "refetch", "out-table", *mirror.location_args).code == 0)
    until("the new history is uploaded", lambda: copy(capsys, mirror).code == 0, timeout_s=WAIT_S)
    assert read_offsets(capsys, mirror, "out-table")[0] == 10


def test_deletion_of_a_quiet_topic_raises_no_alarm(source, create_mirror, capsys):
    source.create("quiet")
    source.write("quiet", range(5))
    mirror = create_mirror("quiet").start()
    assert copy(capsys, mirror).code == 0
    source.delete("quiet")
    until("the topic is retired", lambda: all(row["topic"] != "quiet" for row in mirror.status()["partitions"]))
    assert (list_problems(mirror.status()), mirror.status()["unverified"]) == ([], [])


def test_recovery_expects_a_partition_without_uploads_from_its_start(source, create_mirror, capsys):
    source.create("known")
    mirror = create_mirror("known").start()
    assert copy(capsys, mirror).code == 0
    mirror.kill()
    source.write("known", range(40))
    source.expire("known", 40)
    source.write("known", range(2))
    recovered = create_mirror("known", "--recover", "--take-over", data="new").start()
    copy(capsys, recovered)
    assert (list_problems(recovered.status()), recovered.status()["unverified"]) == ([("lost", "known", [0, 40])], [])


def test_refetch_restores_a_topic_that_the_bucket_has_lost(source, create_mirror, capsys, tmp_path):
    source.create("wiped")
    source.write("wiped", range(50))
    mirror = create_mirror("wiped", WITHOUT_WAL).start()  # it would repair the segment
    assert copy(capsys, mirror).code == 0
    assert tierd(capsys, "evict", *mirror.location_args).code == 0
    (folder,) = (tmp_path / "bucket").glob("wiped-*")
    shutil.rmtree(folder)
    assert tierd(capsys, "verify", "--heal", *mirror.location_args).code == 1
    until("refetch is accepted", lambda: tierd(capsys, "refetch", "wiped", *mirror.location_args).code == 0)
    until("the new history is uploaded", lambda: copy(capsys, mirror).code == 0, timeout_s=60)
    assert read_offsets(capsys, mirror, "wiped") == list(range(50))


def test_segments_in_glacier_do_not_stop_fetching(source, create_mirror, capsys, moto_endpoint):
    credentials = {"aws_access_key_id": "a", "aws_secret_access_key": "s"}
    client = boto3.client("s3", endpoint_url=moto_endpoint, region_name="us-east-1", **credentials)
    client.create_bucket(Bucket="cold-mirror")
    client.close()
    settings = (f"s3.endpoint={moto_endpoint}", "s3.region=us-east-1", "s3.storage.class.log=DEEP_ARCHIVE")
    source.create("cold")
    for number, (data, *flags) in enumerate([("old",), ("old",), ("new", "--recover", "--take-over")], 1):
        source.write("cold", range(10))
        options = (*(f"--set=remote.{setting}" for setting in settings), *flags)
        mirror = create_mirror("cold", *options, data=data, remote="s3://cold-mirror/")
        mirror.env = {name.upper(): value for name, value in credentials.items()}
        assert copy(capsys, mirror.start()).code == 0
        assert tierd(capsys, "evict", *mirror.location_args).code == 0
        assert (mirror.partition("cold")["local_start"], mirror.status()["unverified"]) == (10 * number, [])
        mirror.kill()


def test_records_that_their_application_purged_during_a_restart_are_no_loss(tmp_path, source, create_mirror, capsys):
    topic, cluster = "app-sums-repartition", Target(source.kafka.address)

    def run(*words, code=0):
        result = tierd(capsys, *words, "--remote", mirror.remote, "--json")
        assert result.code == code, result
        return json.loads(result.out)

    def process(count, consumed_to):
        source.write(topic, range(count))
        with cluster.consumer("app") as consumer:
            consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, consumed_to)], asynchronous=False)

    source.create(topic, config={"retention.ms": "-1"})
    process(10, consumed_to=5)
    mirror = create_mirror(topic).start()
    assert copy(capsys, mirror).code == 0
    mirror.stop()
    process(10, consumed_to=15)
    purged_ms = time.time_ns() // 1_000_000
    process(10, consumed_to=25)
    source.expire(topic, 20)

    assert copy(capsys, mirror.start()).code == 0
    running = json.loads(tierd(capsys, "status", "--json", *mirror.location_args).out)
    mirror.stop()
    stopped = json.loads(tierd(capsys, "status", "--json", *mirror.location_args).out)
    for document in running, stopped, run("status"):
        assert list_problems(document) == list_unverified(document) == []
    assert [row["gaps"] for row in (*running["partitions"], *stopped["partitions"])] == [[], []]
    assert run("verify", "--deep")["verdict"] == "OK"
    run("verify", "--topic", topic, "--source", source.kafka.address)
    (restored,) = run("restore", "--consistent", "--to", tmp_path / "restored" / "data")["partitions"]
    assert (restored["log_start"], restored["log_end"], restored["lost"]) == (20, 30, [])

    replay = "replay", topic, "--groups", "--bootstrap", source.kafka.address, "--to-topic"
    replayed = run(*replay, "latest", "--consistent")
    assert (replayed["records"], replayed["missing"], replayed["consistent"]["limits"]) == (10, [], [])
    assert cluster.committed("app", "latest") == {0: 5}
    without_groups = [word for word in replay if word != "--groups"]
    assert run(*without_groups, "latest", "--consistent")["records"] == 0
    everything = run(*without_groups, "everything", "--no-consistent")
    assert (everything["records"], everything["missing"]) == (20, [])
    (needed,) = run(*replay, "earlier", "--no-consistent", "--until", purged_ms, code=1)["missing"]
    assert (needed["start"], needed["stop"], needed["is_accepted"]) == (10, 20, False)


@pytest.mark.full
def test_wal_passes_purged_compacted_and_expired_offsets(tmp_path, source, create_mirror, capsys):
    topics = purged, table, expired, empty = "wal-sums-repartition", "wal-table", "wal-expired", "wal-empty"
    source.create(purged, config={"retention.ms": "-1"})
    source.create(table, config={"cleanup.policy": "compact", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0"})
    source.create(expired)
    source.create(empty)
    for topic in topics:
        source.write(topic, range(10))
    source.expire(expired, 10)
    source.expire(empty, 10)
    source.write(expired, range(10))
    mirror = create_mirror("wal-*", *WAL).start()
    await_recovery_point(mirror)
    mirror.stop()
    for _ in range(3):
        source.write(purged, range(10))
        source.write(table, range(10))
        time.sleep(1.1)
    commit(source.kafka.address, "wal", {purged: 25})
    source.expire(purged, 20)
    cleaned = source.kafka.broker.data / "cleaner-offset-checkpoint"
    until("compaction", lambda: f"{table} 0 30" in cleaned.read_text())

    await_restorable(capsys, mirror.start(), {purged: 40, table: 40})
    mirror.kill()
    ends, cut = restore_ends(capsys, mirror, tmp_path / "restored")
    assert [ends[topic] for topic in topics] == [40, 40, 20, 10]
    assert (cut["guaranteed"], cut["inexact_groups"]) == (True, [])

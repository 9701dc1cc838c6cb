"""`cat`, `export` and the Python API return exactly the records that a real consumer gets."""

import json
import shutil
from contextlib import contextmanager
from itertools import pairwise
from random import Random

import confluent_kafka
import pytest

import tierd as tierd_package
from kit.builders import legacy
from kit.builders.aiven_buckets import VARIANTS
from kit.builders.plugin_bucket import PartitionBuilder
from kit.clients import traffic
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import parse_json_lines, parse_text_lines, read_export
from kit.harnesses.records import fill_randomly
from kit.servers.archive_daemon import ArchiveDaemon, aiven_bucket, tree
from kit.servers.daemon import ANONYMOUS, Daemon, running
from kit.servers.watch_daemon import WatchDaemon
from tierd.api import Record
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record as StoredRecord

pytestmark = pytest.mark.e2e

ISOLATIONS = ("read_committed", "read_uncommitted")


@contextmanager
def started(daemon):
    try:
        yield daemon.start()
    finally:
        daemon.kill()


def consume(address, isolation):
    """Return all records by topic, one partition after another."""
    settings = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
    settings |= {"bootstrap.servers": address, "isolation.level": isolation, "fetch.wait.max.ms": 20}
    consumer = confluent_kafka.Consumer(settings)
    try:
        topics = {name: t for name, t in consumer.list_topics(timeout=60).topics.items() if not name.startswith("__")}
        unfinished = {(name, number) for name, topic in topics.items() for number in topic.partitions}
        consumer.assign([confluent_kafka.TopicPartition(*key, confluent_kafka.OFFSET_BEGINNING) for key in unfinished])
        found = {name: [] for name in topics}
        while unfinished:
            message = consumer.poll(60)
            if message.error() is None:
                found[message.topic()].append(to_record(message))
            else:
                assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF
                unfinished.discard((message.topic(), message.partition()))
    finally:
        consumer.close()
    return {name: sorted(records, key=lambda record: record.partition) for name, records in found.items()}


def to_record(message):
    kind, time_ms = message.timestamp()
    time_ms = -1 if kind == confluent_kafka.TIMESTAMP_NOT_AVAILABLE else time_ms
    position = (message.topic(), message.partition(), message.offset())
    return Record(*position, time_ms, message.key(), message.value(), tuple(message.headers() or ()))


@pytest.fixture
def compare(capsys, tmp_path):
    """Return a function that compares every way to read *bucket* with a consumer of *daemon*."""

    def run(daemon, bucket, key=None):
        settings = {"remote.encryption.key.files": key} if key else {}
        location = [f"--remote=file:{bucket}", *(f"--set={name}={value}" for name, value in settings.items())]
        consumed = {isolation: consume(daemon.address, isolation) for isolation in ISOLATIONS}
        assert daemon.stop() == 0
        before = tree(bucket)

        def command(*words):
            result = tierd(capsys, *words, *location)
            assert result.code == 0, (words, result.err)
            return result.out

        with tierd_package.open_archive(f"file:{bucket}", settings=settings) as archive:
            for isolation, topics in consumed.items():
                for topic, expected in topics.items():
                    assert list(archive.read(topic, isolation=isolation)) == expected, (topic, isolation)
                    if isolation != ISOLATIONS[0] and expected == consumed[ISOLATIONS[0]][topic]:
                        continue
                    selection = (topic, "--isolation", isolation)
                    assert parse_json_lines(command("cat", *selection, "--json")) == expected, selection
                    assert parse_text_lines(topic, command("cat", *selection)) == expected, selection
                    for file_format, encoding in (("jsonl", "base64"), ("parquet", "utf8")):
                        out = tmp_path / "out" / f"{topic}.{isolation}.{file_format}"
                        command("export", *selection, "--format", file_format, "--encoding", encoding, "--to", out)
                        assert read_export(out, encoding) == expected, selection
        assert tree(bucket) == before
        return consumed["read_committed"], consumed["read_uncommitted"]

    return run


def import_logs(capsys, logs, bucket, *words):
    bucket.mkdir()
    state = bucket.with_name("import-state")
    result = tierd(capsys, "import", "--from", logs, f"--remote=file:{bucket}", "--state", state, "--active", *words)
    assert result.code == 0, result.err


@pytest.mark.parametrize("recording", ["clean", pytest.param("final", marks=pytest.mark.full)])
def test_topics_recorded_from_kafka(capsys, compare, tmp_path, recording):
    """The consumer reads Kafka's files from local disk, so it shares no bucket code with the commands."""
    never_uploaded = shutil.ignore_patterns("hanging-0")  # its first transaction is open
    data = shutil.copytree(golden("kafka") / recording, tmp_path / "data", ignore=never_uploaded)
    (data / ".kafka_cleanshutdown").touch()
    import_logs(capsys, data, tmp_path / "bucket")
    with running(data) as daemon:
        committed, uncommitted = compare(daemon, tmp_path / "bucket")
    assert len(committed) >= 17
    assert 0 < len(committed["txn"]) < len(uncommitted["txn"])


@pytest.mark.full
def test_old_formats_recorded_from_kafka(capsys, compare, tmp_path):
    data = shutil.copytree(golden("legacy") / "data", tmp_path / "data")
    import_logs(capsys, data, tmp_path / "bucket")
    with running(data) as daemon:
        committed, _ = compare(daemon, tmp_path / "bucket")
    for topic, answer in json.loads((golden("legacy") / "answers.json").read_text()).items():
        rows = [[r.offset, max(r.timestamp, 0), r.key.decode(), r.value and r.value.decode()] for r in committed[topic]]
        assert rows == answer["records"]


@pytest.mark.full
def test_buckets_recorded_from_aivens_plugin(compare, tmp_path):
    key = shutil.copy(golden("aiven") / "keys" / "private.pem", tmp_path / "key1.pem")
    bucket = aiven_bucket(tmp_path / "bucket", *VARIANTS)
    extra = [f"--set=remote.encryption.key.files={key}", ANONYMOUS]
    with started(ArchiveDaemon(tmp_path / "archive", f"file:{bucket}", tmp_path / "state", extra)) as daemon:
        committed, uncommitted = compare(daemon, bucket, key)
    assert len(committed) == len(VARIANTS)
    assert 0 < len(committed["txn"]) < len(uncommitted["txn"])


def generate_logs(data):
    """Write a topic with every codec and transactions, a compacted one, and one that mixes formats v0 and v1."""
    random, mixed = Random(5), PartitionBuilder("mixed")
    for partition in range(2):
        log = PartitionBuilder("mixed", partition, mixed.topic_id)
        starts = fill_randomly(log, random, 150, header_name="é")[2]
        bounds = [*starts[::40], log.end]
        segments = {base: log.log(base, stop) for base, stop in pairwise(bounds)}
        legacy.write_partition(data / f"mixed-{partition}", segments, log.topic_id)

    sparse = [StoredRecord(n, legacy.T0_MS + n, b"k%d" % n, None if n % 2 else b"v" * 500) for n in range(0, 90, 3)]
    batches = [encode_batch(sparse[at : at + 3], codec=at % 5, last_offset_delta=8) for at in range(0, 30, 3)]
    segments = {0: b"".join(batches[:3]), 27: b"".join(batches[5:])}
    legacy.write_partition(data / "compacted-0", segments, PartitionBuilder("compacted").topic_id)
    (data / "cleaner-offset-checkpoint").write_text("0\n1\ncompacted 0 90\n")

    sets = [legacy.message_set(n // 4, n % 4, legacy.numbered(range(3 * n, 3 * n + 3), n // 4)) for n in range(8)]
    legacy.write_partition(data / "old-0", {0: b"".join(sets)}, PartitionBuilder("old").topic_id)


@pytest.mark.parametrize(
    ("compression", "is_encrypted"),
    [
        ("zstd", True),
        *(pytest.param(*case, marks=pytest.mark.full) for case in (("none", False), ("zstd", False), ("none", True))),
    ],
)
def test_generated_topics_that_tierd_uploaded(compare, tmp_path, compression, is_encrypted):
    generate_logs(tmp_path / "data")
    (bucket := tmp_path / "bucket").mkdir()
    key, sets = None, [f"--set=remote.compression={compression}"]
    if is_encrypted:
        key = shutil.copy(golden("aiven") / "keys" / "private.pem", tmp_path / "key1.pem")
        sets += [f"--set=remote.encryption.key.files={key}", "--set=remote.encryption.key.active=key1"]
    with running(tmp_path / "data", f"file:{bucket}", *sets) as daemon:
        daemon_ops.copy(daemon, roll=True)
        committed, uncommitted = compare(daemon, bucket, key)
    assert (len(committed["old"]), len(committed["compacted"])) == (24, 24)
    assert 0 < len(committed["mixed"]) < len(uncommitted["mixed"])


def assert_found(capsys, tmp_path, topic, count, *locations):
    for location in locations:
        printed = tierd(capsys, "cat", topic, *location)
        assert (printed.code, printed.out.count("\n")) == (0, count), (location, printed.err)
        exported = tierd(capsys, "export", topic, "--format=jsonl", "--to", tmp_path / "out", "--json", *location)
        assert (exported.code, json.loads(exported.out)["total"]["records"]) == (0, count), location


def test_bucket_is_found_through_the_files_of_an_own_mode_daemon(capsys, tmp_path):
    (tmp_path / "bucket").mkdir()
    (config := tmp_path / "tierd.toml").write_text('data = "data"\nremote.url = "file:bucket"\n')
    locations = (("-c", config), ("--data", tmp_path / "data"))
    with started(Daemon(tmp_path / "data", extra=["-c", str(config)])) as daemon:
        traffic.produce_confluent(daemon.address, "t", traffic.stream("t", 0, 20, 100))
        daemon_ops.copy(daemon, roll=True)
        assert_found(capsys, tmp_path, "t", 20, *locations)
        assert daemon.stop() == 0
    assert_found(capsys, tmp_path, "t", 20, *locations)
    for name in ("data", "data.tierd"):
        shutil.rmtree(tmp_path / name)
    assert_found(capsys, tmp_path, "t", 20, locations[0])
    assert not (tmp_path / "data.tierd").exists()


@pytest.mark.full
def test_bucket_is_found_through_the_files_of_a_watch_mode_daemon(capsys, tmp_path):
    bucket, properties = tmp_path / "bucket", tmp_path / "server.properties"
    logs = shutil.copytree(golden("kafka") / "clean", tmp_path / "kafka")
    import_logs(capsys, logs, bucket, "--topic=tiny")
    count = tierd(capsys, "cat", "tiny", f"--remote=file:{bucket}").out.count("\n")
    properties.write_text(f"node.id=1\nlog.dirs={logs}\nlisteners=PLAINTEXT://127.0.0.1:1\n")
    lines = [
        'mode = "watch"',
        'state = "state"',
        f'watch.kafka.config = "{properties}"',
        f'remote.url = "file:{bucket}"',
    ]
    (config := tmp_path / "tierd.toml").write_text("\n".join(lines))
    locations = (("-c", config), ("--state", tmp_path / "state"))
    with started(WatchDaemon(tmp_path / "watch", f"file:{bucket}", tmp_path / "state", kafka_config=properties)):
        assert_found(capsys, tmp_path, "tiny", count, *locations)
    assert_found(capsys, tmp_path, "tiny", count, *locations)
    for name in ("kafka", "state"):
        shutil.rmtree(tmp_path / name)
    properties.unlink()
    assert_found(capsys, tmp_path, "tiny", count, locations[0])

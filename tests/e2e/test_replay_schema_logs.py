"""A replayed schema history or registry topic ends with a record, and has each record once for any consumer."""

import json
from itertools import count

import pytest
from confluent_kafka import TopicPartition

from kit.clients import transactions
from kit.fault_injection.killed_replay import run_killed
from kit.harnesses.cli import tierd
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import PROGRESS_TOPIC, WAIT_S, SourceTopic, Target, contents
from kit.servers import daemon
from tierd.recovery.replay import planner, schema_logs
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e
_NAMES = (f"log{number}" for number in count())
LIBRDKAFKA = ("-X", "compression.type=lz4")


def build_history_record(offset):
    value = {"source": {"server": "shop"}, "position": {"pos": offset}, "ddl": f"CREATE TABLE t{offset} (id INT)"}
    return Record(offset, T0_MS + offset, None, json.dumps(value, indent=2).encode())


def build_registry_record(offset):
    return Record(offset, T0_MS + offset, b'{"keytype":"NOOP","magic":0}', None)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield Target(running.address)


class SchemaLog:
    def __init__(self, capsys, folder, target):
        self.capsys, self.target, self.source = capsys, target, SourceTopic(folder, 1, next(_NAMES))
        self.words = ("replay", self.source.name, "--remote", self.source.url, "--bootstrap", target.address)

    def add(self, records, build=build_history_record, *, upload=True):
        start = self.source.logs[0].end
        return self.source.add([build(offset) for offset in range(start, start + records)], upload=upload)

    def replay(self, *words, code=0):
        done = tierd(self.capsys, *self.words, *words)
        assert done.code == code, done
        return done

    def assert_readable(self):
        """Debezium reads uncommitted records, until it has seen one at the last offset."""
        records = self.target.read(self.source.name, "read_uncommitted")
        assert contents(records) == contents(self.source.records)
        with self.target.consumer() as consumer:
            _, end = consumer.get_watermark_offsets(TopicPartition(self.source.name, 0), WAIT_S)
        assert records[0][-1].offset == end - 1


@pytest.fixture
def log(capsys, tmp_path, target):
    return SchemaLog(capsys, tmp_path / "bucket", target)


@pytest.mark.parametrize(("build", "client"), [(build_history_record, ()), (build_registry_record, LIBRDKAFKA)])
def test_log_ends_with_a_record_after_each_run(log, build, client):
    for new_records in (3, 0, 2):
        if new_records:
            log.add(new_records, build)
        assert "marker" not in log.replay(*client).err
        log.assert_readable()


@pytest.mark.parametrize("client", [(), pytest.param(LIBRDKAFKA, marks=pytest.mark.full)])
def test_records_of_a_killed_run_are_not_sent_again(log, target, client):
    log.add(3)
    run_killed("records_delivered", 2, *log.words, *client)
    assert len(target.read(log.source.name)[0]) == 3
    log.add(2)
    log.source.commit({"g": {0: 4}})
    result = json.loads(log.replay("--groups", "--json", *client).out)
    log.assert_readable()
    assert not any("duplicates" in note for note in result["notes"])
    assert target.committed("g", log.source.name) == {0: target.read(log.source.name)[0][4].offset}


def test_records_are_not_put_after_later_ones_of_a_killed_run(log):
    log.add(1)
    log.replay()
    gap = log.add(2, upload=False)
    log.add(2)
    run_killed("records_delivered", 3, *log.words, "--skip-missing", commit_often=False)
    log.source.logs[0].upload(log.source.store, gap)
    assert "offsets 1 to 2" in log.replay(code=1).err
    assert contents(log.target.read(log.source.name)) == contents({0: [log.source.records[0][n] for n in (0, 3, 4)]})


def test_log_that_release_0_4_0_began_is_resumed_across_markers_and_other_records(log, target):
    log.add(3)
    run_killed("committed", 1, *log.words)
    (checkpoint,) = (
        item for item in target.read(PROGRESS_TOPIC)[0] if item.key.startswith(f"{log.source.name}/".encode())
    )
    document = json.loads(checkpoint.value) | {"version": 1, "plain_from": 0}
    del document["plain"]
    target.produce(PROGRESS_TOPIC, json.dumps(document).encode(), checkpoint.key)
    writer = transactions.producer(target.address, "release")
    writer.begin_transaction()
    for record in log.source.records[0][:2]:
        writer.produce(log.source.name, record.value, timestamp=record.timestamp_ms)
    writer.commit_transaction()
    target.produce(log.source.name, b"other")
    assert "another producer" in log.replay("-X", "transaction.timeout.ms=8000").err
    values = [record.value for record in log.source.records[0]]
    assert [record.value for record in target.read(log.source.name)[0]] == [*values[:2], b"other", values[2]]


def test_marker_of_an_earlier_release_is_named_with_its_remedy(log, target, monkeypatch):
    log.add(3)
    with monkeypatch.context() as patch:
        patch.setattr(schema_logs, "classify_record", lambda *_: None)
        patch.setattr(planner, "had_transactions", lambda *_: True)
        log.replay()
    assert f"{log.source.name} ends with a transaction marker at offset 3" in log.replay().err
    target.delete(log.source.name)
    log.replay()
    log.assert_readable()

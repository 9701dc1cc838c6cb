"""A replayed schema history or registry topic ends with a record, and has each record once for any consumer."""

import json
import signal
from itertools import count

import pytest
from confluent_kafka import TopicPartition

from kit.fault_injection.killed_replay import run_killed, start_suspended
from kit.harnesses.cli import tierd
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, contents
from kit.servers import daemon
from tierd.storage.format.records import Record
from tierd.tools.replay import schema_logs
from tierd.tools.replay.topic_replay import TopicReplay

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


def test_overtaken_run_cannot_add_records_after_the_comparison(log, monkeypatch):
    log.add(3)
    begin = TopicReplay.begin

    def begin_and_continue_first(*arguments):
        begin(*arguments)
        first.send_signal(signal.SIGCONT)
        assert first.wait(WAIT_S) == 1

    monkeypatch.setattr(TopicReplay, "begin", begin_and_continue_first)
    with start_suspended("committed", 1, *log.words) as first:
        log.replay()
    log.assert_readable()


def test_records_are_not_put_after_later_ones_of_a_killed_run(log):
    log.add(1)
    log.replay()
    gap = log.add(2, upload=False)
    log.add(2)
    run_killed("records_delivered", 1, *log.words, "--skip-missing", commit_often=False)
    log.source.logs[0].upload(log.source.store, gap)
    assert "lacks the record at archived offset 1" in log.replay(code=4).err


def test_marker_of_an_earlier_release_is_named_with_its_remedy(log, target, monkeypatch):
    log.add(3)
    with monkeypatch.context() as patch:
        patch.setattr(schema_logs, "classify_record", lambda *_: None)
        log.replay()
    assert f"{log.source.name} ends with a transaction marker at offset 3" in log.replay().err
    target.delete(log.source.name)
    log.replay()
    log.assert_readable()

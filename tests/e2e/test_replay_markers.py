"""A replay adds no transaction markers to a topic that had none, and still writes each record once."""

import json
import signal
from itertools import count

import pytest
from confluent_kafka import TopicPartition

from kit.fault_injection.killed_replay import run_killed, start_suspended
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, contents, random_source
from kit.harnesses.source_check import delete_records
from kit.servers import daemon, kafka
from tierd.recovery.replay.topic_replay import TopicReplay
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e
LIBRDKAFKA = ("-X", "compression.type=lz4")
SHORT_STEPS = ("-X", "transaction.timeout.ms=8000")
both_clients = pytest.mark.parametrize("client", [(), LIBRDKAFKA], ids=["batches", "librdkafka"])
KAFKA = pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.full])
_NAMES = (f"copy-{number}" for number in count())
_CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "100", "log.cleaner.dedupe.buffer.size": "4000000"}


@pytest.fixture(scope="module", params=["tierd", KAFKA])
def server(request):
    return request.param


@pytest.fixture(scope="module")
def target(server, tmp_path_factory):
    home = tmp_path_factory.mktemp("target")
    with kafka.running(home, _CLEANER) if server == "kafka" else daemon.running(home / "data") as running:
        yield Target(running.address)


class Replay:
    def __init__(self, capsys, source, target):
        self.capsys, self.source, self.target, self.topic = capsys, source, target, next(_NAMES)

    @property
    def words(self):
        return "replay", "t", "--remote", self.source.url, "--bootstrap", self.target.address, "--to-topic", self.topic

    def __call__(self, *words, code=0):
        done = tierd(self.capsys, *self.words, "--json", *words)
        assert done.code == code, done
        return json.loads(done.out)

    def fill(self, records):
        for log in self.source.logs:
            self.source.fill(records, log.partition)

    def kill_before_checkpoint(self, *words):
        """Leave records in the target that no checkpoint counts."""
        run_killed("records_delivered", 2, *self.words, *words, commit_often=False)

    def find_ends(self):
        partitions = [TopicPartition(self.topic, log.partition) for log in self.source.logs]
        with self.target.consumer(**{"isolation.level": "read_uncommitted"}) as consumer:
            return {item.partition: consumer.get_watermark_offsets(item, WAIT_S)[1] for item in partitions}

    def assert_only_records(self):
        """Every offset has a record, so that no client can receive a marker or an aborted attempt."""
        assert contents(self.target.read(self.topic, "read_uncommitted")) == contents(self.source.records)
        assert self.find_ends() == {log.partition: log.end for log in self.source.logs}


@pytest.fixture
def replay(capsys, tmp_path, target):
    return Replay(capsys, SourceTopic(tmp_path / "bucket", 3), target)


@both_clients
def test_topic_without_transactions_gets_only_its_records_and_no_lag(replay, target, client):
    for end in (100, 200):
        replay.fill(100)
        replay.source.commit({"done": dict.fromkeys(range(3), end)})
        replay("--groups", *client)
        replay.assert_only_records()
        assert target.committed("done", replay.topic) == dict.fromkeys(range(3), end)


def test_group_without_lag_gets_the_offset_after_the_last_marker(replay, target, tmp_path):
    source = replay.source = random_source(tmp_path / "transactional", 2, 40)
    source.commit({"drained": {log.partition: log.end for log in source.logs}})
    for outcome in ("set", "unchanged"):
        assert {row["outcome"] for row in replay("--groups")["groups"]} == {outcome}
        after_markers = {number: rows[-1].offset + 2 for number, rows in target.read(replay.topic).items()}
        assert target.committed("drained", replay.topic) == replay.find_ends() == after_markers
    target.produce(replay.topic, b"unread")
    replay("--groups")
    assert target.committed("drained", replay.topic) == after_markers


@pytest.mark.parametrize(
    ("first", "second"),
    [((), ()), *(pytest.param(*pair, marks=pytest.mark.full) for pair in ((LIBRDKAFKA, ()), ((), LIBRDKAFKA)))],
)
def test_killed_run_is_resumed_without_a_marker_or_a_duplicate(replay, target, first, second):
    replay.fill(5)
    replay.kill_before_checkpoint(*first)
    replay.fill(5)
    replay.source.commit({"inside": {0: 3, 1: 7}})
    assert replay("--dry-run")["records"] == 15
    result = replay("--groups", *second, *SHORT_STEPS)
    assert (result["earlier_records"], result["records"]) == (15, 15)
    assert not any("duplicates" in note for note in result["notes"])
    replay.assert_only_records()
    assert target.committed("inside", replay.topic) == {0: 3, 1: 7}


@pytest.mark.parametrize("is_first_faster", [pytest.param(False, marks=pytest.mark.full), True])
def test_run_that_continues_after_the_comparison_duplicates_nothing(replay, monkeypatch, is_first_faster):
    replay.fill(5)
    begin = TopicReplay.begin

    def continue_first():
        first.send_signal(signal.SIGCONT)
        assert first.wait(WAIT_S) == 1
        assert "another run of this replay" in first.stderr.read()

    if is_first_faster:
        monkeypatch.setattr(TopicReplay, "begin", lambda *arguments: (begin(*arguments), continue_first()))
    with start_suspended("committed", 1, *replay.words) as first:
        replay()
        if not is_first_faster:
            continue_first()
    replay.assert_only_records()


@pytest.mark.full
@both_clients
def test_second_run_takes_over_from_one_that_is_writing(replay, target, client):
    replay.fill(2000)
    with start_suspended("records_sent", 3, *replay.words, *client, "--rate", "200") as first:
        first.send_signal(signal.SIGCONT)
        assert replay(*client)["earlier_records"]
        assert first.wait(WAIT_S) == 1
    replay.assert_only_records()


def test_foreign_write_after_a_kill_stops_every_run_that_allows_no_duplicates(replay, target):
    replay.fill(5)
    replay.kill_before_checkpoint()
    target.produce(replay.topic, b"foreign", partition=1)
    assert f"offset 5 of {replay.topic}-1" in replay(code=1)["error"]
    replay.source.fill(5, 1)
    assert f"offset 5 of {replay.topic}-1" in replay(code=1)["error"]
    assert replay.find_ends() == {0: 5, 1: 6, 2: 5}
    replay("--at-least-once")
    assert any("may have duplicates" in note for note in replay()["notes"])


@both_clients
def test_foreign_write_during_a_run_stops_it(replay, target, monkeypatch, client):
    replay.fill(5)
    begin = TopicReplay.begin
    monkeypatch.setattr(TopicReplay, "begin", lambda *given: (begin(*given), target.produce(replay.topic, b"foreign")))
    assert f"offset 0 of {replay.topic}-0" in replay(*client, code=1)["error"]


def test_append_continues_among_the_records_of_a_running_producer(replay, target, monkeypatch):
    replay.source.fill(5)
    begin = TopicReplay.begin
    monkeypatch.setattr(TopicReplay, "begin", lambda *given: (begin(*given), target.produce(replay.topic, b"foreign")))
    assert replay("--append")["records"] == 5
    assert contents(target.read(replay.topic))[0][1:] == contents(replay.source.records)[0]


def test_foreign_write_between_complete_runs_is_only_noted(replay, target):
    replay.fill(5)
    replay()
    target.produce(replay.topic, b"foreign")
    replay.fill(5)
    assert any("another producer" in note for note in replay()["notes"])
    assert replay.find_ends() == {0: 11, 1: 10, 2: 10}


@both_clients
def test_target_that_is_deleted_during_a_run_is_reported_as_such(replay, target, monkeypatch, client):
    replay.fill(5)
    begin = TopicReplay.begin
    with monkeypatch.context() as patch:
        patch.setattr(TopicReplay, "begin", lambda *given: (target.delete(replay.topic), begin(*given)))
        error = replay(*client, "-X", "transaction.timeout.ms=3000", code=1)["error"]
    assert f"topic {replay.topic} no longer exists" in error
    replay()
    replay.assert_only_records()


def test_deleted_records_of_a_killed_run_need_a_restart(replay, target):
    replay.source.fill(5)
    replay.source.configure({})
    replay.kill_before_checkpoint("--restart")
    delete_records(target, replay.topic, 5)
    assert f"offset 0 of {replay.topic}-0" in replay(code=1)["error"]
    assert replay("--restart")["records"] == 5


@pytest.mark.parametrize("server", [KAFKA], indirect=True)
@pytest.mark.parametrize("has_foreign_record", [False, True])
def test_compacted_tail_is_resumed_unless_a_foreign_record_has_replaced_one(replay, target, has_foreign_record):
    settings = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"}
    target.create(replay.topic, 3, settings)
    for offset, key in enumerate((b"a", b"b", b"a", b"c")):  # each begins a segment
        replay.source.add([Record(offset, T0_MS + 1000 * offset, key, b"%d" % offset)])
    replay.kill_before_checkpoint("-X", "batch.size=1")
    until("the tail is compacted", lambda: len(target.read(replay.topic)[0]) == 3, timeout_s=WAIT_S)
    replay.source.add([Record(4, T0_MS + 3000, b"d", b"4")])
    if has_foreign_record:
        target.produce(replay.topic, b"foreign", b"b")
        assert "cannot prove" in replay(code=1)["error"]
    else:
        assert replay()["records"] == 1
        assert target.read(replay.topic)[0] == replay.source.records[0][1:]

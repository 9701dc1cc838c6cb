"""`tierd replay` into a tierd daemon."""

import json
import shutil
import signal
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AclBinding

from kit.builders.schema_records import Registry, frame, record
from kit.clients import transactions
from kit.fault_injection.killed_replay import run_killed
from kit.golden import golden
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, until
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import PROGRESS_TOPIC, SourceTopic, Target, contents, random_source, unread
from kit.ports import free_ports
from kit.servers import daemon, secured_daemon
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.query.records.interleaved_read import InterleavedRead
from tierd.recovery.replay.topic_replay import TopicReplay
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e
LIBRDKAFKA = ("-X", "compression.type=none")
both_clients = pytest.mark.parametrize("replay", [(), LIBRDKAFKA], ids=["batches", "librdkafka"], indirect=True)
_NAMES = (f"copy-{number}" for number in count())


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield Target(running.address)


@pytest.fixture
def source(tmp_path):
    return SourceTopic(tmp_path / "bucket", 2)


@dataclass
class Replay:
    """Runs the command against a topic of its own."""

    capsys: pytest.CaptureFixture
    source: SourceTopic
    target: Target
    topic: str
    client: tuple[str, ...] = ()
    err: str = ""

    @property
    def words(self):
        return [
            "replay",
            "t",
            "--remote",
            self.source.url,
            "--bootstrap",
            self.target.address,
            "--to-topic",
            self.topic,
            *self.client,
        ]

    def __call__(self, *words, code=0):
        done = tierd(self.capsys, *self.words, "--json", *words)
        assert done.code == code, done
        self.err = done.err
        return json.loads(done.out)

    def refusal(self, *words):
        return self(*words, code=4)["error"]

    def received(self):
        return self.target.read(self.topic)

    def is_exact(self):
        return contents(self.received()) == contents(self.source.records)


@pytest.fixture
def replay(request, capsys, source, target):
    return Replay(capsys, source, target, next(_NAMES), getattr(request, "param", ()))


def add_pairs(source, *pairs, upload=True):
    start = source.logs[0].end
    return source.add([Record(start + n, T0_MS, *pair) for n, pair in enumerate(pairs)], upload=upload)


def received_pairs(replay):
    return [(record.key, record.value) for record in replay.received()[0]]


def test_killed_replay_of_the_state_keeps_the_end_offsets_of_its_first_run(replay, source):
    add_pairs(source, (b"a", b"1"), (b"b", b"1"), (b"c", b"1"))
    add_pairs(source, (b"b", b"2"), (b"c", None))
    run_killed("committed", 2, *replay.words, "--latest-per-key")
    add_pairs(source, (b"a", b"3"), (b"b", None))
    result = replay("--latest-per-key")
    assert received_pairs(replay) == [(b"a", b"1"), (b"b", b"2")]
    assert (result["earlier_records"], result["records"]) == (1, 1)
    assert "fixed_end" in [note["kind"] for note in result["not_covered"]]


def test_each_run_fails_for_a_key_whose_latest_partition_is_unknown(replay, tmp_path):
    replay.source = SourceTopic(tmp_path / "moved", 2)
    for partition in range(2):
        replay.source.add([Record(0, T0_MS, b"a", b"1")], partition)
    for _ in range(2):
        assert "moved_keys" in [note["kind"] for note in replay("--latest-per-key", code=1)["not_covered"]]


def test_replay_of_the_state_sends_nothing_before_a_gap_until_it_is_skipped(replay, source):
    add_pairs(source, (b"a", b"1"))
    add_pairs(source, (b"a", None), upload=False)
    add_pairs(source, (b"b", b"1"))
    assert replay("--latest-per-key", code=1)["records"] == 0
    for _ in range(2):
        result = replay("--latest-per-key", "--skip-missing", code=1)
        assert [(item["start"], item["stop"]) for item in result["missing"]] == [(1, 2)]
    assert received_pairs(replay) == [(b"a", b"1"), (b"b", b"1")]


@both_clients
def test_where_sees_decoded_records_and_the_original_bytes_are_sent(replay, source):
    registry = Registry()
    registry.register("t-value", record("R", n="int"))
    schemas = SourceTopic(source.folder, name="_schemas")
    add_pairs(schemas, *registry.records)
    add_pairs(source, (b"a", frame(1, b"\x02")), (b"b", frame(1, b"\x04")), (b"c", frame(9, b"\x04")))
    words = ("--where", "value.n == `2`", "--decode")
    result = replay(*words, code=1)
    assert (result["complete"], result["undecodable"], result["unevaluated"]) == (False, 1, 1)
    assert received_pairs(replay) == [(b"b", frame(1, b"\x04"))]
    assert replay(*words, code=1)["unevaluated"] == 1
    assert "earlier runs left out 1 record of t" in replay.err
    assert "--decode`" in replay.refusal(*words[:2])


@pytest.mark.parametrize(("expression", "is_doubtful"), [("value.a == `1`", True), ("value.b == 'x'", False)])
def test_later_runs_repeat_a_doubt_that_the_records_have_not_removed(replay, source, expression, is_doubtful):
    add_pairs(source, (None, b'{"a":"x"}'))
    add_pairs(source, (None, b'{"b":"x"}'))
    for has_new_record in (False, False, True, False):
        if has_new_record:
            add_pairs(source, (None, b'{"a":1,"b":"x"}'))
        notes = replay("--where", expression)["not_covered"]
        assert any(note["kind"] == "doubtful_expression" for note in notes) == is_doubtful


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--latest-per-key --groups", "cannot be combined with --groups"),
        ("--latest-per-key --group g", "cannot be combined with --groups"),
        ("--latest-per-key --consistent", "any filter but --until"),
        ("--where key --consistent", "any filter but --until"),
        ("--decode", "has an effect only with --where"),
    ],
)
def test_combinations_without_a_clear_meaning_are_refused(replay, source, words, message):
    source.fill(1)
    assert message in replay(*words.split(), code=2)["error"]
    assert replay.topic not in replay.target.topics()


@both_clients
def test_generated_records_and_group_offsets_are_exact(replay, tmp_path, target):
    source = replay.source = random_source(tmp_path / "random", 2, 40)
    first = {f"first-{offset}": {0: offset, 1: offset + 1} for offset in (0, 17, 40, 10**6)}
    later = {f"later-{offset}": {0: offset} for offset in range(20, 40)}
    source.commit(first)
    replay("--groups")
    assert ("compression.type needs librdkafka" in replay.err) == bool(replay.client)
    source.commit(first | later)
    result = replay("--groups")
    assert result["records"] == 0
    assert {(row["group"][:5], row["outcome"], row["exact"]) for row in result["groups"]} == {
        ("first", "unchanged", True),
        ("later", "set", True),
    }
    assert replay.is_exact()
    received = replay.received()
    for group, offsets in (first | later).items():
        translated = {row["partition"]: row["target_offset"] for row in result["groups"] if row["group"] == group}
        assert unread(received, translated) == unread(source.records, offsets)
    assert target.committed(group, replay.topic) == translated


def test_header_and_value_filters_select_records_and_identify_the_replay(replay, tmp_path):
    source = replay.source = random_source(tmp_path / "random", 2, 40)
    expected = {number: [item for item in rows if item.value == b"text"] for number, rows in source.records.items()}
    assert replay("--grep", "^text$")["records"] == sum(map(len, expected.values())) > 0
    assert contents(replay.received()) == contents(expected)
    assert replay("--grep", "^text$")["records"] == 0
    assert "select with `--grep '^text$'`" in replay.refusal("--grep", "^text$", "--header", "a=1")
    assert "select with `--grep '^text$'`" in replay.refusal()


@pytest.mark.full
@pytest.mark.parametrize(("recording", "folder"), [("legacy", "data"), ("kafka", "clean")])
def test_golden_topics_equal_what_a_consumer_of_the_source_gets(replay, target, tmp_path, recording, folder):
    url, logs = f"file:{tmp_path / 'bucket'}", golden(recording) / folder
    words = ("--from", logs, "--remote", url, "--state", tmp_path / "import", "--active")
    assert tierd(replay.capsys, "import", *words).code == 0
    with daemon.running(shutil.copytree(logs, tmp_path / "source")) as running:
        origin = Target(running.address)
        topics = [name for name in origin.topics() if not name.startswith("__")]
        assert topics
        for topic in topics:
            name = next(_NAMES)
            done = tierd(
                replay.capsys, "replay", topic, "--remote", url, "--bootstrap", target.address, "--to-topic", name
            )
            assert done.code == 0, done
            expected, received = contents(origin.read(topic)), contents(target.read(name))
            assert expected.keys() == received.keys(), topic
            for partition, rows in expected.items():
                for row, copy in zip(rows, received[partition], strict=True):
                    assert row[1:] == copy[1:], topic
                    # librdkafka reports timestamp 0 for format v0.
                    assert row[0] == copy[0] or (row[0] == 0 and (copy[0] == -1 or "timestamp 0" in done.err)), topic


def test_dry_run_changes_nothing_and_the_topic_gets_the_archived_settings(replay, source, target):
    source.add([Record(0, T0_MS, b"k", b"v" * 2_000_000)])
    source.configure({"cleanup.policy": "compact,delete", "max.message.bytes": "3000000", "retention.ms": "1000"})
    source.commit({"planned": {0: 1}})
    before = set(target.topics())
    result = replay("--dry-run", "--groups", "--progress-topic", "unused")
    assert (result["created"], result["records"], result["groups"][0]["outcome"]) == (True, 1, "set")
    assert set(target.topics()) - before <= {"__consumer_offsets"}
    replay()
    settings = target.settings(replay.topic)
    assert ("compact" in settings["cleanup.policy"], settings["retention.ms"]) == (True, "-1")
    assert len(target.topics()[replay.topic].partitions) == 2
    assert replay.is_exact()


def test_repeated_run_adds_only_new_records_and_starts_over_in_a_recreated_topic(replay, source, target):
    source.configure({})
    source.fill(5)
    assert replay("--limit", "8")["records"] == 5
    source.fill(5, 1)
    assert [replay("--limit", "8")["records"] for _ in range(2)] == [3, 0]
    assert "select with `--limit 8`" in replay.refusal()
    target.delete(replay.topic)
    assert replay("--limit", "8")["records"] == 8
    assert replay("--append", "--from-offset", "4")["records"] == 2
    assert "may get duplicates" in replay.err
    checkpoints = {record.key: record.value for record in target.read(PROGRESS_TOPIC)[0]}
    assert (
        len(
            {
                key.split(b"/")[1]
                for key, value in checkpoints.items()
                if value and key.startswith(f"{replay.topic}/".encode())
            }
        )
        == 1
    )


def test_run_that_was_killed_before_its_first_commit_needs_no_append(replay, tmp_path):
    replay.source = random_source(tmp_path / "transactional", 2, 40)
    run_killed("checkpoint_delivered", 1, *replay.words)
    assert replay()["earlier_records"] == 0
    assert replay.is_exact()


def test_relative_time_is_not_repeated_even_with_append(replay, source):
    source.fill(5, start_ms=SystemClock().now_ms() - 60_000)
    replay("--since", "2h")
    option, since = replay.refusal("--since", "2h", "--append").split("`")[1].split()
    assert replay(option, since)["earlier_records"] == 5


@both_clients
def test_new_run_fences_a_running_one(replay, source, monkeypatch):
    source.fill(5)
    source.fill(5, 1)
    send = TopicReplay.send

    def send_and_start_another(*arguments):
        monkeypatch.undo()
        send(*arguments)
        replay()

    monkeypatch.setattr(TopicReplay, "send", send_and_start_another)
    assert "another run of this replay has started" in replay(code=1)["error"]
    assert replay.is_exact()


@both_clients
def test_transaction_is_committed_while_the_bucket_stalls(replay, source, monkeypatch):
    source.fill(5)
    source.fill(5, 1)
    events = InterleavedRead.events

    def stall_and_fail(self):
        yield next(item for item in events(self) if item[1].records)
        until("the records are committed", replay.received)
        raise RemoteUnavailable("outage")

    with monkeypatch.context() as patch:
        patch.setattr(InterleavedRead, "events", stall_and_fail)
        replay("-X", "transaction.timeout.ms=5000", code=5)
    assert replay()["earlier_records"] == 5
    assert replay.is_exact()


@both_clients
def test_rate_limit_delays_each_record(replay, source, monkeypatch):
    source.fill(4)
    delays = []
    monkeypatch.setattr("tierd.recovery.replay.pacing.time", type("Time", (), {"sleep": delays.append}))
    replay("--rate", "0.001")
    assert [round(delay_s, -3) for delay_s in delays] == [1000, 2000, 3000]
    assert replay.is_exact()


@both_clients
def test_sigterm_leaves_no_open_transaction(replay, source, monkeypatch):
    source.fill(4)
    terminate = type("Time", (), {"sleep": lambda _: signal.raise_signal(signal.SIGTERM)})
    monkeypatch.setattr("tierd.recovery.replay.pacing.time", terminate)
    assert replay("--rate", "0.001", code=1)["error"] == "interrupted"
    assert len(replay.received()[0]) == 1


def test_missing_range_ends_its_partition_until_it_is_repaired(replay, source):
    source.fill(3)
    gap = source.fill(3, upload=False)
    source.fill(3)
    source.fill(2, 1)
    source.commit({"waiting": {0: 7, 1: 1}})
    result = replay("--groups", code=1)
    assert (result["records"], [row["outcome"] for row in result["groups"]]) == (5, ["incomplete", "set"])
    assert "t-0: cannot read offsets 3 to 5" in replay.err
    assert replay(code=1)["records"] == 0
    source.logs[0].upload(source.store, gap)
    assert [row["outcome"] for row in replay("--groups")["groups"]] == ["set", "unchanged"]
    assert replay.is_exact()


def test_later_partitions_do_not_use_up_the_limit_before_a_gap_is_repaired(replay, source):
    source.fill(3)
    gap = source.fill(3, upload=False)
    source.fill(3)
    source.fill(9, 1)
    source.commit({"limited": {1: 1}})
    words = ("--limit", "11", "--groups")
    first, second = replay(*words, code=1), replay(*words, code=1)
    assert (first["records"], second["records"], second["groups"][0]["outcome"]) == (3, 0, "incomplete")
    source.logs[0].upload(source.store, gap)
    assert replay(*words)["groups"][0]["outcome"] == "set"
    assert contents(replay.received()) == contents({0: source.records[0], 1: source.records[1][:2]})


def test_group_offsets_cover_all_replays_of_the_topic_into_the_target(replay, source, target):
    source.fill(10)
    source.fill(4, 1)
    groups = {"behind": {0: 2, 1: 3}, "ahead": {0: 7, 1: 4}}
    source.commit(groups)
    replay("--to-offset", "5")
    replay("--from-offset", "5", "--append", "--groups")
    received = replay.received()
    for group, offsets in groups.items():
        assert unread(received, target.committed(group, replay.topic)) == unread(source.records, offsets)


def test_archive_that_ends_before_the_progress_is_reported(replay, source):
    source.fill(3)
    before = {info.key for info in source.store.list("")}
    source.fill(3)
    replay("--key", "k0")
    for key in {info.key for info in source.store.list("")} - before:
        (source.folder / key).unlink()
    assert replay("--key", "k0", code=1)["records"] == 0
    assert "an earlier run reached offset 6" in replay.err


@pytest.mark.parametrize(("end", "code"), [(3, 1), (6, 0)], ids=["unclean", "clean"])
def test_election_between_runs_is_reported_if_it_has_replaced_replayed_records(replay, source, end, code):
    source.fill(3)
    source.fill(3)
    replay()
    source.logs[0].elect(end)
    for _ in range(2):
        source.fill(5)
        result = replay(code=code)
        assert [note["partitions"] for note in result["not_covered"] if note["kind"] == "replaced"] == [[0]] * code
    assert len(replay.received()[0]) == end + 10
    if code:
        (step,) = result["next_steps"]
        assert step["description"].startswith(f"Delete {replay.topic} in the target cluster")


def test_skipped_range_is_reported_by_every_later_run(replay, source):
    source.fill(3)
    source.fill(3, upload=False)
    source.fill(3)
    first, second = replay("--skip-missing", code=1), replay(code=1)
    assert (first["records"], second["records"]) == (6, 0)
    assert [(row["start"], row["stop"]) for row in first["missing"]] == [(3, 6)]
    assert second["missing"] == first["missing"]


@pytest.mark.parametrize(
    ("partitions", "config", "expected"),
    [
        (1, {}, "has 1 partition"),
        (2, {"message.timestamp.type": "LogAppendTime"}, "LogAppendTime"),
        (2, {"retention.ms": "86400000"}, "offset 0 of t-1 has timestamp"),
        (2, {"message.timestamp.before.max.ms": "86400000"}, "would reject it"),
        (2, {"retention.bytes": "500"}, "retention.bytes=500"),
    ],
)
def test_unsuitable_target_is_refused_before_anything_is_written(replay, source, target, partitions, config, expected):
    source.fill(1, start_ms=SystemClock().now_ms())
    source.fill(100, 1)
    target.create(replay.topic, partitions, config)
    assert expected in replay.refusal()
    assert not target.read(replay.topic, "read_uncommitted")


def test_large_record_is_refused_and_fits_when_compressed(replay, source, target):
    source.fill(50, value_bytes=100)
    source.fill(1, 1, value_bytes=5000)
    target.create(replay.topic, 2, {"max.message.bytes": "1000"})
    assert "offset 0 of t-1 needs 5072 bytes" in replay.refusal("--dry-run")
    assert "So far, 50 records are replayed" in replay.refusal()
    assert replay("-X", "compression.type=zstd")["earlier_records"] == 50
    assert replay.is_exact()


def test_no_record_follows_a_rejected_batch(replay, source, target):
    source.add([Record(n, T0_MS, None, Random(n).randbytes(size)) for n, size in enumerate((10, 5000, 10))])
    target.create(replay.topic, 2, {"max.message.bytes": "1000"})
    assert "max.message.bytes" in replay("-X", "compression.type=zstd", code=1)["error"]
    assert len(replay.received()[0]) == 1
    alter(target, replay.topic, max_message_bytes="10000")
    replay()
    assert replay.is_exact()


def test_timestamps_zero_and_missing_are_kept(replay, source):
    source.add([Record(offset, time_ms, None, b"") for offset, time_ms in enumerate((-1, 0, 5))])
    assert replay()["altered"]["zero_timestamp"] == 0
    assert replay.is_exact()


def test_only_librdkafka_replaces_invalid_header_names(replay, source):
    source.add([Record(0, T0_MS, None, b"", (("é\udcff", b"v"),))])
    assert replay("--dry-run")["altered"]["header_name"] == 0
    assert replay(*LIBRDKAFKA)["altered"]["header_name"] == 1
    assert "U+FFFD" in replay.err
    assert replay.received()[0][0].headers == (("é\ufffd", b"v"),)


def test_librdkafka_reports_timestamp_zero_and_keeps_a_missing_one(replay, source):
    replay.client = LIBRDKAFKA
    source.add([Record(offset, time_ms, None, b"") for offset, time_ms in enumerate((-1, 0, 5))])
    assert replay()["altered"]["zero_timestamp"] == 1
    assert "offset 0 of t-0 has no timestamp" in replay.err
    assert "offset 1 of t-0 has timestamp 0" in replay.err
    assert [record.timestamp_ms for record in replay.received()[0]][::2] == [-1, 5]
    assert replay()["altered"]["zero_timestamp"] == 1


def test_existing_offsets_are_kept_and_active_groups_are_reported(replay, source, target):
    source.fill(5)
    source.commit({"busy": {0: 1}, "idle": {0: 1}})
    replay("--groups")
    for group in ("busy", "idle"):
        with target.consumer(group) as consumer:
            consumer.commit(offsets=[TopicPartition(replay.topic, 0, 2)], asynchronous=False)
    source.commit({"busy": {0: 3}, "idle": {0: 3}})
    assert {row["outcome"] for row in replay("--groups")["groups"]} == {"kept"}
    assert target.committed("idle", replay.topic) == {0: 2}
    with target.consumer("busy") as consumer:
        consumer.subscribe([replay.topic])
        until("the consumer has joined", lambda: consumer.poll(0.1) is not None)
        result = replay("--groups", "--overwrite-offsets", code=1)
    assert [row["outcome"] for row in result["groups"]] == ["active", "set"]
    assert [target.committed(group, replay.topic) for group in ("busy", "idle")] == [{0: 2}, {0: 3}]
    assert "no offsets of group absent" in replay("--group", "absent", code=2)["error"]


def test_progress_behind_a_foreign_open_transaction_is_awaited(replay, source, target, monkeypatch):
    source.fill(2)
    replay()
    other = transactions.producer(target.address, "another-replay")
    other.begin_transaction()
    other.produce(PROGRESS_TOPIC, b"{}", b"other/key")
    other.flush()
    monkeypatch.setattr("tierd.recovery.replay.target_history._FOREIGN_TRANSACTION_WAIT_S", 0)
    assert "hides the progress" in replay.refusal()
    other.abort_transaction()


def test_unreachable_target_fails_with_the_cause(capsys, source):
    source.fill(1)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    done = tierd(capsys, "replay", "t", "--remote", source.url, "--bootstrap", address, "--timeout", "500ms")
    assert (done.code, "Connection refused" in done.err) == (1, True), done


def test_tls_and_sasl_work_with_java_properties(capsys, source, tmp_path):
    source.fill(3)
    with secured_daemon.running(tmp_path) as secured:
        reader = Target(secured.address("BOTH"), secured.librdkafka("BOTH", "PLAIN"))
        replay = Replay(capsys, source, reader, "secured")
        wrong = secured.java("BOTH", "SCRAM-SHA-512", "wrong-secret")
        assert "uthentication" in replay("--client-config", wrong, code=1)["error"]
        assert "wrong-secret" not in replay.err
        assert "security.protocol=PLAINTEXT" in replay("--timeout", "300ms", code=1)["error"]
        assert "certificate" in replay("-X", "security.protocol=SSL", code=1)["error"]
        replay("--client-config", secured.java("BOTH", "SCRAM-SHA-512"))
        assert replay.is_exact()
        replay.target = Target(secured.address("MUTUAL"), secured.librdkafka("MUTUAL"))
        assert replay("--client-config", secured.java("MUTUAL"))["earlier_records"] == 3


@pytest.mark.full
def test_documented_acls_are_sufficient(capsys, source, tmp_path):
    source.fill(3)
    source.commit({"allowed": {0: 1}, "denied": {0: 1}})
    acls = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")
    with secured_daemon.running(tmp_path, "", *acls) as secured:
        admin = Target(secured.daemon.address)
        replay = Replay(capsys, source, Target(secured.address("SASL"), secured.librdkafka("SASL", "PLAIN")), "copy")
        login = ("--client-config", secured.java("SASL", "PLAIN"))

        def allow(kind, name, *operations, pattern="LITERAL"):
            rules = [AclBinding(kind, name, pattern, "User:alice", "*", item, "ALLOW") for item in operations]
            for response in admin.admin.create_acls(rules).values():
                response.result()

        for topic in ("copy", PROGRESS_TOPIC):
            allow("TOPIC", topic, "CREATE", "READ", "WRITE", "DESCRIBE_CONFIGS")
            assert "lists the ACLs" in replay(*login, code=1)["error"]
        allow("TRANSACTIONAL_ID", "tierd-replay-", "WRITE", pattern="PREFIXED")
        allow("GROUP", "allowed", "READ")
        assert replay(*login)["records"] == 3
        assert [row["outcome"] for row in replay(*login, "--groups", code=1)["groups"]] == ["set", "failed"]
        assert contents(admin.read("copy")) == contents(source.records)

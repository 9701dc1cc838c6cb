"""`tierd replay` of several topics into a tierd daemon."""

import json
import signal
from dataclasses import replace
from itertools import count

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclBinding

from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import SourceTopic, Target, contents, unread
from kit.servers import daemon, secured_daemon
from tierd.base.errors import RemoteUnavailable
from tierd.recovery.replay.topic_replay import TopicReplay
from tierd.remote.crc import crc32c
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics
from tierd.remote.object_keys import KafkaSeries
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e
_PREFIXES = (f"run{number}." for number in count())


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield Target(running.address)


class Replay:
    """Runs the command with a bucket and a topic prefix of its own."""

    def __init__(self, capsys, folder, target):
        self.capsys, self.folder, self.target, self.prefix = capsys, folder, target, next(_PREFIXES)
        self.sources = {}

    def add(self, *names, partitions=1, records=3):
        for name in names:
            source = self.sources[name] = SourceTopic(self.folder, partitions, name)
            for number in range(partitions):
                source.fill(records, number)
        return source

    def text(self, *words, code=0):
        url = next(iter(self.sources.values())).url
        common = ("--remote", url, "--bootstrap", self.target.address, "--topic-prefix", self.prefix)
        done = tierd(self.capsys, "replay", *common, *words)
        assert done.code == code, done
        return done

    def __call__(self, *words, code=0):
        return json.loads(self.text(*words, "--json", code=code).out)

    def targets(self):
        return {name.removeprefix(self.prefix) for name in self.target.topics() if name.startswith(self.prefix)}

    def is_exact(self, *names):
        return all(contents(self.target.read(self.prefix + n)) == contents(self.sources[n].records) for n in names)


@pytest.fixture
def replay(capsys, tmp_path, target):
    return Replay(capsys, tmp_path / "bucket", target)


def after_each_block(monkeypatch, action):
    send = TopicReplay.send

    def send_and_act(topic, event):
        send(topic, event)
        if event.records:
            action(topic.result.topic)

    monkeypatch.setattr(TopicReplay, "send", send_and_act)


@pytest.mark.parametrize("client", [(), ("-X", "compression.type=lz4")], ids=["batches", "librdkafka"])
def test_all_topics_get_their_records_and_offsets_and_resume_a_run_of_one(replay, target, client):
    replay.add("a", "b", partitions=2)
    replay.add("skipped", "tierd-replay-progress", "__consumer_offsets")
    first, second = replay.sources["a"], replay.sources["b"]
    first.commit({"g": {0: 1, 1: 2}}, second)
    assert replay("a")["target"] == f"{replay.prefix}a"
    first.fill(2)
    result = replay("--all", "--exclude-topic", "skip*", "--groups", *client)
    rows = [(row["topic"], row["created"], row["earlier_records"], row["records"]) for row in result["topics"]]
    assert rows == [("a", False, 6, 2), ("b", True, 0, 6)]
    assert (result["complete"], result["records"], replay.targets()) == (True, 8, {"a", "b"})
    assert replay.is_exact("a", "b")
    for source in (first, second):
        name = replay.prefix + source.name
        assert unread(target.read(name), target.committed("g", name)) == unread(source.records, {0: 1, 1: 2})
    lines = replay.text("a", "b", "--group", "g").out.splitlines()
    assert lines[1].split() == ["a", f"{replay.prefix}a", "0", "0", "B", "complete"]
    assert lines[3:5] == [
        "replayed 0 records (0 B) into 2 topics, after 14 in earlier runs",
        "group g: 4 offsets already set",
    ]


def test_schemas_are_committed_before_other_topics_begin(replay, monkeypatch):
    replay.add("A")
    replay.add("_schemas", records=1).fill(1, start_ms=T0_MS + 10**6)
    seen = []
    after_each_block(monkeypatch, lambda name: name == "A" and seen.append(replay.is_exact("_schemas")))
    replay("--all")
    assert seen == [True]


def test_all_refusals_are_reported_before_anything_is_written(replay, target):
    long = "l" * 249
    replay.add("fine", "narrow", "used", long, partitions=2)
    replay("used", "--limit", "1")
    target.create(f"{replay.prefix}narrow", 1)
    refused = {row["topic"]: row["error"] for row in replay("--all", code=4)["refused"]}
    assert refused.keys() == {long, "narrow", "used"}
    assert "longer than the max allowed length" in refused[long]
    assert "has 1 partition" in refused["narrow"]
    assert "has records" in refused["used"]
    assert replay.targets() == {"narrow", "used"}
    assert "3 of 4 topics cannot be replayed" in replay.text("--all", "--dry-run", code=4).err


def test_earlier_topic_of_a_name_keeps_its_suffix_unless_it_is_named(replay):
    ids = [replay.add("t").topic_id for _ in range(2)]
    targets = {row["topic"]: row["target"] for row in replay("--all", "--dry-run")["topics"]}
    assert targets == {name: replay.prefix + name for name in targets}
    (earlier,) = targets.keys() - {"t"}
    assert earlier in [f"t.{topic_id}" for topic_id in ids]
    notes = replay.text("--all", "--dry-run").err
    assert (f"topic {earlier} was replaced" in notes, "read it as" in notes) == (True, False)
    assert "is that of t too" in replay("t", earlier, code=4)["refused"][0]["error"]


def test_empty_topic_is_created(replay, target):
    replay.add("a")
    SourceTopic(replay.folder, 3, "empty").configure({})
    assert replay("--all")["complete"]
    assert len(target.topics()[f"{replay.prefix}empty"].partitions) == 3


def test_source_that_was_created_again_is_refused_until_its_target_is_deleted(replay, target):
    replay.add("t").configure({})
    replay("--all")
    replay.add("t", records=2).configure({}, created_ms=T0_MS + 10**6)
    assert f"delete {replay.prefix}t in the target cluster" in replay("t", code=4)["error"]
    target.delete(f"{replay.prefix}t")
    replay("t")
    assert replay.is_exact("t")


@pytest.mark.full
def test_all_topics_without_an_acl_are_refused_at_once(capsys, tmp_path):
    acls = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")
    with secured_daemon.running(tmp_path, "", *acls) as secured:
        replay = Replay(
            capsys, tmp_path / "bucket", Target(secured.address("SASL"), secured.librdkafka("SASL", "PLAIN"))
        )
        replay.add("allowed", "hidden", "visible")
        granted = [("TOPIC", name, "ALL") for name in ("tierd-replay-", f"{replay.prefix}allowed")]
        granted += [("TOPIC", f"{replay.prefix}visible", "READ"), ("TRANSACTIONAL_ID", "tierd-replay-", "WRITE")]
        rules = [AclBinding(kind, name, "PREFIXED", "User:alice", "*", what, "ALLOW") for kind, name, what in granted]
        admin = Target(secured.daemon.address).admin
        for response in admin.create_acls(rules).values():
            response.result()
        words = ("--client-config", secured.java("SASL", "PLAIN"))
        hidden, visible = replay("--all", *words, code=4)["refused"]
        assert ("cannot describe" in hidden["error"], "cannot create" in visible["error"]) == (True, True)
        assert [replay(name, *words, code=1)["exit"] for name in ("hidden", "visible")] == [1, 1]
        assert replay("--all", "--exclude-topic", "hidden,visible", *words)["records"] == 3


def test_topic_that_is_both_read_and_written_is_refused(replay, target):
    name = f"{replay.prefix}t"
    replay.add("t")
    target.create(name)
    itself = replay.sources[name] = SourceTopic(replay.folder, 1, name)
    itself.topic_id = target.topic_id(name)
    itself.configure({})
    assert "both read and write" in replay("--all", code=4)["refused"][0]["error"]
    assert "the target topic" in replay(name, "t", "--topic-prefix", "", code=4)["refused"][0]["error"]


def test_pattern_resumes_a_topic_whose_target_has_been_archived_under_its_name(replay, target):
    name, words = f"{replay.prefix}t", ("--all", "--topic-prefix", "")
    earlier = replay.add(name)
    earlier.configure({})
    replay(*words)
    recovered = SourceTopic(replay.folder, 1, name)
    recovered.topic_id = target.topic_id(name)
    recovered.configure({}, created_ms=2)
    rows = [(row["topic"], row["target"], row["earlier_records"]) for row in replay(*words)["topics"]]
    assert rows == [(f"{name}.{earlier.topic_id}", name, 3)]


def test_other_topics_continue_after_one_has_failed(replay, target):
    failing = replay.add("a")
    failing.add([Record(3, T0_MS + 3, None, b"no key")])
    replay.add("b").fill(3, start_ms=T0_MS + 10**6)
    failing.commit({"g": {0: 1}}, replay.sources["b"])
    target.create(f"{replay.prefix}a", 1, {"cleanup.policy": "compact"})
    failed, other = replay("--all", "--groups", code=1)["topics"]
    assert (failed["complete"], failed["records"], failed["groups"]) == (False, 3, [])
    assert "has no key" in failed["error"]
    assert (other["complete"], other["error"], other["groups"][0]["outcome"]) == (True, None, "set")
    assert "1 topic is NOT COMPLETE" in replay.text("--all", code=1).out
    alter(target, f"{replay.prefix}a", cleanup_policy="delete", retention_ms="-1")
    assert replay("--all")["records"] == 1
    assert replay.is_exact("a", "b")


def test_range_that_was_skipped_is_not_reported_as_the_end_of_its_partition(replay):
    source = replay.add("a")
    gap = source.fill(3, upload=False)
    source.fill(3)
    assert "earlier run" not in replay.text("--all", "--skip-missing", code=1).err
    source.logs[0].upload(source.store, gap)
    notes = replay.text("--all", code=1).err
    assert ("has left these records out permanently: a-0" in notes, "a partition ends" in notes) == (True, False)


def test_outage_of_the_bucket_ends_with_a_report(replay, monkeypatch):
    replay.add("_schemas", "a")

    def fail(name):
        if name == "a":
            raise RemoteUnavailable("outage")

    with monkeypatch.context() as patch:
        after_each_block(patch, fail)
        assert [row["error"] for row in replay("--all", code=5)["topics"]] == [None, "outage"]
    assert replay("--all")["earlier_records"] == 6


def test_sigterm_commits_the_transactions_of_all_topics(replay, monkeypatch):
    replay.add("a", "b")
    for source in replay.sources.values():
        source.fill(3, start_ms=T0_MS + 10**6)
    sent = count(1)
    after_each_block(monkeypatch, lambda _: next(sent) == 2 and signal.raise_signal(signal.SIGTERM))
    assert "resumes after the records that are committed" in (done := replay.text("--all", "--json", code=1)).err
    assert json.loads(done.out)["error"] == "interrupted"
    assert [len(replay.target.read(replay.prefix + name)[0]) for name in "ab"] == [3, 3]


def test_terminal_shows_one_bar_for_all_topics(replay, monkeypatch):
    replay.add("a", "b")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("tierd.cli.commands.replay.command._INTERVAL_MS", 0)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    replay.sources["a"].configure({"retention.ms": "1000"})
    output = replay.text("--all", "--dry-run").err
    assert "2/2 topics" in output
    assert "100%" in output
    assert "?" not in output.replace("\x1b[?", "")
    assert output.count("\x1b[2Knote: ") == output.count("note: ") - 1  # the bar is erased; one note follows it
    assert f"topic {replay.prefix}a: not applied: retention.ms=1000 (it would delete replayed records)\n" in output


def test_output_for_many_topics_is_short_and_names_what_the_archive_lacks(replay):
    for number in range(40):
        replay.add(f"topic-{number}", records=1).configure({"retention.ms": str(1000 + number % 2)})
    absent = KafkaTopicSettings(topic="absent", topic_id=None, partitions=1, replication_factor=1, overrides={})
    deleted = replace(absent, topic="topic-1", topic_id=replay.sources["topic-1"].topic_id, deleted_ms=1)
    raw = encode_kafka_topics(KafkaTopicFile(1, (absent, deleted)))
    replay.sources["topic-0"].store.put(KEYS.kafka_snapshot(KafkaSeries.TOPICS, 1), raw, crc32c=crc32c(raw))
    replay.sources["topic-0"].commit({f"group-{number}": {0: 1} for number in range(40)})
    done = replay.text("--all", "--groups", "--dry-run")
    assert "'absent' is left out, because its records were not archived" in done.err
    assert "topic topic-1 was deleted in its cluster" in done.err
    assert done.err.count("not applied") == 2
    assert len(done.err.splitlines()) < 15
    assert done.out.splitlines()[-4:-2] == ["and 10 more topics (--json lists all)", "would create 40 topics"]
    assert done.out.splitlines()[1].endswith(" ready")
    assert done.out.splitlines()[-1] == "all groups: 40 offsets would be set"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("a b --limit 1", "--limit applies to one topic"),
        ("--all --partition 0", "--partition applies to one topic"),
        ("a* --from-offset 1", "--from-offset applies to one topic"),
        ("a b --to-offset 1", "--to-offset applies to one topic"),
        ("a b --to-topic c", "--to-topic names the target of one topic"),
        ("a --topic-prefix a/", "--topic-prefix must be"),
        ("a b --group absent", "no offsets of group absent"),
        ("a --standby --no-consistent", "--standby and --no-consistent cannot be combined"),
        ("a --restart --append", "cannot be combined"),
    ],
)
def test_contradicting_options_are_usage_errors(replay, words, expected):
    replay.add("a", "b")
    assert expected in replay(*words.split(), code=2)["error"]


def schema_record(offset, subject, schema_id, text, **key_fields):
    """Without a *text*, it is a tombstone."""
    version = {"subject": subject, "version": 1}
    key = json.dumps({"keytype": "SCHEMA", **version, "magic": 1, **key_fields}, separators=(",", ":")).encode()
    value = text and json.dumps({**version, "id": schema_id, "schema": f'"{text}"'}).encode()
    return Record(offset, T0_MS, key, value)


def fill_registry(replay, *records):
    replay.target.create(f"{replay.prefix}_schemas", config={"retention.ms": "-1"})
    producer = Producer(replay.target.properties)
    for record in records:
        producer.produce(f"{replay.prefix}_schemas", record.value, record.key)
    assert producer.flush(60) == 0


@pytest.fixture
def schemas(replay):
    return replay.sources.setdefault("_schemas", SourceTopic(replay.folder, 1, "_schemas"))


@pytest.mark.parametrize("words", [(), ("-X", "compression.type=gzip")])
def test_redpanda_schemas_do_not_depend_on_their_new_offsets(replay, schemas, words):
    schemas.add([schema_record(0, "a", 1, "int", seq=0, node=1)])
    schemas.add([schema_record(1, "raced", 1, "long", seq=0, node=2)])
    assert "are left out" in replay.text("--all", *words).err
    schemas.add([schema_record(2, "a", 1, None, seq=0, node=1), schema_record(3, "a", 1, "long", seq=3, node=1)])
    assert [replay("--all", *words)["records"] for _ in range(2)] == [2, 0]
    expected = [schema_record(0, "a", 1, text) for text in ("int", None, "long")]
    assert contents(replay.target.read(f"{replay.prefix}_schemas")) == contents({0: expected})


@pytest.mark.parametrize(
    ("existing", "error"),
    [(("b", 1, "long"), "another schema under id 1"), (("a", 2, "long"), "version 1 of subject a with id 2")],
)
def test_conflicting_schemas_are_refused(replay, schemas, existing, error):
    schemas.add([schema_record(0, "a", 1, "string")])
    fill_registry(replay, schema_record(0, *existing))
    for words in ((), ("--append",)):
        assert error in replay("_schemas", *words, code=4)["error"]


def test_equal_deleted_and_unrelated_schemas_are_no_conflict(replay, schemas):
    schemas.add([schema_record(0, "a", 1, "string")])
    existing = [("deleted", 1, "int"), ("deleted", 1, None), ("b", 1, "string"), ("c", 2, "int"), (":.x:a", 1, "int")]
    fill_registry(replay, *(schema_record(0, *row) for row in existing), schema_record(0, "moved", 1, "int", seq=0))
    assert "registry ignores 1 schema" in replay.text("_schemas", "--append").err

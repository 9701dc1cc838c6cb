"""Each reading command on a damaged archive in MinIO: the command that its error prints returns every record."""

import json
import os
import re
import secrets
import shlex
import threading
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from kit.clients import traffic
from kit.harnesses import daemon_ops as ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import Daemon
from kit.servers.minio import make_client, options
from tierd.cli.common import damage_report

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SENT = list(traffic.stream("orders", 0, 30, 100))
PAGE = "docs/recover/damaged-bucket.md"


@pytest.fixture(scope="module")
def versioned(minio_server):
    bucket = in_s3(minio_server, name := f"as-of-{secrets.token_hex(4)}")
    with closing(make_client(options(minio_server.endpoint))) as client:
        client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    return bucket


def start_filled_daemon(bucket, folder):
    daemon = Daemon(folder / "data", bucket.url, extra=bucket.set_args, env=bucket.env, warm=True).start()
    try:
        for topic in ("orders", "other"):
            ops.create(daemon, topic)
        traffic.produce_confluent(daemon.address, "other", SENT[:1])
        with closing(Consumer({"bootstrap.servers": daemon.address, "group.id": "billing"})) as consumer:
            consumer.commit(offsets=[TopicPartition("orders", 0, 7)], asynchronous=False)
        for start in (0, 10, 20):
            traffic.produce_confluent(daemon.address, "orders", SENT[start : start + 10])
            ops.copy(daemon, roll=True)
    except BaseException:
        daemon.kill()
        raise
    return daemon


@pytest.fixture(scope="module")
def objects(versioned, tmp_path_factory):
    """The objects of an intact archive."""
    bucket = versioned.with_prefix("original")
    start_filled_daemon(bucket, tmp_path_factory.mktemp("as-of")).stop()
    return {key.removeprefix(bucket.bucket.keys.prefix): bucket.bucket.store.get(key) for key in bucket.objects()}


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("target") / "data").start()
    yield daemon
    daemon.stop()


@pytest.fixture(autouse=True)
def environment(versioned, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(damage_report, "SEARCH_S", 120)
    for name, value in versioned.env.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def bucket(versioned, objects):
    bucket = versioned.with_prefix(secrets.token_hex(4))
    for key, raw in objects.items():
        bucket.put(bucket.bucket.keys.prefix + key, raw)
    return bucket


def locate(bucket):
    return ["--remote", bucket.url, *bucket.set_args]


def damage(bucket, pattern, overwritten=None):
    """Delete the matching objects, but overwrite every second one from the index *overwritten* on."""
    for number, key in enumerate(bucket.glob(pattern)):
        bucket.damage(key, os.urandom(200) if number % 2 == overwritten else None)


def printed_command(text):
    assert "Old versions exist" in text, text
    assert PAGE in text
    [line] = re.findall(r"(?m)^  tierd (.*)$", text)
    return shlex.split(line)


def follow_advice(capsys, *words):
    """Run a command that must fail, and then the one that it prints. Return the output and the words of that."""
    failed = tierd(capsys, *words)
    assert failed.code != 0, failed
    advised = printed_command(failed.err)
    result = tierd(capsys, *advised)
    assert result.code == 0, (advised, result)
    return result.out, advised


def value_of(option, words):
    return words[words.index(option) + 1]


@pytest.mark.parametrize(
    ("pattern", "overwritten"),
    [
        ("*", 0),
        pytest.param("orders-*/0/*10-*", None, marks=pytest.mark.full),
        *(
            pytest.param(*case, marks=pytest.mark.full)
            for case in [("*", 1), ("*", None), ("*orders-*", None), ("*orders-*", 0), ("*orders-*", 1)]
        ),
    ],
)
def test_printed_commands_return_every_record(capsys, bucket, target, pattern, overwritten):
    where = locate(bucket)
    reads = [
        ["ls"],
        ["ls", "orders"],
        ["cat", "-f", "%o '$k' %S\\n", "orders"],
        *([["groups", "billing"]] * (pattern == "*")),
    ]
    expected = [tierd(capsys, *words, *where).out for words in reads]
    damage(bucket, pattern, overwritten)

    for words, output in zip(reads, expected, strict=True):
        assert follow_advice(capsys, *words, *where)[0].split("snapshot of")[0] == output.split("snapshot of")[0]
    assert "OK: 2 partitions" in follow_advice(capsys, "verify", "--deep", *where)[0]
    out, _ = follow_advice(capsys, "export", "orders", "--format", "jsonl", "--to=my export", "--json", *where)
    assert json.loads(out)["records"] == len(SENT)
    _, words = follow_advice(capsys, "restore", "--to", "restored", *where)
    restored = b"".join(path.read_bytes() for path in Path(value_of("--to", words)).glob("orders-0/*.log"))
    assert all(message.value in restored for message in SENT)
    _, words = follow_advice(
        capsys, "replay", "orders", "--bootstrap", target.address, "--to-topic", secrets.token_hex(4), *where
    )
    replayed = traffic.consume_confluent(target.address, value_of("--to-topic", words), 0, len(SENT))
    assert [message.value for message in replayed] == [message.value for message in SENT]


def test_folders_with_only_old_versions_do_not_hide_a_loss(capsys, bucket):
    for pattern, command in (("*orders-*", "verify"), ("*", "verify"), ("*", "groups")):
        damage(bucket, pattern)
        follow_advice(capsys, command, *locate(bucket))


def test_archive_mode_serves_the_printed_time_from_its_own_state(bucket, tmp_path):
    damage(bucket, "*")
    daemon = ArchiveDaemon(tmp_path / "a", bucket.url, tmp_path / "state", bucket.set_args, bucket.env, warm=True)
    words = printed_command(ops.expect_startup_refused(daemon))
    command, daemon.command = daemon.command(), lambda: [*command[:3], *words]
    daemon.start()
    try:
        ops.read_back(daemon, "orders", SENT)
    finally:
        daemon.stop()
    time = words[-1]
    del words[-2:]
    assert f"has served the bucket with --as-of {time}" in ops.expect_startup_refused(daemon)


@pytest.mark.full
def test_status_and_a_refused_start_print_a_command(capsys, versioned, tmp_path):
    bucket = versioned.with_prefix("running")
    daemon = start_filled_daemon(bucket, tmp_path)
    try:
        damage(bucket, "*")
        tierd(capsys, "copy", "--wait", *daemon.location_args)
        ops.until("the claim is pending", lambda: daemon.status()["claim"] == "pending")
        words = printed_command(tierd(capsys, "status", *daemon.location_args).err)
        assert re.search(r"orders +1 +30 ", tierd(capsys, *words).out)
        assert tierd(capsys, "verify", *words[1:]).code == 0
        assert not list(ops.state_dir_of(daemon).glob("verif*"))
    finally:
        daemon.stop()
    assert re.search(r"orders +1 +30 ", tierd(capsys, *printed_command(ops.expect_startup_refused(daemon))).out)
    bucket.put(bucket.bucket.keys.archive, b"garbage")
    daemon.log.write_text("")
    assert printed_command(ops.expect_startup_refused(daemon))[-1] == words[-1]


def test_saved_progress_is_resumed_only_as_of_its_own_time(capsys, bucket, target):
    for words in (
        ["export", "orders", "--format", "jsonl", "--to", "out"],
        ["verify", "--resume", "saved", "--budget-requests", "28"],
        ["replay", "orders", "--bootstrap", target.address, "--to-topic", "resumed"],
    ):
        first = tierd(capsys, *words, *locate(bucket), "--as-of", "now")
        assert first.code == (3 if words[0] == "verify" else 0), first
        time = re.search(r"--as-of (\S+Z)", first.err)[1]
        for other in (["--as-of", "now"], []):
            refused = tierd(capsys, *words, *locate(bucket), *other)
            assert (refused.code, f"--as-of {time}" in refused.err) == (4, True), (first, refused)
        assert tierd(capsys, *words, *locate(bucket), "--as-of", time).code in (0, first.code)


@pytest.mark.full
def test_incomplete_restore_is_not_resumed_as_of_another_time(capsys, bucket):
    damage(bucket, "orders-*/0/*10-*")
    damage(bucket, "tierd/wal/*")  # it would replace the segment
    time = printed_command(tierd(capsys, "restore", "--to", "out", *locate(bucket)).err)[-1]
    assert (
        "another restore was started" in tierd(capsys, "restore", "--to", "out", *locate(bucket), "--as-of", time).err
    )


@pytest.mark.full
def test_export_to_a_bucket_writes_and_resumes_in_the_present(capsys, versioned, bucket):
    damage(bucket, "*")
    _, words = follow_advice(
        capsys, "export", "orders", "--format", "jsonl", "--json", "--to", f"{versioned.url}out/", *locate(bucket)
    )
    again = json.loads(tierd(capsys, *words).out)
    assert (again["records"], again["total"]["records"]) == (0, len(SENT))


@pytest.mark.full
@pytest.mark.parametrize("time", ["now", "1d"])
def test_a_time_that_is_too_late_or_too_early_is_corrected(capsys, bucket, time):
    damage(bucket, "*", 1)
    assert follow_advice(capsys, "cat", "orders", f"--as-of={time}", *locate(bucket))[0].count("\n") == len(SENT)


def test_no_command_is_printed_for_a_topic_that_the_earlier_time_lacks(capsys, bucket):
    damage(bucket, "*", 1)
    advice = tierd(capsys, "cat", "misspelled", *locate(bucket)).err
    assert "the bucket had nothing of misspelled" in advice
    assert "--as-of" not in advice


def test_errors_say_that_there_are_no_old_versions(capsys, bucket, minio_bucket):
    assert "has versioning, but no old versions" in tierd(capsys, "cat", "misspelled", *locate(bucket)).err
    assert "has no versioning" in tierd(capsys, "ls", *locate(minio_bucket.with_prefix("unused"))).err


def test_search_ends_at_its_time_limit_and_keeps_the_error(capsys, bucket, monkeypatch):
    damage(bucket, "*")
    monkeypatch.setattr(damage_report, "SEARCH_S", 0)
    finished = threading.Event()
    monkeypatch.setattr(damage_report.IntactTimeSearch, "run", lambda *_: finished.wait())
    result = tierd(capsys, "ls", *locate(bucket))
    finished.set()
    assert result.code == 4
    assert "the search was stopped after 0 s" in result.err


def test_printed_command_has_no_secret(capsys, bucket, target):
    damage(bucket, "*")
    registry = "--schema-registry=http://me:hunter2@127.0.0.1:1"
    for words in (
        ["replay", "--bootstrap", target.address, "-Xclient.id=http://me:hunter2@127.0.0.1:1"],
        ["cat", registry],
    ):
        error = tierd(capsys, *words, *locate(bucket), "--", "orders").err
        assert printed_command(error)[:2] == [words[0], "orders"]
        assert "hunter2" not in error


@pytest.mark.parametrize(
    "words",
    [
        "verify --deep --heal",
        "verify --source 127.0.0.1:1",
        "replay --all --consistent --standby --bootstrap 127.0.0.1:1",
    ],
)
def test_options_that_need_the_present_are_refused(capsys, versioned, words):
    result = tierd(capsys, *words.split(), *locate(versioned), "--as-of", "1h")
    assert (result.code, "cannot be combined" in result.err) == (2, True)

"""General retention limits spare the topics that a real Kafka only compacts, in mirror and watch mode."""

import json
import time
from contextlib import ExitStack
from dataclasses import replace

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from kit.clients import traffic
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, copy, create, delete, head, until
from kit.servers.daemon import ANONYMOUS, Daemon
from kit.servers.kafka import START_S, running
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import watching
from tierd.config.topic_settings import DAY_MS

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

OFTEN = ("log.retention.check.interval.ms=200", "remote.groups.interval.ms=500")
KEYS = 100


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    settings = {
        "log.retention.ms": "-1",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with running(tmp_path_factory.mktemp("kafka"), settings) as kafka:
        yield kafka


class Archive:
    """A daemon with a general limit of 30 days, and the topics of one test, whose names have a prefix."""

    def __init__(self, kafka, home, mode, prefix, capsys, stack):
        self.kafka, self.home, self.mode, self.prefix = kafka, home, mode, prefix
        self._capsys, self._stack = capsys, stack
        general = "retention.ms=30d" if mode == "mirror" else "topics.*.retention.ms=30d"
        self.limits = (general, f"topics.{prefix}own.retention.ms=60d")

    def add_topic(self, name, policy):
        create(self.kafka, self.prefix + name, cleanup_policy=policy)
        self.produce(name, 0, KEYS, age_days=90)

    def produce(self, name, start, stop, age_days=0):
        topic, time_ms = self.prefix + name, int(time.time() * 1000) - age_days * DAY_MS
        messages = traffic.stream(topic, start, stop, 100)
        keyed = [replace(item, key=b"%d" % item.offset, timestamp_ms=time_ms) for item in messages]
        traffic.produce_confluent(self.kafka.address, topic, keyed)

    def deny_describe_configs(self, name):
        admin, topic = AdminClient({"bootstrap.servers": self.kafka.address}), (ResourceType.TOPIC, self.prefix + name)
        rules = [
            AclBinding(*topic, ResourcePatternType.LITERAL, "User:*", "*", operation, AclPermissionType.ALLOW)
            for operation in (AclOperation.READ, AclOperation.WRITE, AclOperation.DELETE)
        ]
        for response in admin.create_acls(rules).values():
            response.result(START_S)

    def start(self, *sets):
        sets = (*OFTEN, *self.limits, f"{self.mode}.topics.include={self.prefix}*", *sets)
        if self.mode == "watch":
            self.daemon = self._stack.enter_context(watching(self.kafka, self.home, *sets, has_listener=False))
            return
        extra, remote = [f"--set={item}" for item in sets], f"file:{self.home / 'bucket'}"
        self.run(
            MirrorDaemon(self.home / "mirror", remote, extra=extra, bootstrap=self.kafka.address, has_listener=False)
        )

    def run(self, daemon):
        self.daemon = daemon
        self._stack.callback(daemon.kill)
        daemon.start()

    def await_expiry(self, *names):
        for name in names:
            until(f"{name} expires", lambda n=name: self._head(n).get("log_start", 0) >= KEYS)

    def _head(self, name):
        return head(self.home / "bucket", self.prefix + name)

    def count(self, name):
        return len(tierd(self._capsys, "cat", self.prefix + name, "--remote", self.daemon.remote).out.splitlines())

    def ask(self, *words):
        sets = [f"--set={item}" for item in self.limits if words[0] == "retention"]
        return json.loads(tierd(self._capsys, *words, *sets, "--json", *self.daemon.location_args).out)

    def list_limits(self):
        rows = self.ask("topics", "list")["topics"]
        return {row["name"].removeprefix(self.prefix): row["retention_ms"] for row in rows if not row["internal"]}

    def preview(self):
        document = self.ask("retention", "--within", "100d")
        expiring = (row for row in document["partitions"] if row["log_start_then"] != row["log_start"])
        return {row["topic"].removeprefix(self.prefix) for row in expiring}, " ".join(document["unread"])

    def await_note(self, name):
        wanted = f"do not apply to topic {self.prefix}{name}, whose cleanup policy in Kafka is unknown"
        until("status has the note", lambda: wanted in " ".join(self.daemon.run_command("status").stdout.split()))


@pytest.fixture(params=["mirror", "watch"])
def archive(request, kafka, tmp_path, capsys):
    prefix = f"{request.param}-{request.function.__name__.split('_')[1]}-"
    with ExitStack() as stack:
        yield Archive(kafka, tmp_path, request.param, prefix, capsys, stack)


def test_live_keys_of_a_compacted_topic_stay(archive):
    policies = {"table": "compact", "own": "compact", "log": "delete", "both": "compact,delete", "denied": "compact"}
    for name, policy in policies.items():
        archive.add_topic(name, policy)
    archive.deny_describe_configs("denied")
    archive.start()
    copy(archive.daemon, roll=True)
    archive.await_expiry("own", "log", "both")
    for name in policies:
        archive.produce(name, KEYS, KEYS + 5)
    copy(archive.daemon, roll=True)
    counts = {name: archive.count(name) for name in policies}
    assert counts == {"table": 105, "denied": 105, "own": 5, "log": 5, "both": 5}
    archive.await_note("denied")

    until("all topics are listed", lambda: len(archive.list_limits()) == len(policies))
    month_ms = 30 * DAY_MS
    assert archive.list_limits() == {"table": -1, "denied": -1, "own": 2 * month_ms, "log": month_ms, "both": month_ms}
    rows = (row for row in archive.ask("topics", "list")["topics"] if not row["internal"])
    in_kafka = {row["name"].removeprefix(archive.prefix): row["kafka_cleanup_policy"] for row in rows}
    assert in_kafka == policies | {"denied": None}
    running_preview = archive.preview()
    archive.daemon.stop()
    for expiring, omitted in (running_preview, archive.preview()):
        assert expiring == {"own", "log", "both"}
        assert f"{archive.prefix}denied" in omitted


@pytest.mark.full
def test_changed_policy_applies_at_once(archive):
    archive.add_topic("becomes-log", "compact")
    archive.add_topic("becomes-table", "delete")
    archive.start()
    copy(archive.daemon, roll=True)
    archive.await_expiry("becomes-table")
    alter(archive.kafka, f"{archive.prefix}becomes-table", cleanup_policy="compact")
    archive.produce("becomes-table", KEYS, 2 * KEYS, age_days=90)
    copy(archive.daemon, roll=True)
    alter(archive.kafka, f"{archive.prefix}becomes-log", cleanup_policy="delete")
    archive.await_expiry("becomes-log")
    assert archive.count("becomes-table") == KEYS


@pytest.mark.full
def test_recovery_and_promotion_keep_what_was_spared(archive):
    names = ("table", "denied")
    for name in names:
        archive.add_topic(name, "compact")
    archive.deny_describe_configs("denied")
    archive.start()
    copy(archive.daemon, roll=True)
    archive.daemon.stop()
    if archive.mode == "mirror":
        extra = archive.daemon.extra
        archive.run(replace(archive.daemon, data=archive.home / "new", extra=[*extra, "--recover", "--take-over"]))
        archive.await_note("denied")
        archive.daemon.stop()
        archive.run(replace(archive.daemon, extra=extra).promoted(ANONYMOUS))
    else:
        sets = [f"--set={item}" for item in (*OFTEN, *archive.limits)]
        archive.run(
            Daemon(archive.home / "new", archive.daemon.remote, extra=[*sets, ANONYMOUS, "--recover", "--take-over"])
        )
    assert archive.preview() == (set(), "")
    copy(archive.daemon, roll=True)
    assert [archive.count(name) for name in names] == [KEYS, KEYS]


@pytest.mark.full
@pytest.mark.parametrize("archive", ["watch"], indirect=True)
def test_deleted_topic_expires_by_its_last_policy(archive):
    policies = {"table": "compact", "log": "delete", "denied": "delete"}
    for name, policy in policies.items():
        archive.add_topic(name, policy)
    archive.deny_describe_configs("denied")
    limits, archive.limits = archive.limits, ()
    archive.start()
    copy(archive.daemon, roll=True)
    archive.daemon.stop()
    for name in policies:
        delete(archive.kafka, archive.prefix + name)
    archive.limits = limits
    archive.start("watch.deleted.topics.retention=true")
    archive.await_expiry("log")
    archive.await_note("denied")
    assert [archive.count(name) for name in policies] == [KEYS, 0, KEYS]

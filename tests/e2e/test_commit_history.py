"""Mirror and watch mode follow a real Kafka's `__consumer_offsets`, also when it is compacted or denied."""

import json
from contextlib import ExitStack
from functools import partial

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AclOperation, ResourceType

from compat.installation import check_out
from e2e.test_watch_metadata import denied
from kit.clients import traffic
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, create, until
from kit.harnesses.doctor import doctor
from kit.harnesses.kafka_metadata import commit
from kit.servers import daemon
from kit.servers.kafka import START_S, running
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import watching
from tierd.base.clock import SystemClock

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

OFFSETS = "__consumer_offsets"
SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
    "offsets.topic.num.partitions": "1",
    "log.cleaner.enable": "true",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.dedupe.buffer.size": "4000000",
}
ONE_SNAPSHOT = ("remote.groups.interval.ms=1h", "tierd.archive.max.age.ms=1s")


class Processor:
    """Uses transaction version 1, as librdkafka does."""

    def __init__(self, address):
        self.producer = Producer({"bootstrap.servers": address, "transactional.id": "app"})
        self.group = Consumer({"bootstrap.servers": address, "group.id": "app"}).consumer_group_metadata()
        self.producer.init_transactions(START_S)

    def process(self, offset, *, has_output=True):
        self.producer.begin_transaction()
        if has_output:
            self.producer.produce("sink", b"%d" % offset)
        self.producer.send_offsets_to_transaction([TopicPartition("source", 0, offset)], self.group, START_S)
        return self.producer


def find_cut(capsys, url, to, *words):
    result = tierd(capsys, "restore", "--remote", url, "--to", to, "--consistent", "--json", *words)
    return json.loads(result.out)["consistent"] if result.code == 0 else {"end_ms": 0}


def notes_denial(kafka, archiver):
    commit(kafka.address, "idle", {"source": 1})
    return f"permission on {OFFSETS}" in json.dumps(archiver.status())


def test_offsets_are_exact_until_the_topic_is_denied(tmp_path, capsys):
    with ExitStack() as stack:
        kafka = stack.enter_context(running(tmp_path / "kafka", SETTINGS))
        stack.callback(kafka.kill)
        create(kafka, "source")
        create(kafka, "sink")
        traffic.produce_confluent(kafka.address, "source", traffic.stream("source", 0, 20, 10))
        commit(kafka.address, "idle", {"source": 1})
        app = Processor(kafka.address)
        alter(kafka, OFFSETS, segment_ms="1", min_cleanable_dirty_ratio="0")
        for offset in range(1, 5):
            app.process(offset).commit_transaction()
        cleaned = kafka.data / "cleaner-offset-checkpoint"
        until("compaction", lambda: any(int(end) >= 5 for end in cleaned.read_text().split()[4:]))
        alter(kafka, OFFSETS, segment_ms="3600000")

        extra, url = [f"--set={item}" for item in ONE_SNAPSHOT], f"file:{tmp_path / 'bucket'}"
        mirror = MirrorDaemon(tmp_path / "mirror", url, extra=extra, bootstrap=kafka.address)
        stack.callback(mirror.kill)
        daemons = {
            "mirror": mirror.start(),
            "watch": stack.enter_context(watching(kafka, tmp_path / "w", *ONE_SNAPSHOT)),
        }
        for item in daemons.values():
            item.run_command("copy", "--wait", "--roll")
        app.process(5).commit_transaction()
        app.process(6, has_output=False).commit_transaction()
        app.process(7).abort_transaction()
        app.process(8, has_output=False)
        del app
        after_ms = SystemClock().now_ms() + 1000
        for mode, item in daemons.items():
            restore = partial(find_cut, capsys, item.remote, tmp_path / f"restored-{mode}")
            until("the recovery point", lambda restore=restore: restore("--dry-run")["end_ms"] > after_ms)
            assert restore()["inexact_groups"] == []
            with daemon.running(tmp_path / f"restored-{mode}") as broker:
                assert [traffic.committed_confluent(broker.address, "source", g) for g in ("app", "idle")] == [6, 1]

        released = check_out("2458e55a", tmp_path / "release")
        listed = json.loads(daemon.run_tierd("ls", "--remote", url, "--json", env=released, timeout_s=START_S).stdout)
        assert [topic["name"] for topic in listed["topics"]] == ["sink", "source"]

        sources = {"mirror": f"--bootstrap={kafka.address}", "watch": f"--kafka-config={kafka.configuration}"}
        for (mode, item), operation in zip(daemons.items(), (AclOperation.READ, AclOperation.DESCRIBE), strict=True):
            with denied(kafka, (ResourceType.TOPIC, OFFSETS, operation)):
                until("the note", partial(notes_denial, kafka, item))
                item.run_command("copy", "--wait")
                found = doctor(capsys, f"--mode={mode}", sources[mode], f"--remote={item.remote}", *item.location_args)
                assert (found.problems["kafka commits"], found.problems["archive"]) == ("warn", "warn")

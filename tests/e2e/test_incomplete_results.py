"""What the commands say about incomplete results, with a real Kafka in watch mode and with a daemon in own mode."""

import json
import os
import shutil
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import create, delete, until
from kit.servers import daemon
from kit.servers.kafka import START_S, running
from kit.servers.watch_daemon import watching
from tierd.storage.format.batch_header import parse_header

pytestmark = pytest.mark.e2e


def now_ms():
    return time.time_ns() // 1_000_000


def produce(address, topic, *batches, timestamp_ms=0):
    """Write one batch of each size to partition 0."""
    producer = Producer({"bootstrap.servers": address, "linger.ms": 1000})
    producer.list_topics(topic, START_S)
    for size in batches:
        for _ in range(size):
            producer.produce(topic, b"v", partition=0, timestamp=timestamp_ms)
        assert producer.flush(START_S) == 0


def commit(address, topic, offset):
    consumer = Consumer({"bootstrap.servers": address, "group.id": topic})
    consumer.commit(offsets=[TopicPartition(topic, 0, offset, leader_epoch=0)], asynchronous=False)
    consumer.close()


def restart_with_first_batch_only(kafka, topic):
    """Start a new leader epoch in all topics, and truncate *topic* as an unclean election would."""
    kafka.stop()
    log = kafka.data / f"{topic}-0" / f"{0:020}.log"
    os.truncate(log, parse_header(log.read_bytes()).size_bytes)
    (kafka.data / ".kafka_cleanshutdown").unlink()
    (kafka.data / "recovery-point-offset-checkpoint").unlink()
    kafka.start()


@pytest.mark.kafka
def test_watch_mode(tmp_path, capsys):
    def run(*words):
        result = tierd(capsys, *words, "--remote", f"file:{tmp_path / 'bucket'}")
        assert result.code == 0, result.out + result.err
        return result

    with running(tmp_path / "kafka") as kafka:
        for topic in ("pre", "ord", "sw", "stale", "cut"):
            create(kafka, topic)
        create(kafka, "fut", message_timestamp_after_max_ms=str(2**62))
        for topic, batches in {
            "pre": (3, 3),
            "ord": (9,),
            "sw": (1,),
            "stale": (10,),
            "cut": (10, 15),
            "fut": (3,),
        }.items():
            produce(kafka.address, topic, *batches)
        produce(kafka.address, "fut", 1, timestamp_ms=now_ms() * 1000)
        produce(kafka.address, "fut", 5)
        admin = AdminClient({"bootstrap.servers": kafka.address})
        next(iter(admin.delete_records([TopicPartition("pre", 0, 5)]).values())).result(START_S)
        del admin
        commit(kafka.address, "cut", 25)
        with watching(kafka, tmp_path, "remote.refresh.interval.ms=1h") as watcher:
            watcher.run_command("copy", "--wait", "--roll")
            with closing(Consumer({"bootstrap.servers": watcher.address, "group.id": "g"})) as consumer:
                until("tierd serves the topic", lambda: "pre" in consumer.list_topics(timeout=START_S).topics)
                assert consumer.get_watermark_offsets(TopicPartition("pre", 0), START_S) == (5, 6)
        until_ms = now_ms()

        restart_with_first_batch_only(kafka, "cut")
        for topic in ("stale", "cut", "fut", "sw"):
            produce(kafka.address, topic, 20)
        commit(kafka.address, "stale", 25)
        delete(kafka, "ord")
        create(kafka, "ord")
        produce(kafka.address, "ord", 1)
        covered_ms = now_ms()
        with watching(kafka, tmp_path, "watch.topics.exclude=sw") as watcher:
            watcher.run_command("copy", "--wait", "--roll")

        replay = "--no-consistent", "--bootstrap", kafka.address, "--json"
        replayed = {
            topic: run("replay", topic, "--to-topic", f"{topic}2", "--groups", *replay) for topic in ("stale", "cut")
        }
        earlier = run("replay", "ord", "--to-topic", "ord2", "--dry-run", *replay)
        kafka.kill()

    groups = [json.loads(result.out)["groups"][0] for result in replayed.values()]
    assert [(row["source_offset"], row["target_offset"], row["exact"]) for row in groups] == [
        (25, 25, True),
        (25, 10, False),
    ]
    assert (
        "group cut: the offset of cut-0 is lowered from 25 to 10, because the log was truncated" in replayed["cut"].err
    )
    assert [note["kind"] for note in json.loads(earlier.out)["not_covered"]] == ["earlier_topic", "archive_end"]
    assert "note: an earlier topic named ord is in the archive" in earlier.err

    restored = json.loads(run("restore", "--no-consistent", "--to", tmp_path / "all", "--json").out)
    assert [(row["group"], row["offset"], row["reason"]) for row in restored["groups"]["lowered"]] == [
        ("cut", 10, "truncated")
    ]
    assert [note["topic"] for note in restored["not_covered"] if note["kind"] == "archiving_stopped"] == ["sw"]
    assert "was no longer archived (excluded by the pattern sw)" in run("ls", "sw").err
    shutil.copytree(tmp_path / "bucket", tmp_path / "emptied", ignore=shutil.ignore_patterns("stale-*"))
    verified = tierd(capsys, "verify", "--topic", "stale", "--remote", f"file:{tmp_path / 'emptied'}")
    assert (verified.code, "stale-0: FAILURE: offsets 0 to 29" in verified.out) == (1, True)
    selection = "--topic", "fut", "--until", until_ms, "--no-consistent"
    cut = json.loads(run("restore", *selection, "--to", tmp_path / "fut", "--json").out)
    assert (cut["partitions"][0]["log_end"], cut["not_covered"]) == (9, [])
    assert [json.loads(line)["offset"] for line in run("cat", "pre", "--json").out.splitlines()] == [5]
    assert run("cat", "stale", "--until", covered_ms).err == ""
    run("verify", "--deep")
    assert "fut-0: " in run("retention", "--set", "topics.*.retention.ms=1m").out


def test_own_mode(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    (tmp_path / "bucket").mkdir()

    def read_notes(*words):
        return tierd(capsys, "cat", "t", *words, "--remote", url).err

    def check_lag(running_daemon):
        before_ms, age_ms = now_ms(), running_daemon.partition("t")["oldest_unarchived_ms"]
        assert before_ms - written_ms <= age_ms <= now_ms() - covered_ms

    with daemon.running(tmp_path / "node", url, "--set=num.partitions=2") as node:
        produce(node.address, "t", 1)
        covered_ms = now_ms()
        node.run_command("copy", "--wait", "--roll")
        assert read_notes("--until", covered_ms) == ""  # although one partition is empty, and the other idle
        covered_ms = now_ms()
        node.run_command("pause")
        produce(node.address, "t", 1)
        written_ms = now_ms()
        until("the record has aged", lambda: now_ms() > written_ms + 500)
        produce(node.address, "t", 1)
        tierd(capsys, "copy", "--wait", "--roll", *node.location_args)
        assert "any later records have not been uploaded" in read_notes("--until", written_ms)
        check_lag(node)
        node.stop()
        (row, _) = json.loads(tierd(capsys, "status", "--json", *node.location_args).out)["partitions"]
        assert row["oldest_unarchived_ms"] >= 500
        node.start()
        check_lag(node)
        node.run_command("topics", "alter", "t", "--set", "remote.log.copy.disable=true")
        node.run_command("copy", "--wait", expect=None)
        assert "was no longer archived (remote.log.copy.disable=true)" in read_notes()

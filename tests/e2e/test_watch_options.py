"""Watch mode options and disk failures, against a real Kafka with two log directories."""

import json
import os
import re
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from kio.schema.alter_replica_log_dirs.v2 import request as moving
from kio.schema.types import TopicName
from kio.static.primitive import i32

from kit.checkers.kafka_responses import KafkaConnection
from kit.clients import traffic
from kit.harnesses.daemon_ops import alter, bases, create, delete, http, until
from kit.marks import needs_root
from kit.servers import watch_daemon
from kit.servers.daemon import StartupFailed
from kit.servers.kafka import START_S, Kafka, running
from kit.servers.watch_daemon import WatchDaemon, as_another_user

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full]

COUNT = 400
WEB = "http.address=127.0.0.1:0"


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    home = tmp_path_factory.mktemp("kafka")
    settings = {
        "log.dirs": f"{home / 'data'},{home / 'disk' / 'data'}",
        "log.retention.check.interval.ms": "500",
        "log.initial.task.delay.ms": "0",
        "log.segment.delete.delay.ms": "5000",
        "log.cleaner.enable": "true",
        "log.cleaner.backoff.ms": "500",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with running(home, settings) as kafka:
        yield kafka


def watching(kafka: Kafka, home: Path, *sets: str, **options: Any) -> AbstractContextManager[WatchDaemon]:
    """The cluster has an ACL, and the tests read from the node without a login."""
    return watch_daemon.watching(kafka, home, "listener.allow.anonymous=true", *sets, **options)


@pytest.fixture(autouse=True)
def _without_earlier_pins(kafka: Kafka) -> None:
    for log_dir in kafka.settings["log.dirs"].split(","):
        shutil.rmtree(f"{log_dir}.tierd-pins", ignore_errors=True)


class Topic:
    """A topic with one partition and small segments."""

    def __init__(self, kafka: Kafka, name: str, **config: str) -> None:
        self.kafka, self.name, self.sent = kafka, name, list[traffic.Message]()
        create(kafka, name, internal_segment_bytes="40000", **config)

    def fill(self, count: int = COUNT, key: bytes | None = None) -> Topic:
        more = traffic.stream(self.name, len(self.sent), len(self.sent) + count, 1000)
        self.sent += [replace(item, key=key or item.key) for item in more]
        traffic.produce_confluent(self.kafka.address, self.name, self.sent[-count:], **{"batch.size": 8000})
        return self

    def move(self, log_dir: Path) -> None:
        topics = (moving.AlterReplicaLogDirTopic(name=TopicName(self.name), partitions=(i32(0),)),)
        with KafkaConnection(self.kafka.address) as client:
            client.call(
                moving.AlterReplicaLogDirsRequest(dirs=(moving.AlterReplicaLogDir(path=str(log_dir), topics=topics),))
            )
        until("it has moved", (log_dir / f"{self.name}-0").exists)

    @property
    def logs(self) -> list[Path]:
        """Return Kafka's segment files, including those being deleted."""
        log_dirs = map(Path, self.kafka.settings["log.dirs"].split(","))
        return sorted(path for log_dir in log_dirs for path in log_dir.glob(f"{self.name}-0/*.log*"))

    def must_be_archived(self, watcher: WatchDaemon) -> None:
        """Check that all closed segments are archived and every record is served."""
        end = int(self.logs[-1].stem)
        until(f"{self.name} is copied", lambda: (copied(watcher).get(self.name) or 0) >= end)
        read = traffic.consume_confluent(watcher.address, self.name, 0, len(self.sent))
        assert traffic.digest(read) == traffic.digest(self.sent)


def copied(watcher: WatchDaemon) -> dict[str, int | None]:
    return {row["topic"]: row["copied_to"] for row in watcher.status()["partitions"]}


def wait_for_status(watcher: WatchDaemon, pattern: str) -> re.Match[str]:
    return until(f"status says {pattern}", lambda: re.search(pattern, json.dumps(watcher.status())))


def test_topics_are_selected_by_name_policy_and_permissions(kafka: Kafka, tmp_path: Path) -> None:
    wanted, *_ = (Topic(kafka, name).fill() for name in ("shop-orders", "shop-tmp", "shop-secret", "other"))
    Topic(kafka, "shop-state", cleanup_policy="compact").fill()
    Topic(kafka, "_schemas", cleanup_policy="compact").fill(5)
    admin, secret = AdminClient({"bootstrap.servers": kafka.address}), (ResourceType.TOPIC, "shop-secret")
    rule = AclBinding(
        *secret, ResourcePatternType.LITERAL, "User:*", "*", AclOperation.DESCRIBE, AclPermissionType.ALLOW
    )
    admin.create_acls([rule])[rule].result(START_S)
    with watching(kafka, tmp_path, "watch.topics.include=shop-*", "watch.topics.exclude=*-tmp", WEB) as watcher:
        wanted.must_be_archived(watcher)
        wait_for_status(watcher, "topic shop-secret: the settings are not archived")
        watcher.run_command("copy", "--wait")
        until("the active segment of _schemas is uploaded", lambda: copied(watcher).get("_schemas") == 5 or None)
        excluded = {row["topic"]: row["reason"] for row in watcher.status()["excluded_topics"]}
        assert excluded.items() >= {"shop-tmp": "excluded", "other": "not included"}.items()
        assert "watch.topics.exclude" in watcher.run_command("why", "shop-tmp-0").stdout
    archived = {path.parts[-3][:-23] for path in (tmp_path / "bucket").rglob("*.log")}
    assert archived == {"shop-orders", "shop-secret", "shop-state", "_schemas"}


def test_fleet_shows_archive_lag_and_groups_are_warned(kafka: Kafka, tmp_path: Path) -> None:
    Topic(kafka, "quiet").fill(5)
    with watching(kafka, tmp_path, "watch.topics.include=quiet") as watcher:
        watcher.run_command("copy", "--wait")
        assert watcher.status()["fleet"][0]["archive_lag_ms"] > 0
        watcher.run_command("copy", "--wait", "--roll")
        (node,) = json.loads(watcher.run_command("status", f"--remote={watcher.remote}", "--json").stdout)["fleet"]
        assert (node["stale"], node["archive_lag_ms"]) == (False, 0)
        (tmp_path / "bucket" / "tierd" / "nodes" / "2.json").write_text("{")
        with closing(Consumer({"bootstrap.servers": watcher.address, "group.id": "readers"})) as consumer:
            consumer.commit(offsets=[TopicPartition("quiet", 0, 3)], asynchronous=False)
        until("the group is warned", lambda: "group=readers nodes=2" in watcher.log.read_text() or None)
        assert [node["node"] for node in watcher.status()["unreadable_nodes"]] == [2]


def test_compacted_topic_is_archived_before_cleaning(kafka: Kafka, tmp_path: Path) -> None:
    topic = Topic(kafka, "state", cleanup_policy="compact", min_compaction_lag_ms=str(2**40))
    with watching(kafka, tmp_path, "watch.topics.include=state") as watcher:
        watcher.run_command("pause")
        topic.fill(key=b"one")
        end = int(topic.logs[-1].stem)
        until(
            "all is pinned", lambda: any(f" {end} " in item.read_text() for item in kafka.home.rglob("state/*/stable"))
        )
        alter(kafka, "state", min_compaction_lag_ms="0")
        until("Kafka has cleaned it", lambda: traffic.consume_confluent(kafka.address, "state", 0, 1)[0].offset > 0)
        watcher.run_command("resume")
        watcher.run_command("copy", "--wait")
        watcher.run_command("verify", "--deep")
    with watching(
        kafka, tmp_path, "watch.topics.include=nothing"
    ) as watcher:  # the restarted watcher has only the bucket to go by
        read = traffic.consume_confluent(watcher.address, "state", 0, end)
        assert traffic.digest(read) == traffic.digest(topic.sent[:end])


def test_formerly_compacted_topic_is_archived_before_retention(kafka: Kafka, tmp_path: Path) -> None:
    topic = Topic(kafka, "turned", cleanup_policy="compact", min_compaction_lag_ms=str(2**40)).fill()
    with watching(kafka, tmp_path, "watch.topics.include=turned", "watch.rescan.interval.ms=1s") as watcher:
        watcher.run_command("copy", "--wait")
        alter(kafka, "turned", cleanup_policy="delete", retention_bytes="50000")
        until("Kafka has deleted most", lambda: len(topic.logs) <= 3)
        topic.must_be_archived(watcher)


def test_segments_closed_before_an_unobserved_deletion_are_archived_as_unverified(kafka: Kafka, tmp_path: Path) -> None:
    topic = Topic(kafka, "deleted").fill()
    with watching(kafka, tmp_path, "watch.topics.include=deleted") as watcher:
        topic.must_be_archived(watcher)
        watcher.run_command("copy", "--wait")
    end = int(topic.fill().logs[-1].stem)
    delete(kafka, "deleted")
    until("it is renamed", lambda: not topic.logs)
    os.kill(kafka.pid, signal.SIGSTOP)  # as if its delay were the usual minute
    try:
        with watching(kafka, tmp_path, "watch.topics.include=deleted", "watch.rescan.interval.ms=1s") as watcher:
            until("it is pinned", lambda: any(kafka.home.rglob(f"*.tierd-pins/deleted/*/{end:020}.snapshot")))
            os.kill(kafka.pid, signal.SIGCONT)
            until("it is copied", lambda: copied(watcher).get("deleted") == len(topic.sent))
            read = traffic.consume_confluent(watcher.address, "deleted", 0, len(topic.sent))
            assert traffic.digest(read) == traffic.digest(topic.sent)
            assert [row["reason"] for row in watcher.status()["unverified"]] == ["unknown end"]
    finally:
        os.kill(kafka.pid, signal.SIGCONT)


@needs_root
@pytest.mark.parametrize(("pin", "capabilities"), [("descriptors", []), ("links", ["fowner"])])
def test_separate_user_keeps_segments_past_kafka_retention(
    kafka: Kafka, tmp_path: Path, pin: str, capabilities: list[str]
) -> None:
    topic = Topic(kafka, pin, retention_bytes="50000")
    sets = [f"watch.topics.include={pin}", WEB]
    (tmp_path / "bucket").mkdir()
    for folder in (tmp_path, tmp_path / "bucket", kafka.home, kafka.home / "disk"):
        folder.chmod(0o777)
    if Path("/proc/sys/fs/protected_hardlinks").read_text() == "1\n":
        with pytest.raises(StartupFailed, match="CAP_FOWNER"):
            watching(kafka, tmp_path, *sets, launcher=as_another_user()).__enter__()
    with watching(kafka, tmp_path, *sets, f"watch.pin={pin}", launcher=as_another_user(*capabilities)) as watcher:
        watcher.run_command("pause")
        topic.fill()
        until("Kafka has deleted most", lambda: len(topic.logs) <= 3)
        wait_for_status(watcher, "segments that Kafka has deleted are pinned")
        until("it is measured", lambda: re.search(r"(?m)^tierd_pinned_bytes [1-9]", http(watcher, "/metrics")))
        watcher.run_command("resume")
        topic.must_be_archived(watcher)


def test_backfill_respects_rate_limits_and_estimates_completion(kafka: Kafka, tmp_path: Path) -> None:
    topics = [Topic(kafka, "old-small").fill(2_000), Topic(kafka, "old-large").fill(8_000)]
    bytes_s, requests_s, started_s = 40_000, 20, time.monotonic()
    limits = [f"remote.upload.bytes.per.second={bytes_s}", f"remote.requests.per.second={requests_s}"]
    with watching(kafka, tmp_path, "watch.topics.include=old-*", "remote.compression=none", *limits) as watcher:
        wait_for_status(watcher, r"old-large: [4-9] % archived")
        wait_for_status(watcher, "throttled by remote.upload.bytes.per.second")
        small, large = (
            int(wait_for_status(watcher, rf'{topic.name}: [^"]* about (\d+) min remaining')[1]) for topic in topics
        )
        assert small < large
        assert 4 <= large <= 8  # 10 MB at that pace, and their indexes
        uploaded = list((tmp_path / "bucket").rglob("*.log"))
        assert sum(path.stat().st_size for path in uploaded) <= bytes_s * (time.monotonic() - started_s)
        first = bases(tmp_path / "bucket", "old-large")
        assert first == [int(path.stem) for path in topics[1].logs[: len(first)]]
    with watching(kafka, tmp_path, "watch.topics.include=old-*") as watcher:
        for topic in topics:
            topic.must_be_archived(watcher)


def test_log_directory_goes_offline_and_returns(kafka: Kafka, tmp_path: Path) -> None:
    disk, unmounted = kafka.home / "disk", kafka.home / "away"
    stays, goes = Topic(kafka, "disk-stays").fill(), Topic(kafka, "disk-goes").fill()
    stays.move(kafka.data)
    goes.move(kafka.data)
    with watching(kafka, tmp_path, "watch.topics.include=disk-*") as watcher:
        watcher.run_command("pause")
        goes.fill().move(disk / "data")
        goes.fill()
        until("it is pinned there", lambda: any(disk.glob("data.tierd-pins/disk-goes/*/stable")))
        disk.rename(unmounted)
        until("Kafka has noticed", lambda: f"Stopping serving logs in dir {disk}" in kafka.log.read_text())
        wait_for_status(watcher, f"cannot use log directory {disk}/data")
        watcher.run_command("resume")
        stays.fill().must_be_archived(watcher)
        assert watcher.stop() == 0
        wait_for_status(watcher.start(), f"cannot use log directory {disk}/data")
        kafka.stop()
        unmounted.rename(disk)
        kafka.start()
        goes.fill().must_be_archived(watcher)
        assert "cannot use log directory" not in json.dumps(watcher.status())
        watcher.run_command("copy", "--wait")  # uploads during Kafka's restart may have left a gap to fill
        watcher.run_command("verify", "--deep")

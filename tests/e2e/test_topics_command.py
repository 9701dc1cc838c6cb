"""`tierd topics` against a daemon with a bucket: changes, previews, confirmation, and the stopped daemon."""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from kit.harnesses import daemon_ops
from kit.harnesses.cli import CliResult, tierd
from kit.harnesses.daemon_ops import PER_MIB, until
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e

DAY_MS = 86_400_000
OLD_MS = 1_700_000_000_000
CONFIG = """
"log.retention.check.interval.ms" = 100
"remote.head.interval.ms" = 100
"tierd.audit.file" = "audit.log"
[defaults]
"local.retention.ms" = -1
"segment.bytes" = "1MiB"
[topics."orders"]
"max.message.bytes" = "2MiB"
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    root = tmp_path_factory.mktemp("topics")
    (root / "tierd.toml").write_text(CONFIG)
    with running(root / "data", f"file:{root / 'bucket'}", "-c", str(root / "tierd.toml")) as started:
        yield started


class Topics:
    """Runs `tierd topics` for a daemon."""

    def __init__(self, daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
        self._location, self._capsys = daemon.location_args, capsys

    def __call__(self, words: str, code: int = 0) -> CliResult:
        result = tierd(self._capsys, "topics", *words.split(), *self._location)
        assert result.code == code, result
        return result

    def json(self, words: str) -> Any:
        return json.loads(self(f"{words} --json").out)


@pytest.fixture
def topics(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> Topics:
    return Topics(daemon, capsys)


def answer_with(monkeypatch: pytest.MonkeyPatch, answer: Callable[[], bool]) -> None:
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answer())


def test_changes_reach_clients_the_bucket_and_the_audit_log(daemon: Daemon, topics: Topics) -> None:
    created = topics("create orders --partitions 6 --retention 30d --local-retention 1h --set segment.ms=2h").out
    assert created == "topic orders created: 6 partitions, local.retention.ms=1h, retention.ms=30d, segment.ms=2h\n"
    assert topics("alter orders --partitions 8 --retention 60d --reset segment.ms").out.splitlines() == [
        "partitions: 6 -> 8 (keys move to other partitions)",
        "retention.ms: 30d -> 60d",
        "segment.ms: 2h -> 7d (built in)",
        "topic orders altered",
    ]
    assert not topics.json("alter orders --partitions 8 --retention 60d")["changed"]

    admin, resource = AdminClient({"bootstrap.servers": daemon.address}), ConfigResource("topic", "orders")
    assert admin.describe_configs([resource])[resource].result(60)["retention.ms"].value == str(60 * DAY_MS)
    assert len(admin.list_topics(timeout=60).topics["orders"].partitions) == 8
    files = daemon.data.with_name("bucket") / "tierd" / "topics"
    until("the topic file", lambda: any(str(60 * DAY_MS) in path.read_text() for path in files.glob("orders-*.json")))
    lines = map(json.loads, daemon.data.with_name("audit.log").read_text().splitlines())
    events = [line["event"] for line in lines if line["address"] == "control socket" and "orders" in str(line)]
    assert events == ["create topic", "add partitions", "alter settings"]

    daemon_ops.alter(daemon, "orders", local_retention_ms="-2")
    settings = topics.json("describe orders")["settings"]
    assert {name: tuple(settings[name].values()) for name in settings if settings[name]["source"] != "built in"} == {
        "retention.ms": (60 * DAY_MS, "topic", None),
        "local.retention.ms": (60 * DAY_MS, "topic", "-2: same as retention.ms"),
        "max.message.bytes": (2 << 20, "file [topics]", None),
        "segment.bytes": (1 << 20, "file [defaults]", None),
    }
    assert "orders 8 delete 60d 60d" in " ".join(topics("list").out.split())


def test_refusals_name_the_remedy(topics: Topics) -> None:
    topics("create taken --partitions 2 --local-retention 1h")
    for words, message in {
        "create taken": "--if-not-exists",
        "create bad/name": "Topic name is invalid",
        "create new --replication-factor 3": "tierd.accept.any.replication.factor",
        "create __consumer_offsets": "internal topic",
        "delete __consumer_offsets --yes": "internal topic",
        "alter __consumer_offsets --retention 1d --yes": "internal topic",
        "alter taken --partitions 1 --set segment.ms=1h": "can only be increased",
        "alter taken --partitions 3 --retention 1m --yes": "(1h) exceeds retention.ms (1m); lower --local-retention",
        "alter taken --set remote.storage.enable=false --yes": "tiering cannot be disabled",
        "alter missing --retention 1d": "no topic 'missing'",
        "delete missing --yes": "no topic 'missing'",
        "describe missing": "no topic 'missing'",
    }.items():
        assert message in topics(words, 2).err
    assert "already exists: 2 partitions" in topics("create taken --partitions 5 --if-not-exists").out
    assert "the topic has no records" in topics("delete taken --dry-run").out
    assert topics("delete missing --if-exists").out == "topic missing does not exist\n"
    assert not topics.json("alter missing --retention 1d --if-exists")["changed"]
    taken = topics.json("describe taken")
    assert (taken["partitions"], taken["overrides"]) == (2, {"local.retention.ms": "3600000"})


@pytest.mark.parametrize("tiered", [True, pytest.param(False, marks=pytest.mark.full)])
def test_retention_deletes_what_the_preview_showed(
    daemon: Daemon, topics: Topics, monkeypatch: pytest.MonkeyPatch, tiered: bool
) -> None:
    name = f"old-{tiered}"
    topics(f"create {name} --set remote.storage.enable={str(tiered).lower()}")
    daemon_ops.fill(daemon, name, 3, timestamp_ms=OLD_MS)
    daemon_ops.copy(daemon)
    daemon_ops.evict(daemon)

    refused = topics(f"alter {name} --retention-bytes 1MiB", 2)
    assert f"{name}-0: offsets 0 to " in refused.err
    assert "--yes" in refused.err
    answer_with(monkeypatch, lambda: False)
    assert "nothing was changed" in topics(f"alter {name} --retention-bytes 1MiB", 1).err
    assert topics.json(f"describe {name}")["retention_bytes"] == -1

    answer_with(monkeypatch, lambda: True)
    (by_size,) = topics.json(f"alter {name} --retention-bytes 1MiB")["deleted"]
    assert (by_size["remote_bytes"] > 0, by_size["local_bytes"] > 0) == (tiered, not tiered)
    assert (by_size["min_timestamp_ms"], by_size["max_timestamp_ms"]) == (OLD_MS if tiered else None, OLD_MS)
    until("size retention", lambda: daemon.partition(name)["log_start"] == by_size["stop"])

    (by_time,) = topics.json(f"alter {name} --retention 30d --yes")["deleted"]
    assert (by_time["start"], by_time["stop"]) == (by_size["stop"], 3 * PER_MIB)
    assert (by_time["local_only_bytes"] > 0) != tiered, "the active segment expires too, but after its upload"
    until("time retention", lambda: daemon.partition(name)["log_start"] == 3 * PER_MIB)


def test_local_retention_needs_no_confirmation_and_delete_does(daemon: Daemon, topics: Topics) -> None:
    topics("create kept")
    sent = daemon_ops.fill(daemon, "kept", 2, timestamp_ms=OLD_MS)
    daemon_ops.copy(daemon)
    assert "stay readable" in topics("alter kept --local-retention 1h --dry-run").out
    result = topics.json("alter kept --local-retention 1h")
    assert (result["risks"], result["deleted"]) == ([], [])
    until("the eviction", lambda: daemon.partition("kept")["local_start"] == result["evicted"][0]["stop"])
    daemon_ops.read_back(daemon, "kept", sent)

    committed = [TopicPartition("kept", 0, 5)]
    consumer = Consumer({"bootstrap.servers": daemon.address, "group.id": "readers"})
    consumer.commit(offsets=committed, asynchronous=False)
    consumer.close()
    assert "__consumer_offsets" not in topics("list").out
    assert "__consumer_offsets" in topics("list --internal").out

    preview = topics("delete kept", 2).err
    assert f"kept-0: offsets 0 to {2 * PER_MIB - 1}, " in preview
    assert "exist only on local disk" not in preview
    assert "removed from the bucket after 1d" in preview
    assert topics("delete kept --yes").out.endswith("topic kept deleted\n")
    assert "kept" not in daemon_ops.topics(daemon)
    admin = AdminClient({"bootstrap.servers": daemon.address})
    offsets = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("readers")])["readers"].result(60)
    assert not offsets.topic_partitions


@pytest.mark.parametrize("words", ["delete {}", "alter {} --retention 1d"])
@pytest.mark.parametrize("event", ["deleted and created again", "reconfigured"])
def test_confirmation_applies_only_to_the_previewed_topic(
    daemon: Daemon, topics: Topics, monkeypatch: pytest.MonkeyPatch, words: str, event: str
) -> None:
    name = f"{words[0]}-{event[0]}"
    topics(f"create {name}")

    def interfere() -> bool:
        if event == "reconfigured":
            daemon_ops.alter(daemon, name, segment_ms="60000")
        else:
            daemon_ops.delete(daemon, name)
            daemon_ops.create(daemon, name)
        return True

    answer_with(monkeypatch, interfere)
    assert f"was {event} after the preview" in topics(words.format(name), 1).err
    assert topics.json(f"describe {name}")["retention_ms"] == -1


def test_stopped_daemon_and_restart(daemon: Daemon, topics: Topics, capsys: pytest.CaptureFixture[str]) -> None:
    def show(*words: str | Path) -> CliResult:
        result = tierd(capsys, "config", "show", "--topic", "durable", "--json", *daemon.location_args, *words)
        assert json.loads(result.out)['topics."durable".retention.ms'] == 90 * DAY_MS
        return result

    topics("create durable --retention 90d")
    online = topics.json("describe durable")
    assert not show("-c", daemon.data.with_name("tierd.toml"), "--set", f"remote.url={daemon.remote}").err
    assert "the running daemon has other values for local.retention.ms" in show().err
    assert daemon.stop() == 0
    assert "assumed from this command's configuration" in show().err
    offline = topics.json(f"describe durable -c {daemon.data.with_name('tierd.toml')}")
    assert offline | {"running": True, "notes": []} == online
    assert "note: tierd is not running" in topics("list").out
    assert "start it with `tierd serve`" in topics("create other", 1).err

    daemon.start()
    assert topics.json("describe durable") == online


def test_unlimited_local_size_follows_the_total_limit(topics):
    topics("create sized --retention-bytes 10GiB")
    assert "no local limit, so retention.bytes applies" in topics("describe sized").out

"""Group offsets and topic settings of a real Kafka with an authorizer: archived, imported and recovered."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ConfigResource,
    ConfigSource,
    ResourcePatternType,
    ResourceType,
)

from compat.installation import check_out
from kit.clients import traffic
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, bases, create, delete, until
from kit.harnesses.doctor import doctor
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers import daemon
from kit.servers.kafka import START_S, Kafka, running
from kit.servers.watch_daemon import WatchDaemon, watching
from tierd.base.ids import NO_ID
from tierd.remote.format.claims import Archive, create_archive

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

RECORDS = 100
OFTEN = "remote.groups.interval.ms=200"


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
        "message.max.bytes": "3000000",
    }
    with running(tmp_path_factory.mktemp("kafka"), settings) as kafka:
        yield kafka
        kafka.kill()


@pytest.fixture
def archived(kafka: Kafka, tmp_path: Path) -> ArchivedMetadata:
    shutil.rmtree(f"{kafka.data}.tierd-pins", ignore_errors=True)
    return ArchivedMetadata.in_folder(tmp_path / "bucket")


def fill(kafka: Kafka, topic: str, **config: str) -> None:
    """Create a topic with closed segments."""
    create(kafka, topic, internal_segment_bytes="40000", **config)
    traffic.produce_confluent(kafka.address, topic, traffic.stream(topic, 0, RECORDS, 1000), **{"batch.size": 8000})


def overrides(address: str, topic: str) -> dict[str, str]:
    admin, resource = AdminClient({"bootstrap.servers": address}), ConfigResource("topic", topic)
    entries = admin.describe_configs([resource])[resource].result(START_S).values()
    return {e.name: e.value for e in entries if ConfigSource(e.source) is ConfigSource.DYNAMIC_TOPIC_CONFIG}


def consume_and_commit(kafka: Kafka, topic: str, protocol: str, count: int) -> None:
    settings = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": kafka.address, "enable.auto.commit": False, **settings})
    consumer.subscribe([topic])
    consumer.commit(consumer.consume(count, START_S)[-1], asynchronous=False)
    consumer.close()


def test_offsets_and_settings_are_recovered(kafka: Kafka, archived: ArchivedMetadata, tmp_path: Path, capsys) -> None:
    fill(kafka, "a-orders", retention_ms="86400000", message_timestamp_type="LogAppendTime")
    fill(kafka, "a-reused")
    create(kafka, "a-state", cleanup_policy="compact")
    create(kafka, "other")
    consume_and_commit(kafka, "a-orders", "classic", 7)
    consume_and_commit(kafka, "a-orders", "consumer", 8)
    commit(kafka.address, "simple", {"a-orders": 20, "a-reused": 30, "other": 0})
    commit(kafka.address, "ahead", {"a-orders": 5000})
    commit(kafka.address, "deleted", {"a-orders": 1})
    with watching(kafka, tmp_path, "watch.topics.include=a-*", "retention.ms=1h", OFTEN) as watcher:
        until("the offsets are archived", lambda: archived.offsets("simple") == {"a-orders": 20, "a-reused": 30})
        commit(kafka.address, "simple", {"a-orders": 10})
        until("the reset is archived", lambda: archived.offsets("simple")["a-orders"] == 10)
        admin = AdminClient({"bootstrap.servers": kafka.address})
        admin.delete_consumer_groups(["deleted"])["deleted"].result(START_S)
        watcher.run_command("copy", "--wait")
        delete(kafka, "a-reused")
        until("the deletion is archived", lambda: archived.topics("a-reused")[0].deleted_ms)
        fill(kafka, "a-reused")
        watcher.run_command("copy", "--wait", "--roll")
        described = json.loads(tierd(capsys, "topics", "describe", "a-orders", "--json", *watcher.location_args).out)
        assert (described["retention_ms"], described["kafka"]["settings"]["retention.ms"]["value"]) == (-1, 86_400_000)
        assert "kafka-topics.sh" in tierd(capsys, "topics", "delete", "a-orders", *watcher.location_args).err
        preview = json.loads(tierd(capsys, "retention", "--json", *watcher.location_args).out)
        assert (preview["running"], preview["partitions"]) == (True, [])
        assert "defaults.retention.ms is ignored in watch mode" in watcher.log.read_text()
        files = archived.files()
        watcher.run_command("copy", "--wait")
        assert all(key.endswith("-checkpoint.zst") for key in set(archived.files()) - set(files))
        assert "unexplained" not in watcher.run_command("sweep", "--dry-run").stdout
    assert archived.offsets("deleted") == {}
    listed = json.loads(tierd(capsys, "ls", "--json", "--remote", f"file:{tmp_path / 'bucket'}").out)["topics"]
    (replaced,) = [topic for topic in listed if topic["kafka_deleted_ms"]]
    assert (replaced["name"], replaced["deleted_ms"]) == (f"a-reused.{replaced['topic_id']}", None)
    assert archived.topics("a-state")[0].overrides == {"cleanup.policy": "compact"}
    assert (archived.topics("other"), archived.topics("a-orders")[0].replication_factor) == ([], 1)

    with daemon.running(tmp_path / "new", f"file:{tmp_path / 'bucket'}", "--recover", "--take-over") as recovered:
        groups = ("classic", "consumer", "simple", "ahead")
        offsets = [traffic.committed_confluent(recovered.address, "a-orders", group) for group in groups]
        assert offsets == [7, 8, 10, recovered.partition("a-orders")["log_end"]]
        assert traffic.committed_confluent(recovered.address, "a-reused", "simple") < 0
        found = overrides(recovered.address, "a-orders")
        assert (found["message.timestamp.type"], found["max.message.bytes"]) == ("LogAppendTime", "3000000")
        assert "retention.ms" not in found
        assert "retention.ms=86400000" in recovered.log.read_text()

    words = ["--from", kafka.data, "--topic", "a-*", "--state", tmp_path / "import", "--json"]
    imported = json.loads(tierd(capsys, "import", *words, "--remote", f"file:{tmp_path / 'imported'}").out)
    assert (imported["groups"], imported["group_offsets"]) == (4, 4)
    assert ArchivedMetadata.in_folder(tmp_path / "imported").offsets("consumer") == {"a-orders": 8}


@contextmanager
def denied(kafka: Kafka, *rules: tuple[ResourceType, str, AclOperation]) -> Iterator[None]:
    admin, acls = AdminClient({"bootstrap.servers": kafka.address}), []
    for kind, name, operation in rules:
        subject = (kind, name, ResourcePatternType.LITERAL, "User:*", "*")
        acls += [(*subject, AclOperation.ALL, AclPermissionType.ALLOW), (*subject, operation, AclPermissionType.DENY)]
    for future in admin.create_acls([AclBinding(*acl) for acl in acls]).values():
        future.result(START_S)
    yield
    for future in admin.delete_acls([AclBindingFilter(*acl) for acl in acls[1::2]]).values():
        future.result(START_S)


@pytest.mark.full
def test_missing_permissions_are_named_and_erase_nothing(
    kafka: Kafka, archived: ArchivedMetadata, tmp_path: Path
) -> None:
    create(kafka, "b-open")
    create(kafka, "b-hidden")
    commit(kafka.address, "secret", {"b-open": 1})
    commit(kafka.address, "public", {"b-open": 2, "b-hidden": 3})
    warnings = [
        "Describe permission on the cluster",
        "Describe permission on group secret",
        "Describe permission on topic b-hidden",
        "DescribeConfigs permission on topic b-blind",
    ]
    with watching(kafka, tmp_path, "watch.topics.include=b-*", OFTEN, has_listener=False) as watcher:
        watcher.run_command("copy", "--wait")
        with denied(
            kafka,
            (ResourceType.BROKER, "kafka-cluster", AclOperation.DESCRIBE),
            (ResourceType.GROUP, "secret", AclOperation.DESCRIBE),
            (ResourceType.TOPIC, "b-hidden", AclOperation.DESCRIBE),
            (ResourceType.TOPIC, "b-blind", AclOperation.DESCRIBE_CONFIGS),
        ):
            fill(kafka, "b-blind")
            commit(kafka.address, "public", {"b-open": 4})
            outputs = [
                watcher.run_command("copy", "--wait").stderr,
                watcher.run_command("status", "--partitions").stdout,
            ]
            for output in (*outputs, watcher.log.read_text()):
                assert [warning for warning in warnings if warning not in " ".join(output.split())] == []
            assert bases(tmp_path / "bucket", "b-blind")
            assert archived.offsets("secret") == {"b-open": 1}
            assert archived.offsets("public") == {"b-open": 4, "b-hidden": 3}
            assert archived.topics("b-hidden")[0].deleted_ms is None
            assert archived.topics("b-blind")[0].overrides is None
        until("the settings are archived", lambda: archived.topics("b-blind")[0].overrides)
        until("the warnings are gone", lambda: "watch.client lacks" not in json.dumps(watcher.status()))


@pytest.mark.full
def test_earlier_release_leaves_the_snapshots_alone(kafka: Kafka, archived: ArchivedMetadata, tmp_path: Path) -> None:
    env = check_out("a491cd8", tmp_path / "release")
    fill(kafka, "c-orders")
    commit(kafka.address, "upgraded", {"c-orders": 5})
    with watching(kafka, tmp_path, "watch.topics.include=c-*") as new:
        new.run_command("copy", "--wait")
    files = archived.backdate()
    old = WatchDaemon(
        tmp_path / "old", new.remote, tmp_path / "old-state", new.extra, env, kafka_config=kafka.configuration
    )
    try:
        old.start().run_command("copy", "--wait")
        swept = old.run_command("sweep")
        assert "tierd/kafka/" in swept.stdout + swept.stderr, "the release reports keys that it does not know"
        old.run_command("verify", "--deep")
    finally:
        old.stop()
    assert archived.files() == files
    alter(kafka, "c-orders", max_message_bytes="5000000")
    with watching(kafka, tmp_path, "watch.topics.include=c-*") as new:
        new.run_command("copy", "--wait")
    assert archived.offsets("upgraded") == {"c-orders": 5}
    assert archived.topics("c-orders")[0].effective["max.message.bytes"] == "5000000"


def test_doctor_names_missing_permissions_and_another_cluster(kafka: Kafka, tmp_path: Path, capsys) -> None:
    create(kafka, "doctor-hidden")
    create(kafka, "doctor-blind")
    commit(kafka.address, "doctor-group", {"doctor-blind": 1})
    bucket = in_folder(tmp_path / "bucket")
    bucket.folder.mkdir()
    words = ["--mode=watch", f"--kafka-config={kafka.configuration}", f"--state={tmp_path / 'state'}"]
    words += [f"--remote={bucket.url}", "--set=watch.topics.include=doctor-*"]
    assert doctor(capsys, *words).problems == {}
    create_archive(bucket.bucket.store, bucket.bucket.keys, Archive(archive_id=NO_ID, created_ms=0, kafka_cluster="x"))
    assert "belongs to Kafka cluster x" in doctor(capsys, *words).text("archive")
    with denied(
        kafka,
        (ResourceType.GROUP, "doctor-group", AclOperation.DESCRIBE),
        (ResourceType.TOPIC, "doctor-hidden", AclOperation.DESCRIBE),
        (ResourceType.TOPIC, "doctor-blind", AclOperation.DESCRIBE_CONFIGS),
    ):
        expected = {"kafka topics": "fail", "kafka configs": "warn", "kafka groups": "warn", "archive": "fail"}
        until("the ACLs apply", lambda: doctor(capsys, *words).problems == expected)
        assert "1 topic (doctor-hidden)" in doctor(capsys, *words).text("kafka topics")
    with denied(kafka, (ResourceType.BROKER, "kafka-cluster", AclOperation.DESCRIBE)):
        until("the ACL applies", lambda: doctor(capsys, *words).problems.get("kafka cluster") == "warn")


@pytest.mark.full
def test_schemas_topic_needs_no_permission_and_is_restored_compacted(kafka, archived, tmp_path, capsys) -> None:
    fill(kafka, "s-orders")
    fill(kafka, "_schemas", cleanup_policy="compact")
    remote = f"--remote=file:{tmp_path / 'bucket'}"
    with denied(kafka, (ResourceType.TOPIC, "_schemas", AclOperation.DESCRIBE_CONFIGS)):
        with denied(kafka, (ResourceType.TOPIC, "_schemas", AclOperation.DESCRIBE)):
            with watching(kafka, tmp_path, "watch.topics.include=s-*", has_listener=False) as watcher:
                watcher.run_command("copy", "--wait", "--roll")
                status = watcher.status()
                assert status["health"]["status"] == "ok"
                assert (
                    "grant Describe" in {row["topic"]: row["remedy"] for row in status["excluded_topics"]}["_schemas"]
                )
            assert tierd(capsys, "restore", remote, "--to", tmp_path / "preview", "--consistent", "--dry-run").code == 0
        with watching(kafka, tmp_path, "watch.topics.include=s-*", has_listener=False) as watcher:
            watcher.run_command("copy", "--wait", "--roll")
    delete(kafka, "_schemas")
    result = tierd(capsys, "restore", remote, "--to", tmp_path / "restored", "--consistent", "--json")
    settings = {row["topic"]: row["settings"] for row in json.loads(result.out)["topics"]}
    assert (result.code, settings["_schemas"].get("cleanup.policy")) == (0, "compact")
    assert len(tierd(capsys, "cat", "_schemas", remote).out.splitlines()) == RECORDS

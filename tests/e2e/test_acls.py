"""Real clients under ACLs: the errors that they get, that changes apply immediately, and the audit log."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from kit.harnesses import daemon_ops
from kit.servers import secured_daemon
from kit.servers.secured_daemon import SecuredDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(120)]

ACL_CONFIG = """
[authorizer]
enable = true
[super]
users = "User:ANONYMOUS"
[tierd.audit]
file = "audit.log"
"""
LITERAL, ALLOW, READ = ResourcePatternType.LITERAL, AclPermissionType.ALLOW, AclOperation.READ


@pytest.fixture(scope="module")
def tierd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredDaemon]:
    with secured_daemon.running(tmp_path_factory.mktemp("access"), ACL_CONFIG) as tierd:
        yield tierd


@pytest.fixture(scope="module")
def superuser(tierd: SecuredDaemon) -> AdminClient:
    return AdminClient({"bootstrap.servers": tierd.daemon.address})


def rule(kind: ResourceType, name: str, operation: AclOperation, pattern: ResourcePatternType = LITERAL) -> AclBinding:
    return AclBinding(kind, name, pattern, "User:alice", "*", operation, ALLOW)


def results(futures: dict[Any, Any]) -> list[Any]:
    return [future.result(30) for future in futures.values()]


def deliver(producer: Producer, topic: str) -> KafkaError | None:
    """Produce one record and return its delivery error, if any."""
    seen: list[KafkaError | None] = []
    try:
        producer.produce(topic, b"x", on_delivery=lambda error, _: seen.append(error))
    except KafkaException as refused:  # the client has cached the error
        error: KafkaError = refused.args[0]
        return error
    daemon_ops.until("the delivery report", lambda: producer.flush(1) == 0)
    return seen[0]


def _error(consumer: Consumer) -> int | None:
    message = consumer.poll(1)
    return None if message is None else code(message.error())


def code(error: KafkaError | None) -> int | None:
    return None if error is None else error.code()


@pytest.mark.parametrize("way", [("SASL", "SCRAM-SHA-256"), ("MUTUAL", None)])
def test_producer_sees_acl_changes_immediately(
    tierd: SecuredDaemon, superuser: AdminClient, way: tuple[str, str | None]
) -> None:
    topic = f"made-{way[0]}"
    conf = tierd.librdkafka(*way) | {"topic.metadata.refresh.interval.ms": 100, "topic.metadata.propagation.max.ms": 0}
    producer = Producer(conf | {"message.timeout.ms": 30_000})
    assert code(deliver(producer, topic)) == KafkaError.TOPIC_AUTHORIZATION_FAILED
    results(superuser.create_acls([rule(ResourceType.TOPIC, topic, AclOperation.WRITE)]))
    assert code(deliver(producer, topic)) in (KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError._UNKNOWN_TOPIC)
    results(
        superuser.create_acls([rule(ResourceType.TOPIC, "made-", AclOperation.CREATE, ResourcePatternType.PREFIXED)])
    )
    daemon_ops.until("a record that may be written", lambda: deliver(producer, topic) is None)
    gone = AclBindingFilter(
        ResourceType.TOPIC, topic, LITERAL, "User:alice", None, AclOperation.ANY, AclPermissionType.ANY
    )
    assert [len(found) for found in results(superuser.delete_acls([gone]))] == [1]
    assert code(deliver(producer, topic)) == KafkaError.TOPIC_AUTHORIZATION_FAILED


def test_consumer_sees_only_authorized_topics(tierd: SecuredDaemon, superuser: AdminClient) -> None:
    results(superuser.create_topics([NewTopic("seen", 1), NewTopic("secret", 1)]))
    writer = Producer({"bootstrap.servers": tierd.daemon.address})
    for topic in ("seen", "secret"):
        assert deliver(writer, topic) is None
    conf = tierd.librdkafka("BOTH", "PLAIN") | {"group.id": "readers", "auto.offset.reset": "earliest"}
    consumer = Consumer(conf)
    consumer.subscribe(["^se.*"])
    errors: list[int | None] = []
    daemon_ops.until("an error", lambda: bool(errors.append(_error(consumer)) or errors[-1]))
    assert errors[-1] == KafkaError.GROUP_AUTHORIZATION_FAILED
    consumer.close()
    results(superuser.create_acls([rule(ResourceType.GROUP, "readers", READ), rule(ResourceType.TOPIC, "seen", READ)]))
    consumer = Consumer(conf)
    consumer.subscribe(["^se.*"])
    got = []
    daemon_ops.until("a record that may be read", lambda: bool(got.append(consumer.poll(1)) or got[-1]))
    assert [(item.topic(), item.error()) for item in got if item] == [("seen", None)]
    assert {item.topic for item in consumer.assignment()} == {"seen"}
    shown = AdminClient(tierd.librdkafka("BOTH", "PLAIN")).list_topics(timeout=30).topics
    assert "seen" in shown
    assert "secret" not in shown
    consumer.close()


def test_admin_operations_need_acls(tierd: SecuredDaemon, superuser: AdminClient) -> None:
    alice = AdminClient(tierd.librdkafka("BOTH", "SCRAM-SHA-512"))
    for act in (
        lambda: results(alice.create_topics([NewTopic("hers", 1)])),
        lambda: results(alice.create_acls([rule(ResourceType.TOPIC, "hers", READ)])),
    ):
        with pytest.raises(KafkaException) as refused:
            act()
        assert refused.value.args[0].code() in (
            KafkaError.TOPIC_AUTHORIZATION_FAILED,
            KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        )
    assert alice.describe_acls(_match_all()).result(30) == []  # librdkafka does not report the error
    created = rule(ResourceType.BROKER, "kafka-cluster", AclOperation.DESCRIBE)
    results(superuser.create_acls([created]))
    assert created in alice.describe_acls(_match_all()).result(30)


def test_changes_are_written_to_the_audit_log(tierd: SecuredDaemon, superuser: AdminClient) -> None:
    """This includes changes made through the control socket."""
    (tierd.folder / "password").write_text("another secret")
    tierd.daemon.run_command("users", "add", "dave", "--password-file", str(tierd.folder / "password"))
    results(superuser.create_topics([NewTopic("told", 1)]))
    text = (tierd.folder.parent / "audit.log").read_text()
    entries = [json.loads(line) for line in text.splitlines()]
    (control_entry,) = [line for line in entries if line["event"] == "alter user"]
    assert (control_entry["user"], control_entry["principal"], control_entry["outcome"]) == ("dave", None, "OK")
    (created,) = [line for line in entries if line.get("topic") == "told"]
    assert (created["principal"], created["listener"], created["outcome"]) == ("User:ANONYMOUS", "PLAINTEXT", "OK")
    assert "another secret" not in text


def _match_all() -> AclBindingFilter:
    return AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )

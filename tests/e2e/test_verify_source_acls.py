"""`tierd verify --source` with a real Kafka that requires a login and has ACLs."""

import pytest
from confluent_kafka.admin import AclBinding

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import compare, produce
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full]

RULES = [
    ("TOPIC", "readable", "READ"),
    ("TOPIC", "readable", "DESCRIBE_CONFIGS"),
    ("TOPIC", "described", "DESCRIBE"),
    ("GROUP", "visible", "DESCRIBE"),
]


def test_what_the_user_may_not_read_is_not_equal(tmp_path, capsys):
    plain, controller, sasl = free_ports(3)
    listeners = f"PLAINTEXT://127.0.0.1:{plain},SASL_PLAINTEXT://127.0.0.1:{sasl}"
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_auditor="s3cret";'
    settings = {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": login,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    broker = kafka.Kafka(tmp_path / "kafka", settings, kafka.FLAGS, plain, controller)
    mirror = MirrorDaemon(
        tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=broker.address, has_listener=False
    )
    properties, address = tmp_path / "client.properties", f"127.0.0.1:{sasl}"
    text = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=auditor\nsasl.password="
    try:
        cluster = Target(broker.start().address)
        rules = [
            AclBinding(kind, name, "LITERAL", "User:auditor", "*", action, "ALLOW") for kind, name, action in RULES
        ]
        for response in cluster.admin.create_acls(rules).values():
            response.result()
        for name in ("readable", "described", "hidden"):
            cluster.create(name)
            produce(broker.address, name, 5)
        for group in ("visible", "hidden"):
            commit(broker.address, group, {"readable": 2})
        mirror.start()
        daemon_ops.copy(mirror, roll=True)

        properties.write_text(f"{text}s3cret\n")
        found = compare(capsys, mirror.remote, address, "--client-config", properties, "--deep")
        properties.write_text(f"{text}wr0ng\n")
        refused = tierd(capsys, "verify", "--remote", mirror.remote, "--source", address, "--client-config", properties)
    finally:
        mirror.kill()
        broker.kill()

    assert (found.code, found.topics) == (1, {"readable": "equal", "described": "unknown"})
    assert "authorization failed" in found.partition("described")["findings"][0]["detail"].lower()
    assert (found.groups, found.document["problems"]) == ({"visible": "equal"}, [])
    assert "cleanup policy of topic described" in found.document["notes"][1]
    assert (refused.code, refused.out) == (1, "")
    assert "Authentication failed" in refused.err
    assert "wr0ng" not in refused.err

"""A real Kafka enforces the restored ACLs, has the quotas, and resumes a share group at its start offsets.

A mirror of that Kafka enforces the same ACLs after its promotion.
"""

import json
import time
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import ShareConsumer
from confluent_kafka.admin import AdminClient, NewTopic

from kit.builders.kafka_access import ACLS, QUOTAS, put_access, put_share_group
from kit.builders.watch_archive import WatchArchive
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers import kafka
from kit.servers.daemon import ANONYMOUS
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.kafka_client.cluster_requests import ClusterRequests

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(600)]

_LOGIN = 'org.apache.kafka.common.security.scram.ScramLoginModule required username="admin" password="secret";'
_SECURED = {
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:SASL_PLAINTEXT",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256",
    "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-256",
    "listener.name.plaintext.scram-sha-256.sasl.jaas.config": _LOGIN,
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:admin;User:ANONYMOUS",
}


def log_in(broker: kafka.Kafka, user: str) -> dict[str, str]:
    return {
        "bootstrap.servers": broker.address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": "secret",
    }


def receive_jobs(broker: kafka.Kafka, count: int) -> list[tuple[str, int]]:
    received, deadline = [], time.monotonic() + 120
    with closing(ShareConsumer({**log_in(broker, "alice"), "group.id": "workers"})) as consumer:
        consumer.subscribe(["jobs", "orders"])
        while len(received) < count and time.monotonic() < deadline:
            received += [(message.topic(), message.offset()) for message in consumer.poll(0.5)]
    return sorted(received)


def check_promotion(broker: kafka.Kafka, home: Path) -> None:
    """The mirror's listener has no login, so the anonymous user gets Alice's ACLs."""
    properties = log_in(broker, "admin")
    ClusterRequests(properties, 60).create_acls([(*acl[:3], "User:ANONYMOUS", *acl[4:]) for acl in ACLS])
    (home / "client.properties").write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    extra = ("--client-config", str(home / "client.properties"), "--set", "authorizer.enable=true", ANONYMOUS)
    mirror = MirrorDaemon(home / "mirror", f"file:{home / 'mirrored'}", extra=extra, bootstrap=broker.address)
    try:
        daemon_ops.copy(mirror.start(), roll=True)
        broker.kill()
        mirror.kill()
        mirror = mirror.promoted().start()
        admin = AdminClient({"bootstrap.servers": mirror.address})
        admin.create_topics([NewTopic("connect-offsets", 1, 3)])["connect-offsets"].result(60)
        assert set(admin.list_topics(timeout=60).topics) == {"connect-offsets", "jobs", "orders"}
        warnings = "\n".join(mirror.status()["warnings"])
        assert all(text in warnings for text in ("6 ACLs and 1 quota", "admin, alice", ": workers")), warnings
    finally:
        mirror.kill()


def test_access_and_share_groups(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    archive = WatchArchive(tmp_path / "bucket")
    for log in map(archive.add_topic, ("jobs", "orders", "payments")):
        for _ in range(5):
            log.data(int(time.time() * 1000))
    archive.upload()
    put_access(archive)
    put_share_group(archive, jobs=3, orders=4)
    broker = kafka.Kafka(tmp_path / "kafka", _SECURED)
    broker.configure()
    users = [f"--add-scram=SCRAM-SHA-256=[name={name},password=secret]" for name in ("admin", "alice")]
    kafka.java("kafka.tools.StorageTool", "format", "--standalone", "-t", "new", "-c", broker.configuration, *users)
    result = tierd(capsys, "restore", "--remote", archive.url, "--to", broker.data, "--kafka", "--acls", "--json")
    assert json.loads(result.out)["access"]["users_without_password"] == ["bob"]
    try:
        broker.start()
        visible = AdminClient(log_in(broker, "alice")).list_topics(timeout=60).topics
        assert {name for name in visible if not name.startswith("__")} == {"jobs", "orders"}
        cluster = ClusterRequests(log_in(broker, "admin"), 60)
        assert set(cluster.describe_acls()) == set(ACLS)
        assert set(cluster.describe_quotas()) == set(QUOTAS)
        assert receive_jobs(broker, 3) == [("jobs", 3), ("jobs", 4), ("orders", 4)]
        check_promotion(broker, tmp_path)
    finally:
        broker.kill()

"""Kafka clusters with SCRAM and ACLs.

The applications and tierd use the SASL listener. Only the brokers and the test itself use the plaintext one.
"""

from contextlib import contextmanager
from dataclasses import dataclass

from confluent_kafka import admin
from confluent_kafka.admin import AclOperation, AclPermissionType, ResourcePatternType, ResourceType
from kio.schema.describe_user_scram_credentials.v0.request import DescribeUserScramCredentialsRequest

from kit.checkers.kafka_responses import KafkaConnection
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers import kafka_cluster
from kit.servers.kafka import Kafka

WAIT_S = 400
USERS = ("admin", "tierd", "classic", "streams", "connect")
_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:admin",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL:SASL_PLAINTEXT",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256",
    "listener.name.sasl.scram-sha-256.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    "auto.create.topics.enable": "false",
    "log.cleaner.enable": "true",
    "log.cleaner.dedupe.buffer.size": str(2**22),
    "log.cleaner.backoff.ms": "3000",
    "log.retention.check.interval.ms": "5000",
    "offsets.topic.num.partitions": "3",
    "group.streams.initial.rebalance.delay.ms": "0",
    "group.streams.min.heartbeat.interval.ms": "1000",
    "group.streams.heartbeat.interval.ms": "1000",
    # for a busy machine
    "broker.session.timeout.ms": "60000",
    "controller.quorum.fetch.timeout.ms": "15000",
}


@dataclass(frozen=True)
class Endpoint:
    """The bootstrap addresses of a cluster, or of a tierd broker without SASL."""

    plaintext: str
    sasl: str | None = None

    def write_client_config(self, folder, user, password=None):
        """Write USER.properties for a Java client or tierd, and return its path."""
        lines = [f"bootstrap.servers={self.sasl or self.plaintext}"]
        if self.sasl:
            lines += [
                "security.protocol=SASL_PLAINTEXT",
                "sasl.mechanism=SCRAM-SHA-256",
                "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\",
                f'  username="{user}" password="{password or get_password(user)}";',
            ]
        path = folder / f"{user}.properties"
        path.write_text("\n".join(lines) + "\n")
        return path

    def write_tierd_arguments(self, folder, user):
        """Write the user's client configuration, and return the arguments with which tierd logs in."""
        return ["--bootstrap", self.sasl, "--client-config", str(self.write_client_config(folder, user))]


@contextmanager
def formatted(home, brokers, version):
    """Yield a cluster of one or three brokers that is not started, and its endpoint. It is killed at the end."""
    if brokers == 1:
        cluster = kafka_cluster.Cluster({1: Kafka(home, version=version)})
        cluster.nodes[1].format()
    else:
        assert (brokers, version) == (3, None)
        cluster = kafka_cluster.formatted(home, {})
    addresses = [f"127.0.0.1:{port}" for port in free_ports(brokers)]
    for node, address in zip(cluster.nodes.values(), addresses, strict=True):
        advertised = f"PLAINTEXT://{node.address},SASL://{address}"
        listeners = f"{advertised},CONTROLLER://127.0.0.1:{node.controller_port}"
        node.settings = {**node.settings, **_SETTINGS, "listeners": listeners, "advertised.listeners": advertised}
        node.configure()
    try:
        yield cluster, Endpoint(cluster.bootstrap, ",".join(addresses))
    finally:
        cluster.kill()


def connect_admin(endpoint):
    """Keep a reference to the client until its response has arrived."""
    settings = {"bootstrap.servers": endpoint.plaintext, "socket.timeout.ms": 300_000, "log_level": 0}
    return admin.AdminClient(settings)


def get_password(user):
    return f"{user}-secret"


def set_passwords(endpoint, users, password=None):
    """Return when every broker knows the users."""
    scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_256, 4096)
    passwords = {user: password or get_password(user) for user in users}
    changes = [admin.UserScramCredentialUpsertion(user, scram, passwords[user].encode()) for user in users]
    client = connect_admin(endpoint)
    for future in client.alter_user_scram_credentials(changes).values():
        future.result(WAIT_S)

    def knows_users(address):
        with KafkaConnection(address, WAIT_S) as connection:
            response = connection.call(DescribeUserScramCredentialsRequest(users=None))
        return {result.user for result in response.results} >= set(users)

    until("the brokers know the users", lambda: all(map(knows_users, endpoint.plaintext.split(","))), timeout_s=WAIT_S)


def create_acls(endpoint):
    client = connect_admin(endpoint)
    for future in client.create_acls(list(build_acls())).values():
        future.result(WAIT_S)


def list_acls(endpoint):
    everything = admin.AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )
    client = connect_admin(endpoint)
    return set(client.describe_acls(everything).result(WAIT_S))


def build_acls():
    """tierd has the permissions that the manual lists. Each application owns the names that begin with its own."""
    rules = [
        ("tierd", "ALLOW", "READ", "TOPIC", "LITERAL", "*"),
        ("tierd", "ALLOW", "DESCRIBE_CONFIGS", "TOPIC", "LITERAL", "*"),
        ("tierd", "ALLOW", "DESCRIBE", "GROUP", "LITERAL", "*"),
        ("tierd", "ALLOW", "DESCRIBE", "BROKER", "LITERAL", "kafka-cluster"),
        ("tierd", "ALLOW", "DESCRIBE_CONFIGS", "BROKER", "LITERAL", "kafka-cluster"),
        ("connect", "ALLOW", "ALL", "TOPIC", "LITERAL", "lines"),
        ("connect", "DENY", "DELETE", "TOPIC", "LITERAL", "lines"),
    ]
    for user in ("classic", "streams"):
        rules += [(user, "ALLOW", "READ", "TOPIC", "LITERAL", topic) for topic in ("payments", "receipts")]
    for user in ("classic", "streams", "connect"):
        rules += [(user, "ALLOW", "ALL", kind, "PREFIXED", user) for kind in ("TOPIC", "GROUP", "TRANSACTIONAL_ID")]
    return {
        admin.AclBinding(kind, name, pattern, f"User:{user}", "*", operation, permission)
        for user, permission, operation, kind, pattern, name in rules
    }

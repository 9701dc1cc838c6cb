"""Streams groups, share groups, ACLs, quotas and users of a real Kafka with SCRAM and an authorizer."""

import json
from contextlib import closing
from types import SimpleNamespace

import pytest
from confluent_kafka import ShareConsumer
from confluent_kafka.admin import ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from kit.clients import group_protocols
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.doctor import doctor
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import compare, produce
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import watching
from tierd.base.ids import TopicPartition
from tierd.kafka_client.cluster_requests import ClusterRequests, try_request
from tierd.recovery.restore.archived_metadata import read_archived_access
from tierd.remote.format.kafka_snapshots import ReadState

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID = 2, 3, 4, 5
READ, DESCRIBE, DESCRIBE_CONFIGS, TWO_PHASE_COMMIT = 3, 8, 10, 15
JOBS = TopicPartition("jobs", 0)
QUOTAS = [
    ('{"client-id": "app", "user": null}', "consumer_byte_rate", 5e7),
    ('{"ip": "192.0.2.1"}', "connection_creation_rate", 9.0),
    ('{"user": "zoë"}', "producer_byte_rate", 1e6),
]


def acl(resource_type, name, operation, *, allows=True):
    return resource_type, 3, name, "User:backup", "*", operation, 3 if allows else 2


ACLS = [
    acl(TOPIC, "*", READ),
    acl(TOPIC, "*", DESCRIBE_CONFIGS),
    acl(GROUP, "*", DESCRIBE),
    acl(GROUP, "secret", DESCRIBE, allows=False),
    acl(CLUSTER, "kafka-cluster", DESCRIBE),
    acl(TRANSACTIONAL_ID, "unknown-to-librdkafka", TWO_PHASE_COMMIT),
]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    home = tmp_path_factory.mktemp("source")
    plain, controller, sasl = free_ports(3)
    listeners = f"PLAINTEXT://127.0.0.1:{plain},SASL_PLAINTEXT://127.0.0.1:{sasl}"
    login = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    settings = {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "SCRAM-SHA-512",
        "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": login,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    properties = home / "client.properties"
    properties.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\nsasl.username=backup\nsasl.password=s3cret\n"
    )
    properties.chmod(0o600)
    broker = kafka.Kafka(home / "kafka", settings, kafka.FLAGS, plain, controller)
    try:
        requests = fill(broker.start().address)
        yield SimpleNamespace(broker=broker, requests=requests, sasl=f"127.0.0.1:{sasl}", properties=properties)
    finally:
        broker.kill()


def fill(address):
    cluster, requests = Target(address), ClusterRequests({"bootstrap.servers": address}, 30)
    user = UserScramCredentialUpsertion("backup", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), b"s3cret")
    cluster.admin.alter_user_scram_credentials([user])["backup"].result()
    requests.create_acls(ACLS)
    requests.alter_quotas(QUOTAS)
    cluster.create("jobs")
    produce(address, "jobs", 10)
    commit(address, "plain", {"jobs": 2})
    group_protocols.commit_as_streams_group(address, "streams", "jobs", 10)
    for group in ("workers", "secret"):
        until("the offset is set", lambda g=group: not try_request(lambda: requests.alter_share_offsets(g, {JOBS: 4})))
    return requests


def list_groups(capsys, remote):
    document = json.loads(tierd(capsys, "groups", "--remote", remote, "--json").out)
    rows = [*document["groups"], *document["share_groups"]]
    found = {row["group"]: (row["type"], row["offsets"][0]["offset"]) for row in rows}
    return found | {row["group"]: row["reason"] for row in document["unarchived_groups"]}


GROUPS = {"plain": ("consumer", 2), "streams": ("streams", 10), "workers": ("share", 4)}


def test_mirror_archives_what_it_may_read_and_names_the_rest(source, tmp_path, capsys):
    bucket = ArchivedMetadata.in_folder(tmp_path / "bucket").bucket
    login = ["--set", f"mirror.client.config={source.properties}"]
    mirror = MirrorDaemon(tmp_path / "mirror", bucket.url, extra=login, bootstrap=source.sasl, has_listener=False)
    words = ["--mode=mirror", f"--bootstrap={source.sasl}", f"--remote={bucket.url}", f"--data={tmp_path / 'other'}"]
    checks = doctor(capsys, *words, *login)
    assert "grant DescribeConfigs on the cluster" in checks.text("kafka acls")
    assert "secret" in checks.text("kafka groups")
    try:
        mirror.start().run_command("copy", "--wait", "--roll")
        status = " ".join(mirror.run_command("status").stdout.split())
        assert "quotas are not archived" in status
        assert "Describe permission on group secret" in status
        assert list_groups(capsys, bucket.url) == {**GROUPS, "secret": "denied"}
        file = read_archived_access(bucket).file
        assert (set(file.acls.rows), file.users.rows) == (set(ACLS), (("backup", "SCRAM-SHA-512"),))
        assert (file.quotas.state, file.quotas.read_ms) == (ReadState.DENIED, None)
        found = compare(capsys, bucket.url, source.broker.address)
        assert found.groups == {**dict.fromkeys(GROUPS, "equal"), "secret": "missing"}
        assert [row["state"] for row in found.document["access"]] == ["equal", "missing", "equal"]

        source.requests.create_acls([acl(CLUSTER, "kafka-cluster", DESCRIBE_CONFIGS)])
        until("the quotas are read", lambda: "quotas" not in mirror.run_command("copy", "--wait").stderr)
        assert list(read_archived_access(bucket).file.quotas.rows) == QUOTAS
        found = compare(capsys, bucket.url, source.sasl, "--client-config", source.properties)
        assert [row["state"] for row in found.document["access"]] == ["equal"] * 3
    finally:
        mirror.kill()


@pytest.mark.full
def test_watch_mode_with_a_login_that_only_librdkafka_supports(source, tmp_path, capsys):
    properties = tmp_path / "client.properties"
    properties.write_text("ssl.curves.list=P-256\n")
    with watching(source.broker, tmp_path, f"watch.client.config={properties}", has_listener=False) as watcher:
        warnings = " ".join(watcher.run_command("copy", "--wait").stderr.split())
    assert "Streams-protocol groups and share groups may be missing" in warnings
    assert "ACLs, quotas and SCRAM users are not archived" in warnings
    assert list_groups(capsys, watcher.remote) == {"plain": GROUPS["plain"]}

    with watching(source.broker, tmp_path, has_listener=False) as watcher:
        assert "archive" not in watcher.run_command("copy", "--wait").stderr
    assert list_groups(capsys, watcher.remote) == {**GROUPS, "secret": ("share", 4)}


@pytest.mark.full
def test_start_offset_follows_a_share_consumer(source):
    requests = source.requests
    requests.alter_share_offsets("live", {JOBS: 7})
    with closing(ShareConsumer({"bootstrap.servers": source.broker.address, "group.id": "live"})) as consumer:
        consumer.subscribe(["jobs"])
        assert [record.offset() for record in until("records arrive", lambda: list(consumer.poll(1)))] == [7, 8, 9]
        consumer.commit_sync()
        produce(source.broker.address, "jobs", 1)  # Kafka stores the start offset with the next acknowledgement
        until("the next record arrives", lambda: list(consumer.poll(1)))
        consumer.commit_sync()
    found = requests.describe_share_offsets(["live", "absent", "plain"])
    assert found == {"live": {JOBS: 10}, "absent": {}, "plain": {}}


@pytest.mark.full
@pytest.mark.parametrize("version", kafka.ZOOKEEPER_VERSIONS)
def test_earlier_kafka_without_an_authorizer_causes_no_warning(version, tmp_path):
    bucket = ArchivedMetadata.in_folder(tmp_path / "bucket").bucket
    with kafka.running_with_zookeeper(tmp_path / "kafka", version) as broker:
        ClusterRequests({"bootstrap.servers": broker.address}, 30).alter_quotas(QUOTAS)
        with watching(broker, tmp_path, has_listener=False) as watcher:
            assert "archive" not in watcher.run_command("copy", "--wait").stderr
    file = read_archived_access(bucket).file
    assert (file.acls.state, list(file.quotas.rows), file.unread_tables) == (ReadState.NO_AUTHORIZER, QUOTAS, {})

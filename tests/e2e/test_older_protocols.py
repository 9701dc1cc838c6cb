"""Mirror and replay with servers that lack current API versions."""

import pytest
from confluent_kafka import Producer

from kit.fault_injection.kafka_proxy import kafka_proxy_to
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import SourceTopic, Target, contents
from kit.servers import kfake
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.kafka_client.cluster_requests import ClusterRequests
from tierd.protocol.codes import ApiKey

pytestmark = pytest.mark.e2e
EVENT_HUBS = {
    ApiKey.PRODUCE: (3, 5),
    ApiKey.FETCH: (4, 6),
    ApiKey.LIST_OFFSETS: (0, 2),
    ApiKey.METADATA: (0, 5),
    ApiKey.OFFSET_COMMIT: (0, 3),
    ApiKey.OFFSET_FETCH: (0, 3),
    ApiKey.FIND_COORDINATOR: (0, 1),
    ApiKey.LIST_GROUPS: (0, 1),
    ApiKey.API_VERSIONS: (0, 1),
    ApiKey.INIT_PRODUCER_ID: (0, 1),
}
"""The versions in the client logs of its users. Only some of its tiers have transactions."""


@pytest.fixture
def event_hubs():
    with kfake.running() as server, kafka_proxy_to(server.address, EVENT_HUBS) as proxy:
        yield proxy


@pytest.fixture
def mirror(tmp_path):
    daemon = MirrorDaemon(tmp_path / "data", f"file:{tmp_path}/bucket")
    yield daemon
    daemon.kill()


def test_mirror_of_librdkafkas_mock_cluster(mirror):
    """Its refusal of a newer ApiVersions request is malformed."""
    producer = Producer({"test.mock.num.brokers": 1})
    for number in range(20):
        producer.produce("t", b"%d" % number, partition=0)
    assert producer.flush(60) == 0
    (broker,) = producer.list_topics(timeout=60).brokers.values()
    mirror.bootstrap = f"{broker.host}:{broker.port}"
    mirror.start()
    client = Target(mirror.address)
    until("the topic is mirrored", lambda: "t" in client.topics())
    until("the records are mirrored", lambda: len(client.read("t").get(0, ())) == 20)


@pytest.mark.programs
def test_mirror_refuses_the_versions_of_event_hubs(event_hubs, mirror):
    mirror.bootstrap = event_hubs.address
    mirror.start()
    reason = "it supports Fetch v4 to v6, and tierd needs v10"
    until("status has the reason", lambda: reason in mirror.status()["source"]["error"])
    assert mirror.status()["source"]["error"].startswith("cannot use the source cluster")
    assert reason in mirror.run_command("copy", "--wait", "--roll", expect=5).stderr


@pytest.mark.programs
@pytest.mark.parametrize("options", [(), ("--at-least-once",)])
def test_replay_accepts_the_versions_of_event_hubs(event_hubs, tmp_path, capsys, options):
    source = SourceTopic(tmp_path / "bucket")
    source.fill(3)
    source.commit({"g": {0: 1}})
    done = tierd(capsys, "replay", "t", "--remote", source.url, "--bootstrap", event_hubs.address, "--groups", *options)
    assert (done.code, "librdkafka" in done.err) == (0, False), done.out + done.err
    target = Target(event_hubs.address)
    assert (contents(target.read("t")), target.committed("g", "t")) == (contents(source.records), {0: 1})


@pytest.mark.programs
def test_offset_metadata_is_committed_with_the_versions_of_event_hubs(event_hubs):
    Target(event_hubs.address).create("t")
    requests = ClusterRequests({"bootstrap.servers": event_hubs.address}, 60)
    requests.commit_offsets("g", "t", {0: (0, "note")})
    assert requests.fetch_offsets(["g"]) == {"g": [("t", 0, 0, None, "note", None)]}

"""ClusterClient against a real Kafka cluster, through leader changes, broker failures and unclean elections."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from kit.clients import transactions
from kit.fakes.clock import FakeClock
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers import secured_daemon
from kit.servers.daemon import Daemon
from kit.servers.kafka import START_S
from kit.servers.kafka_cluster import Cluster, running
from tierd.base.errors import UsageError
from tierd.base.ids import TopicPartition
from tierd.kafka_client.admin import ClusterUnavailable, to_uuid
from tierd.watch.cluster import cluster_client as asking
from tierd.watch.model.replicas import EndOffsets


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(kafka: Cluster) -> asking.ClusterClient:
    return asking.ClusterClient({"bootstrap.servers": kafka.bootstrap}, FakeClock())


def _produce(kafka: Cluster, topic: str, value: bytes, address: str = "") -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": address or kafka.bootstrap, "acks": "all"})
    producer.produce(topic, value, partition=0)
    assert producer.flush(START_S) == 0


@pytest.mark.kafka
def test_end_offsets_carry_the_new_leaders_epoch(kafka: Cluster, client: asking.ClusterClient) -> None:
    topic_id = kafka.create("moving", partitions=2)
    _produce(kafka, "moving", b"one")
    part = TopicPartition("moving", 0)
    for node in (1, 2, 3):
        led = kafka.move_leader("moving", 0, node)
        new = EndOffsets(high_watermark=1, last_stable=1, leader_epoch=led.leader_epoch)
        until("the brokers know, too", lambda new=new: client.ends([part]).get(part) == new, timeout_s=5)
        topic = client.topics({"moving": topic_id})["moving"]
        assert (topic.id, topic.compacted, len(topic.partitions)) == (topic_id, False, 2)
        assert topic.partitions[0].leader == node
        assert topic.partitions[0].in_sync == {1, 2, 3}
        until(
            "both other brokers agree",
            lambda node=node: all(part in client.confirm_led(node) for _ in range(20)),
            timeout_s=5,
        )
        assert all(part in client.confirm_led(node) for _ in range(20))
        assert part not in client.confirm_led(node % 3 + 1)
        placements = until("the peers respond", lambda node=node: client.fetch_peer_placements(node, ["moving"]))
        assert placements["moving"][0].in_sync == {1, 2, 3}


@pytest.mark.kafka
def test_open_transaction_holds_back_the_last_stable_offset(kafka: Cluster, client: asking.ClusterClient) -> None:
    kafka.create("open", partitions=1)
    _produce(kafka, "open", b"before")
    producer = transactions.producer(kafka.bootstrap, "holds-it-open")
    producer.begin_transaction()
    producer.produce("open", b"undecided")
    producer.flush(START_S)
    part = TopicPartition("open", 0)
    ends = client.ends([part])[part]
    assert (ends.last_stable, ends.decided_to, ends.high_watermark) == (1, 1, 2)
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    for response in admin.delete_records([confluent_kafka.TopicPartition("open", 0, 2)]).values():
        response.result(START_S)
    ends = client.ends([part])[part]
    assert (ends.log_start, ends.last_stable, ends.decided_to) == (2, 2, 0), "the transaction is still open"
    producer.commit_transaction(START_S)
    until("the marker is there", lambda: client.ends([part])[part].last_stable == 3)


@pytest.mark.kafka
def test_recreated_topic_has_a_new_id(kafka: Cluster, client: asking.ClusterClient) -> None:
    first = kafka.create("again")
    assert until("it is there", lambda: client.topics({"again": first}).get("again")).id == first
    kafka.delete("again")
    until("it has gone", lambda: not client.topics({"again": first}))
    second = kafka.create("again", cleanup_policy="compact")
    assert second != first
    topic = until("it is there", lambda: client.topics({"again": second}).get("again"))
    assert topic.id == second
    assert topic.compacted


@pytest.mark.full
@pytest.mark.kafka
def test_unclean_election_gives_a_new_epoch_and_a_lower_end(kafka: Cluster, client: asking.ClusterClient) -> None:
    topic_id = kafka.create("forgetful", min_insync_replicas=1)
    part = TopicPartition("forgetful", 0)
    kafka.reassign("forgetful", 0, [1, 2])
    kafka.move_leader("forgetful", 0, 1)
    kafka.nodes[2].kill()
    until("1 is alone", lambda: kafka.partitions("forgetful")[0].in_sync == {1}, timeout_s=START_S)
    _produce(kafka, "forgetful", b"only on 1", kafka.nodes[1].address)
    before = until("1 answers", lambda: client.ends([part]).get(part))
    assert before.high_watermark == 1
    kafka.nodes[1].kill()
    kafka.nodes[2].start()
    until("there is no leader", lambda: kafka.partitions("forgetful")[0].leader == -1, timeout_s=START_S)
    alone = until("2 knows", lambda: client.topics({"forgetful": topic_id}).get("forgetful"))
    assert alone.partitions[0].leader is None
    assert client.ends([part]) == {}
    assert kafka.elect_unclean("forgetful", 0).leader == 2
    after = until("2 answers", lambda: client.ends([part]).get(part), timeout_s=START_S)
    assert after.high_watermark == 0
    assert after.leader_epoch > before.leader_epoch
    kafka.nodes[1].start()
    until("1 is back", lambda: kafka.is_fully_replicated("forgetful"), timeout_s=START_S)


@pytest.mark.kafka
def test_frozen_broker_does_not_hide_the_others(kafka: Cluster) -> None:
    topic_id = kafka.create("frozen")
    kafka.move_leader("frozen", 0, 2)

    def connect_to_broker_2():
        """librdkafka chooses a broker at random, and keeps it."""
        candidate = asking.ClusterClient({"bootstrap.servers": kafka.nodes[1].address}, FakeClock(), timeout_s=5)
        is_listed = all(candidate.topics({"frozen": topic_id}) for _ in range(3))
        return candidate if is_listed and candidate.responder == 2 else None

    client = until("broker 2 responds", connect_to_broker_2)
    os.kill(kafka.nodes[2].pid, signal.SIGSTOP)
    try:
        assert all("frozen" in client.topics({"frozen": topic_id}) for _ in range(20))
    finally:
        os.kill(kafka.nodes[2].pid, signal.SIGCONT)
    until("2 is back", lambda: kafka.is_fully_replicated("frozen"), timeout_s=START_S)


@pytest.mark.kafka
def test_skipped_topic_is_archived_within_a_minute_of_its_new_policy(kafka: Cluster) -> None:
    on_disk, clock = {"policy": kafka.create("policy", **{"cleanup.policy": "compact"})}, FakeClock()
    client = asking.ClusterClient({"bootstrap.servers": kafka.bootstrap}, clock)
    assert until("it is listed", lambda: client.topics(on_disk).get("policy")).compacted
    kafka.alter("policy", **{"cleanup.policy": "delete"})
    witness = asking.ClusterClient({"bootstrap.servers": kafka.bootstrap}, clock)
    until("it has changed", lambda: not any(witness.topics(on_disk, ["policy"])["policy"].compacted for _ in range(10)))
    clock.advance(60_000)
    assert not client.topics(on_disk)["policy"].compacted


@pytest.mark.slow
def test_unreachable_cluster_error_includes_the_cause() -> None:
    (port,) = free_ports(1)
    unreachable = asking.ClusterClient({"bootstrap.servers": f"127.0.0.1:{port}"}, FakeClock(), timeout_s=1)
    with pytest.raises(ClusterUnavailable, match=f"at 127.0.0.1:{port}: .*Connection refused"):
        unreachable.topics({})
    assert unreachable.ends([TopicPartition("any", 0)]) == {}


@pytest.mark.e2e
def test_connection_error_before_the_last_response_is_not_given_as_the_cause(tmp_path: Path) -> None:
    broker = Daemon(tmp_path / "data")
    try:
        client = asking.ClusterClient({"bootstrap.servers": broker.start().address}, FakeClock(), timeout_s=2)
        client.topics({})
        broker.stop()
        with pytest.raises(ClusterUnavailable, match=r"^cannot connect to"):
            client.topics({})
        broker.start()
        until("the broker responds", lambda: client._refresh_leaders())
        os.kill(broker.pid, signal.SIGSTOP)
        with pytest.raises(ClusterUnavailable, match=r"^no response from .*; an earlier connection error was"):
            client.topics({})
    finally:
        broker.kill()


def test_secret_is_removed_from_the_error_of_a_rejected_property() -> None:
    properties = {"bootstrap.servers": "127.0.0.1:1", "sasl.password": "hunter2", "security.protocol": "hunter2"}
    with pytest.raises(UsageError, match=r"invalid client properties: .*\(secret\)") as refusal:
        asking.ClusterClient(properties, FakeClock())
    assert "hunter2" not in str(refusal.value)


def test_unknown_client_property_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"invalid client properties: .*nonsense"):
        asking.ClusterClient({"bootstrap.servers": "127.0.0.1:1", "nonsense": "1"}, FakeClock())


@pytest.mark.e2e
def test_sasl_and_tls_properties_are_passed_to_the_client(tmp_path: Path) -> None:
    with secured_daemon.running(tmp_path) as broker:
        properties = broker.librdkafka("BOTH", "SCRAM-SHA-512")
        authenticated = asking.ClusterClient(properties, FakeClock())
        assert authenticated.topics({}) == {}
        wrong_password = asking.ClusterClient({**properties, "sasl.password": "wrong"}, FakeClock(), timeout_s=2)
        with pytest.raises(ClusterUnavailable, match="uthentication"):
            wrong_password.topics({})


def test_topic_id_is_not_converted_through_the_clients_text_form():
    assert str(to_uuid(confluent_kafka.Uuid(-1, -5))) == "____________________-w"

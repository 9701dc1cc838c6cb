"""What producers, consumers and groups that keep running see after a recovery."""

from contextlib import ExitStack

import confluent_kafka
import pytest

from broker.client import batch
from e2e.disks import connect
from kit.clients import java_consumer, transactions
from kit.clients.transactions import WAIT_S
from kit.harnesses import daemon_ops
from kit.harnesses.kafka_metadata import commit
from tierd.protocol.codes import ApiKey, ErrorCode

pytestmark = pytest.mark.e2e

full = pytest.mark.full


def test_idempotent_producer_continues_after_its_last_batches_are_lost(host):
    config = {"bootstrap.servers": host.address, "enable.idempotence": True, "reconnect.backoff.max.ms": 200}
    producer = confluent_kafka.Producer(config)

    def send(value):
        producer.produce("a", value)
        assert producer.flush(WAIT_S) == 0

    send(b"logged")
    host.cut()
    send(b"lost")
    host.replace()
    host.daemon.kill()
    host.start()
    send(b"later")
    assert host.read("a") == [b"logged", b"later"]


def test_every_batch_in_flight_is_recognized_after_a_recovery(host):
    """The bucket's producer snapshot has only the last one. Clients take the error for an acknowledgment."""

    def send(count):
        with connect(host.daemon) as client:
            batches = (batch(1, producer_id=7, producer_epoch=0, base_sequence=first) for first in range(count))
            return [client.produce("a", one).error_code for one in batches]

    send(3)
    host.cut()
    host.replace()
    assert send(4) == [ErrorCode.DUPLICATE_SEQUENCE_NUMBER, ErrorCode.DUPLICATE_SEQUENCE_NUMBER, 0, 0]
    assert len(host.read("a")) == 4


def test_only_the_first_batch_of_a_lost_log_may_skip_sequence_numbers(host):
    def send(topic, sequence):
        with connect(host.daemon) as client:
            return client.produce(topic, batch(1, producer_id=7, producer_epoch=0, base_sequence=sequence)).error_code

    refused = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert [send("a", 0), send("b", 0)] == [0, 0]
    host.isolate("a")
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert [send("b", 5), send("a", 5), send("a", 9)] == [refused, 0, refused]
    host.daemon.kill()
    host.start()
    assert [send("a", 9), send("a", 6)] == [refused, 0]


@pytest.mark.parametrize("reboots", [False, pytest.param(True, marks=full)])
def test_group_does_not_skip_the_next_records_of_a_lost_log(host, reboots):
    commit(host.address, "g", {"in": 100})
    host.isolate("in")
    with connect(host.daemon) as client:
        client.produce("in", batch(10))
    commit(host.address, "g", {"in": 110})
    if reboots:
        host.reboot()
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert transactions.committed_offset(host.address, "in", "g") == host.daemon.partition("in")["log_end"]
    if not reboots:
        assert host.list_gaps() == [("in", 100, 110)]
    assert [row["reason"] for row in host.daemon.status()["unverified"]] == ["lost directory"] * reboots


@pytest.mark.parametrize("is_evicted", [pytest.param(False, marks=full), True])
@pytest.mark.kafka
def test_consumers_reach_the_end_of_a_log_that_ends_with_a_gap(host, is_evicted):
    host.take_live_snapshot()
    with connect(host.daemon) as client:
        client.produce("in", batch(10))
    host.roll_back()
    assert len(host.read("in")) == 100
    if is_evicted:
        daemon_ops.copy(host.daemon, roll=True)
        daemon_ops.evict(host.daemon)
        host.kill()
        host.start()
        assert len(host.read("in")) == 100
    assert len(java_consumer.consume(host.address, ["in"], limit_s=3_600).records) == 100


def test_groups_do_not_wait_for_the_members_of_a_snapshot(host):
    """After the reboot, nothing shows which logs are outdated."""
    host.add_cached_topic()
    protocols = "classic", "consumer"
    with ExitStack() as members:
        for protocol in protocols:
            config = {"bootstrap.servers": host.address, "group.id": protocol, "group.protocol": protocol}
            consumer = confluent_kafka.Consumer(config | {"auto.offset.reset": "earliest"})
            members.callback(consumer.close)
            consumer.subscribe(["in"])
            assert consumer.poll(WAIT_S).offset() == 0
        host.take_live_snapshot()
    host.reboot()
    host.roll_back()
    with connect(host.daemon) as client:
        states = {group.group_id: group.group_state for group in client.call(ApiKey.LIST_GROUPS, 4).groups}
    assert states == dict.fromkeys(protocols, "Empty")

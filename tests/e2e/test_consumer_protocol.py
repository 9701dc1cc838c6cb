"""The consumer group protocol (KIP-848) with a real client, including a daemon crash during a rebalance."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from kit.servers.daemon import Daemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]

TOPIC, PARTITIONS, RECORDS = "shared", 6, 600
SETS = ("--set", "group.consumer.heartbeat.interval.ms=200ms")


@pytest.fixture
def tierd(tmp_path: Path) -> Iterator[Daemon]:
    with running(tmp_path / "data", None, *SETS) as daemon:
        admin = AdminClient({"bootstrap.servers": daemon.address})
        for future in admin.create_topics([NewTopic(TOPIC, PARTITIONS)]).values():
            future.result(30)
        yield daemon
        assert daemon.stop() == 0


class Member:
    """A consumer that takes part in the group whenever it is polled."""

    def __init__(self, tierd: Daemon, **config: Any) -> None:
        self.received: list[tuple[int, int]] = []
        self._consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": tierd.address,
                "group.id": "g",
                "group.protocol": "consumer",
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
                "reconnect.backoff.max.ms": 200,
                **config,
            }
        )
        self._consumer.subscribe([TOPIC])

    def poll(self) -> None:
        message = self._consumer.poll(0.05)
        if message is not None and message.error() is None:
            partition, offset = message.partition(), message.offset()
            assert partition is not None
            assert offset is not None
            self.received.append((partition, offset))

    def assigned(self) -> set[int]:
        return {place.partition for place in self._consumer.assignment()}

    def commit(self) -> None:
        self._consumer.commit(asynchronous=False)

    def close(self) -> None:
        self._consumer.close()


def wait_until_balanced(*members: Member) -> None:
    """Poll until all partitions are assigned and evenly distributed."""
    while True:
        shares = [member.assigned() for member in members]
        if len(frozenset().union(*shares)) == PARTITIONS and max(map(len, shares)) == PARTITIONS // len(members):
            return
        for member in members:
            member.poll()


def produce(tierd: Daemon) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": tierd.address, "acks": "all"})
    for number in range(RECORDS):
        producer.produce(TOPIC, str(number), partition=number % PARTITIONS)
    assert producer.flush(60) == 0


def test_rebalance_survives_a_kill_and_a_member_leaving(tierd: Daemon) -> None:
    first = Member(tierd, **{"client.id": "one"})
    wait_until_balanced(first)
    second = Member(tierd, **{"client.id": "two"})
    while len(first.assigned()) == PARTITIONS and not second.assigned():
        first.poll()
        second.poll()
    tierd.kill()
    tierd.start()
    wait_until_balanced(first, second)
    produce(tierd)
    while len(first.received) + len(second.received) < RECORDS:
        first.poll()
        second.poll()
    assert len(set(first.received + second.received)) == len(first.received) + len(second.received), (
        "nothing is read twice"
    )
    assert {len(member.received) for member in (first, second)} == {RECORDS // 2}
    first.commit()
    second.commit()
    second.close()
    wait_until_balanced(first)
    first.close()
    late = Member(tierd)
    wait_until_balanced(late)
    produce(tierd)
    while len(late.received) < RECORDS:
        late.poll()
    assert {offset >= RECORDS // PARTITIONS for _, offset in late.received} == {True}, (
        "it resumes from the committed offsets"
    )
    late.close()


def test_group_can_switch_between_both_protocols(tierd: Daemon) -> None:
    produce(tierd)
    for protocol in ("classic", "consumer", "classic"):
        member = Member(tierd, **{"group.protocol": protocol})
        wait_until_balanced(member)
        while not member.received:
            member.poll()
        member.commit()
        member.close()

"""Randomized simulation of a KIP-848 group with lost responses, expired members and growing topics."""

import random

import pytest

from kit.seeds import seeds
from tierd.base.ids import Uuid
from tierd.broker.common.ports import ApiError, TopicLayout
from tierd.broker.groups.consumer.records import ConsumerReplay, diff_records
from tierd.broker.groups.consumer.state_machine import (
    JOINING,
    NO_PARTITIONS,
    ConsumerState,
    Heartbeat,
    PartitionSet,
    apply_heartbeat,
    apply_leave,
    remove_members,
)
from tierd.protocol.codes import ErrorCode

TOPICS = ("t0", "t1", "t2")


def nothing(pattern: str) -> frozenset[str]:
    """Resolve no regex: these members subscribe by name."""
    return frozenset()


class Simulation:
    """The group, the topics, and the partitions that each member actually consumes."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.state = ConsumerState()
        self.partitions = {"t0": 4, "t1": 7}
        self.reading: dict[str, PartitionSet] = {}
        self.epochs: dict[str, int] = {}
        self.subscribed: dict[str, frozenset[str]] = {}
        self.replay = ConsumerReplay()
        self.refusals: set[ErrorCode] = set()
        self._count = 0

    def layout(self, topic: str) -> TopicLayout | None:
        count = self.partitions.get(topic)
        return None if count is None else TopicLayout(Uuid(topic.encode().ljust(16, b".")), count)

    def become(self, state: ConsumerState) -> None:
        for key, value in diff_records("g", self.state, state):
            self.replay.apply(key, value, "log")
        self.state = state
        assert self.replay.groups["g"] == state, "replaying the log gives the same state"

    def heartbeat(self, member_id: str, *, lose_answer: bool = False) -> None:
        """Report the member's partitions and apply the response."""
        epoch = self.epochs[member_id]
        topics = self.subscribed[member_id] if epoch == JOINING else None
        owned = NO_PARTITIONS if epoch == JOINING else self.reading[member_id]
        asked = Heartbeat(member_id=member_id, epoch=epoch, topics=topics, owned=owned, rebalance_timeout_ms=1000)
        try:
            self.become(apply_heartbeat(self.state, asked, self.layout, nothing, max_members=100, refresh=True))
        except ApiError as error:
            self.refusals.add(error.code)
            self.reading[member_id], self.epochs[member_id] = NO_PARTITIONS, JOINING
            return
        if not lose_answer:
            member = self.state.members[member_id]
            self.epochs[member_id], self.reading[member_id] = member.epoch, member.assigned
        self.check()

    def check(self) -> None:
        """Check that no two current members consume the same partition."""
        known = [places for member_id, places in self.reading.items() if member_id in self.state.members]
        assert sum(map(len, known)) == len(frozenset().union(*known))

    def join(self) -> None:
        self._count += 1
        member_id = f"m{self._count}"
        self.reading[member_id], self.epochs[member_id] = NO_PARTITIONS, JOINING
        self.subscribed[member_id] = frozenset(self.random.sample(TOPICS, self.random.randint(1, 3)))
        self.heartbeat(member_id)

    def leave(self, member_id: str) -> None:
        self.reading[member_id] = NO_PARTITIONS
        if member_id in self.state.members:
            self.become(apply_leave(self.state, Heartbeat(member_id=member_id, epoch=-1)))
        self.forget(member_id)

    def forget(self, member_id: str) -> None:
        del self.reading[member_id], self.epochs[member_id], self.subscribed[member_id]

    def step(self) -> None:
        known = sorted(self.epochs)
        what = self.random.random()
        if not known or (what < 0.06 and len(known) < 8):
            self.join()
        elif what < 0.09:
            self.leave(self.random.choice(known))
        elif what < 0.12:
            member_id = self.random.choice(known)
            if member_id in self.state.members:
                # its session expired, and it stops consuming by itself
                self.become(remove_members(self.state, {member_id}))
                self.reading[member_id] = NO_PARTITIONS
        elif what < 0.15:
            topic = self.random.choice(TOPICS)
            self.partitions[topic] = self.partitions.get(topic, 0) + self.random.randint(1, 3)
        elif what < 0.20:
            self.heartbeat(self.random.choice(known), lose_answer=True)
        else:
            self.heartbeat(self.random.choice(known))

    def settle(self) -> None:
        for _ in range(12):
            for member_id in sorted(self.epochs):
                self.heartbeat(member_id)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60, in_ci=20))
def test_partitions_never_have_two_owners_and_all_get_assigned(seed: int) -> None:
    simulation = Simulation(seed)
    for _ in range(150):
        simulation.step()
    simulation.settle()
    assert simulation.refusals <= {ErrorCode.FENCED_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID}
    assert simulation.state.name == ("Stable" if simulation.epochs else "Empty")
    wanted = {
        (layout.topic_id, n)
        for topic in frozenset().union(*simulation.subscribed.values())
        if (layout := simulation.layout(topic)) is not None
        for n in range(layout.partitions)
    }
    assert frozenset().union(*simulation.reading.values()) == wanted
    for member_id, member in simulation.state.members.items():
        assert (member.epoch, member.assigned) == (simulation.state.epoch, simulation.reading[member_id])

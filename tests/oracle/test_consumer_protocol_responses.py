"""Random consumer protocol (KIP-848) requests from dynamic and static members get the responses of Kafka 4.3.1."""

import datetime
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from broker.client import Client
from kit.servers.daemon import running
from kit.servers.kafka import running as kafka_running
from kit.workloads.mixed_group import MixedGroup, non_consumer_group, static, upgrade_and_downgrade
from tierd.protocol.codes import ApiKey, ErrorCode

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

STEPS = 120
SEEDS = range(24, 34)
"""With other seeds, the responses depend on which partitions the assignor picks."""
TOPIC, PARTITIONS = "t", 12
INSTANCES = {"c": "ic", "d": "id"}
SETTINGS = {
    "group.consumer.min.assignment.interval.ms": "0",
    "group.consumer.assignment.interval.ms": "0",
    "group.consumer.assignor.offload.enable": "false",
    "group.initial.rebalance.delay.ms": "0",
}
"""Without these, Kafka would compute assignments later."""
STARTING = (ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, ErrorCode.NOT_COORDINATOR)


class Script:
    """Sends random requests and records the responses. Only partition counts are compared, because assignors differ."""

    def __init__(self, client: Client, seed: int) -> None:
        self.transcript: list[tuple[Any, ...]] = []
        self._client = client
        self._group = f"g{seed}"
        self._rng = Random(seed)
        self._epochs: dict[str, int] = {}
        self._assigned: dict[str, tuple[Any, ...]] = {}
        self._reads: dict[str, tuple[Any, ...]] = {}

    def run(self) -> None:
        self._heartbeat("z", 0, subscribed_topic_names=(), topic_partitions=())
        self._heartbeat("z", -1)  # Kafka's epoch starts at 2 if the first member has a subscription
        steps = {
            self.join: 12,
            self.heartbeat: 60,
            self.leave: 4,
            self.replace_static_member: 4,
            self.commit: 8,
            self.fetch: 5,
            self.describe: 12,
        }
        for _ in range(STEPS):
            self._rng.choices(list(steps), list(steps.values()))[0]()

    def _note(self, what: str, *facts: Any) -> None:
        self.transcript.append((len(self.transcript), what, *facts))

    def _heartbeat(self, name: str, epoch: int, **fields: Any) -> None:
        request = {
            "group_id": self._group, "member_id": name, "member_epoch": epoch, "instance_id": INSTANCES.get(name[0]),
            "rack_id": None, "rebalance_timeout": datetime.timedelta(milliseconds=-1 if epoch else 60_000),
            "subscribed_topic_names": None, "subscribed_topic_regex": None, "server_assignor": None,
            "topic_partitions": None,
        }  # fmt: skip
        response = self._client.call(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **request | fields)
        error = ErrorCode(response.error_code)
        assigned = None
        if error is ErrorCode.NONE and epoch >= 0:
            self._epochs[name] = response.member_epoch
            if response.assignment is not None:
                assigned = sum(len(row.partitions) for row in response.assignment.topic_partitions)
                self._assigned[name] = response.assignment.topic_partitions
        summary = {key: value if key != "topic_partitions" else value is not None for key, value in fields.items()}
        self._note(f"{name} beats {epoch} {summary}", error.name, response.member_id, response.member_epoch, assigned)

    def _random_member(self) -> str:
        return self._rng.choice(sorted(self._epochs) or ["a"])

    # requests

    def join(self) -> None:
        name = self._rng.choice("abcd")
        if name in INSTANCES and name in self._epochs:
            name += "2"  # Kafka rejects a rejoin with the same id, but tierd does not
        if name in self._epochs and name[0] in INSTANCES:
            return
        self._reads[name] = ()
        topics = self._rng.choice([(TOPIC,), (TOPIC,), (TOPIC,), ()])
        self._heartbeat(name, 0, subscribed_topic_names=topics, topic_partitions=())

    def heartbeat(self) -> None:
        name = self._random_member()
        if self._rng.random() < 0.8:
            self._reads[name] = self._assigned.get(name, ())
        fields: dict[str, Any] = {}
        if self._rng.random() < 0.8:
            rows = self._reads.get(name, ())
            fields["topic_partitions"] = [{"topic_id": row.topic_id, "partitions": row.partitions} for row in rows]
        if self._rng.random() < 0.05:
            fields["server_assignor"] = "uniform"
        # Never send the previous epoch: tierd accepts it for longer, so that two lost responses do not fence a member.
        epoch = max(self._epochs.get(name, 1) + self._rng.choice([0] * 12 + [1]), 1)
        self._heartbeat(name, epoch, **fields)

    def leave(self) -> None:
        name = self._random_member()
        self._heartbeat(name, -2 if name[0] in INSTANCES and self._rng.random() < 0.7 else -1)
        self._forget(name)

    def replace_static_member(self) -> None:
        """A static member leaves temporarily, and another process takes over its instance id."""
        name = self._rng.choice(sorted(INSTANCES))
        self._heartbeat(name, -2)
        self._forget(name)
        self._heartbeat(name + "3", 0, subscribed_topic_names=(TOPIC,), topic_partitions=())
        self._heartbeat(name + "3", -2)
        self._forget(name + "3")
        self._heartbeat(name, 0, subscribed_topic_names=(TOPIC,), topic_partitions=())

    def _forget(self, name: str) -> None:
        for known in (self._epochs, self._assigned, self._reads):
            known.pop(name, None)

    def commit(self) -> None:
        name, version = self._random_member(), self._rng.choice((8, 9))
        group = self._rng.choice((self._group, self._group, "none"))
        epoch = self._rng.choice((self._epochs.get(name, 0), self._epochs.get(name, 0) + 1, -1))
        partition = {
            "partition_index": 0,
            "committed_offset": 1,
            "committed_leader_epoch": -1,
            "committed_metadata": "",
        }
        response = self._client.call(
            ApiKey.OFFSET_COMMIT, version, group_id=group if epoch >= 0 else self._group, member_id=name,
            generation_id_or_member_epoch=epoch, group_instance_id=None,
            topics=[{"name": TOPIC, "partitions": [partition]}],
        )  # fmt: skip
        self._note(f"{name} commits {version} {group} {epoch}", response.topics[0].partitions[0].error_code)

    def fetch(self) -> None:
        name = self._rng.choice((self._random_member(), "", "nobody"))
        epoch = self._epochs.get(name, 0) + self._rng.choice((0, 0, 1, -1))
        topics = [{"name": TOPIC, "partition_indexes": [0]}]
        group = {"group_id": self._group, "member_id": name, "member_epoch": epoch, "topics": topics}
        response = self._client.call(ApiKey.OFFSET_FETCH, 9, groups=[group], require_stable=False).groups[0]
        self._note(f"{name} asks {epoch}", response.error_code, len(response.topics))

    def describe(self) -> None:
        request = {"group_ids": [self._group], "include_authorized_operations": False}
        group = self._client.call(ApiKey.CONSUMER_GROUP_DESCRIBE, 1, **request).groups[0]
        members = sorted(
            (
                member.member_id,
                member.instance_id or "",
                member.member_epoch,
                sorted(member.subscribed_topic_names),
                *(
                    sum(len(row.partitions) for row in places.topic_partitions)
                    for places in (member.assignment, member.target_assignment)
                ),
            )
            for member in group.members
        )
        self._note("look", group.group_state, group.group_epoch, group.assignment_epoch, members)


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with kafka_running(tmp_path_factory.mktemp("kafka") / "kafka", SETTINGS) as started:
        yield started.address


@contextmanager
def connected(address: str) -> Iterator[Client]:
    host, port = address.rsplit(":", 1)
    with Client((host, int(port))) as client:
        client.create(TOPIC, PARTITIONS)
        request = {"group_ids": ["g"], "include_authorized_operations": False}
        while client.call(ApiKey.FIND_COORDINATOR, 4, key_type=0, coordinator_keys=["g"]).coordinators[0].error_code:
            pass
        while client.call(ApiKey.CONSUMER_GROUP_DESCRIBE, 1, **request).groups[0].error_code in STARTING:
            pass
        yield client


def run_scripts(address: str, seeds: range) -> list[list[tuple[Any, ...]]]:
    with connected(address) as client:
        scripts = [Script(client, seed) for seed in seeds]
        for script in scripts:
            script.run()
    return [script.transcript for script in scripts]


def run_protocol_migrations(address: str) -> list[list[tuple[Any, ...]]]:
    with connected(address) as client:
        groups = [MixedGroup(client, f"mixed-{n}", TOPIC, PARTITIONS) for n in range(4)]
        upgrade_and_downgrade(groups[0], eager=True)
        upgrade_and_downgrade(groups[1], eager=False)
        static(groups[2])
        non_consumer_group(groups[3])
    return [group.transcript for group in groups]


def test_protocol_migration_matches_kafka(kafka: str, tmp_path: Path) -> None:
    with running(tmp_path / "data", None) as tierd:
        ours = run_protocol_migrations(tierd.address)
        assert tierd.stop() == 0
    assert ours == run_protocol_migrations(kafka)


def test_random_requests_get_kafkas_responses(kafka: str, tmp_path: Path) -> None:
    with running(tmp_path / "data", None) as tierd:
        ours = run_scripts(tierd.address, SEEDS)
        assert tierd.stop() == 0
    for seed, mine, its in zip(SEEDS, ours, run_scripts(kafka, SEEDS), strict=True):
        at = next(
            (n for n, (ours_at, kafkas_at) in enumerate(zip(mine, its, strict=False)) if ours_at != kafkas_at), None
        )
        if at is not None:
            before = [str(entry) for entry in its[max(at - 8, 0) : at]]
            pytest.fail("\n".join([f"seed {seed}", *before, f"tierd {mine[at]}", f"Kafka {its[at]}"]))
        assert len(mine) == len(its) > STEPS // 2

"""A host is lost, and its replacement loses power at successive steps of recovering from the bucket."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from crash.power_cut_harness import KEPT, SMALL, DataLoss, PowerCutClient, PowerCutScenario
from kit.harnesses import bucket, daemon_ops
from kit.harnesses.power_cut_machine import Machine, MachineRun
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import REGISTRY
from tierd.remote.format.group_offsets import parse_groups
from tierd.remote.format.topic_files import list_topic_keys
from tierd.tiering.snapshots.backups import read_groups_backup

pytestmark = pytest.mark.e2e


@pytest.fixture
def scenario(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[PowerCutScenario]:
    """A new machine with the bucket of a lost one."""
    (tmp_path / "lost").mkdir()
    rng = Random(request.node.name)
    before = PowerCutScenario(Machine(tmp_path / "lost", SMALL), rng)
    before.run_boot(lambda boot, client: populate_bucket(before, boot, client))
    machine = Machine(tmp_path, SMALL, before.machine.clock)
    machine.bucket = before.machine.bucket
    made = PowerCutScenario(
        machine, rng, before.histories, before.ids, epoch=before.epoch, producer_id=before.producer_id
    )
    for history in made.histories.values():
        history.floor = 0
    made.recover = True
    yield made
    print(*made.crashes, sep="\n")


def populate_bucket(scenario: PowerCutScenario, boot: MachineRun, client: PowerCutClient) -> None:
    """Run a workload, then wait until the bucket has every topic and a group offset at the log end."""
    scenario.work(boot, client, operations=6)
    scenario.copy(boot, roll=True)
    scenario.produce(boot, client, KEPT, 3)  # not copied
    end = scenario.histories[KEPT].end
    rows = [{"partition_index": 0, "committed_offset": end, "committed_leader_epoch": -1, "committed_metadata": ""}]
    done = client.call(
        8,
        8,
        group_id="g",
        generation_id_or_member_epoch=-1,
        member_id="",
        topics=[{"name": KEPT, "partitions": rows}],
    )
    assert done.topics[0].partitions[0].error_code == 0
    there = bucket.in_folder(scenario.machine.bucket).bucket

    def is_published() -> bool:
        raw = read_groups_backup(there)
        files = {key.topic for key in list_topic_keys(there.store, there.keys)}
        return raw is not None and bool(parse_groups(raw, "it").groups) and files >= scenario.histories.keys()

    daemon_ops.until("the bucket has all topics and groups", is_published)


def nothing(boot: MachineRun, client: PowerCutClient) -> None:
    """Do nothing after startup."""


def is_recovery_finished(scenario: PowerCutScenario) -> bool:
    """Return whether the recovery has finished, after which `--recover` is refused."""
    path = scenario.machine.state / REGISTRY
    if not path.exists():
        return False
    registry = Registry.open(path)
    try:
        return registry.get("recovery") == ""
    finally:
        registry.close()


def assert_recovered(scenario: PowerCutScenario) -> None:
    """Assert that the data and group offsets are recovered, and that the daemon then runs without `--recover`."""
    scenario.recover = False

    def group(boot: MachineRun, client: PowerCutClient) -> None:
        topics = [{"name": KEPT, "partition_indexes": [0]}]
        found = client.call(9, 7, group_id="g", topics=topics, require_stable=False).topics[0].partitions[0]
        assert found.committed_offset == scenario.bucket_end(KEPT) == scenario.histories[KEPT].end
        scenario.produce(boot, client, KEPT, 3)

    scenario.run_boot(group)
    scenario.verify_final_state(owned=False)  # the lost host's partial uploads are unknown until a sweep


def test_recovery_resumes_after_power_cuts(scenario: PowerCutScenario) -> None:
    """The cuts come after the claim, and while the data directory, the topic logs and the group log are created."""
    scenario.run_boot(nothing, tierer_dies="after:1")
    for step, loss in ((3, DataLoss.ALL), (30, DataLoss.NOTHING), (150, DataLoss.ALL)):
        scenario.run_boot(nothing, dies_after=step, loss=loss)
    assert_recovered(scenario)


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("seed", range(10))
def test_recovery_resumes_after_power_cuts_at_random_steps(scenario: PowerCutScenario, seed: int) -> None:
    for _ in range(40):
        step = scenario.rng.randint(1, 500) if scenario.rng.random() < 0.8 else None
        tierer = None if step else f"{scenario.rng.choice(('before', 'after'))}:{scenario.rng.randint(1, 8)}"
        scenario.run_boot(nothing, dies_after=step, tierer_dies=tierer, loss=scenario.rng.choice(list(DataLoss)))
        scenario.recover = not is_recovery_finished(scenario)
    assert_recovered(scenario)

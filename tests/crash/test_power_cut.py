"""Repeated power cuts of a whole daemon, each losing what was not fsynced and followed by more writes.

After every boot, nothing that was acknowledged or found by an earlier boot is lost or changed, no uploaded offset
is reassigned, and the bucket and the local log form one history without a gap.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from crash.power_cut_harness import CHANGES, KEPT, SMALL, STEPS, DataLoss, PowerCutClient, PowerCutScenario
from kit.harnesses.power_cut_machine import Machine, MachineRun

pytestmark = pytest.mark.e2e


@pytest.fixture
def scenario(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[PowerCutScenario]:
    made = PowerCutScenario(Machine(tmp_path, SMALL), Random(request.node.name))
    yield made
    print(*made.crashes, sep="\n")


def test_power_cut_at_random_disk_steps(scenario: PowerCutScenario) -> None:
    for part in range(10):  # one cut in each tenth of the steps
        scenario.run_boot(scenario.work, dies_after=scenario.rng.randint(part * STEPS // 10, (part + 1) * STEPS // 10))
    scenario.verify_final_state()


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("loss", [DataLoss.ALL, DataLoss.NOTHING])
def test_power_cut_at_each_broker_step_of_upload_and_eviction(
    scenario: PowerCutScenario, loss: DataLoss, report_figure: Callable[[str], None]
) -> None:
    """The tierer's steps are covered by test_every_step.py."""
    step, through = 0, False

    def work(boot: MachineRun, client: PowerCutClient) -> None:
        nonlocal through
        for counted in (False, True):  # first finish what the last cut interrupted, so that the steps are repeatable
            scenario.produce(boot, client, KEPT, 1)
            boot.disk.dies_at = boot.disk.steps + step if counted else None
            scenario.copy(boot, roll=True)
            boot.run_command("evict")
        through = True

    scenario.run_boot(lambda _, client: scenario.create(client, KEPT, {"file.delete.delay.ms": "0"}))
    while not through:
        step += 1
        scenario.run_boot(work, loss=loss)
    scenario.verify_final_state()
    assert step > 10
    report_figure(f"roll, copy, evict: a cut that loses {loss.name.lower()} at each of the broker's {step - 1} steps")


def test_power_cut_around_each_bucket_write(scenario: PowerCutScenario) -> None:
    def work(boot: MachineRun, client: PowerCutClient) -> None:
        scenario.work(boot, client)
        scenario.copy_more(boot, client)
        pytest.fail("the tierer survived the bucket write at which it should have died")

    for number in range(1, 9):
        when = scenario.rng.choice(("before", "after"))
        scenario.run_boot(work, tierer_dies=f"{when}:{number}", loss=scenario.rng.choice((DataLoss.ALL, DataLoss.SOME)))
    scenario.verify_final_state()


def test_boot_with_a_stale_or_missing_catalog(scenario: PowerCutScenario) -> None:
    for number in range(4):
        scenario.run_boot(scenario.save_and_copy)
        scenario.machine.restore_catalog(None if number == 2 else scenario.backup_path)
    scenario.verify_final_state(owned=False)


def test_boot_with_a_data_directory_behind_the_bucket(scenario: PowerCutScenario) -> None:
    scenario.run_boot(lambda boot, client: scenario.work(boot, client, operations=5))
    scenario.machine.save_data(scenario.backup_path)
    scenario.run_boot(scenario.copy_more)
    scenario.restore_old_data()
    for step in (12, 20, 28):
        scenario.run_boot(scenario.work, dies_after=step)
    scenario.verify_final_state()


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("machine", range(4))
@pytest.mark.parametrize("seed", range(20))
def test_random_mix_of_power_cuts_and_stale_state(scenario: PowerCutScenario, seed: int, machine: int) -> None:
    """A hundred cuts of varying kinds per seed, with stale catalogs. They are spread over four machines, because every
    boot reads all data."""
    rng, untouched = scenario.rng, True

    def work(boot: MachineRun, client: PowerCutClient) -> None:
        scenario.work(boot, client, operations=15)  # more steps and changes than a cut ever waits for

    for _ in range(25):
        kind = rng.random()
        disk = rng.randint(1, STEPS * 2) if kind < 0.6 else None
        tierer = f"{rng.choice(('before', 'after'))}:{rng.randint(1, 2 * CHANGES)}" if 0.4 < kind < 0.9 else None
        workload = rng.choice((work, work, scenario.save_and_copy))
        scenario.run_boot(workload, dies_after=disk, tierer_dies=tierer, loss=rng.choice(list(DataLoss)))
        if workload == scenario.save_and_copy and rng.random() < 0.7:
            scenario.machine.restore_catalog(
                rng.choice((None, scenario.backup_path)) if scenario.backup_path.exists() else None
            )
            untouched = False
    scenario.verify_final_state(owned=untouched)

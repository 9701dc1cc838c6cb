"""Repeated power cuts of a whole daemon, each losing what was not fsynced and followed by more writes.

After every boot, nothing that was uploaded, flushed or found by an earlier boot is lost or changed, no uploaded offset
is reassigned, and the bucket and the local log form one history without a gap.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from crash.power_cut_harness import CHANGES, KEPT, SMALL, STEPS, Loses, Wire, World
from kit.harnesses.power_cut_machine import Machine, MachineRun

pytestmark = pytest.mark.e2e


@pytest.fixture
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[World]:
    made = World(Machine(tmp_path, SMALL), Random(request.node.name))
    yield made
    print(*made.crashes, sep="\n")


def test_power_cut_at_random_disk_steps(world: World) -> None:
    for part in range(10):  # one cut in each tenth of the steps
        world.run_boot(world.work, dies_after=world.rng.randint(part * STEPS // 10, (part + 1) * STEPS // 10))
    world.verify_final_state()


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("loses", [Loses.ALL, Loses.NOTHING])
def test_power_cut_at_each_broker_step_of_upload_and_eviction(
    world: World, loses: Loses, figure: Callable[[str], None]
) -> None:
    """The tierer's steps are covered by test_every_step.py."""
    step, through = 0, False

    def work(life: MachineRun, client: Wire) -> None:
        nonlocal through
        for counted in (False, True):  # first finish what the last cut interrupted, so that the steps are repeatable
            world.produce(life, client, KEPT, 1)
            life.disk.dies_at = life.disk.steps + step if counted else None
            world.copy(life, roll=True)
            life.verb("evict")
        through = True

    world.run_boot(lambda _, client: world.create(client, KEPT, {"file.delete.delay.ms": "0"}))
    while not through:
        step += 1
        world.run_boot(work, loses=loses)
    world.verify_final_state()
    assert step > 10
    figure(f"roll, copy, evict: a cut that loses {loses.name.lower()} at each of the broker's {step - 1} steps")


def test_power_cut_around_each_bucket_write(world: World) -> None:
    def work(life: MachineRun, client: Wire) -> None:
        world.work(life, client)
        world.copy_more(life, client)
        pytest.fail("the tierer survived the bucket write at which it should have died")

    for number in range(1, 9):
        when = world.rng.choice(("before", "after"))
        world.run_boot(work, tierer_dies=f"{when}:{number}", loses=world.rng.choice((Loses.ALL, Loses.SOME)))
    world.verify_final_state()


def test_boot_with_a_stale_or_missing_catalog(world: World) -> None:
    for number in range(4):
        world.run_boot(world.save_and_copy)
        world.machine.restore_catalog(None if number == 2 else world.older)
    world.verify_final_state(owned=False)


def test_boot_with_a_data_directory_behind_the_bucket(world: World) -> None:
    world.run_boot(lambda life, client: world.work(life, client, operations=5))
    world.machine.save_data(world.older)
    world.run_boot(world.copy_more)
    world.fall_behind()
    for step in (12, 20, 28):
        world.run_boot(world.work, dies_after=step)
    world.verify_final_state()


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("machine", range(4))
@pytest.mark.parametrize("seed", range(20))
def test_random_mix_of_power_cuts_and_stale_state(world: World, seed: int, machine: int) -> None:
    """A hundred cuts of varying kinds per seed, with stale catalogs. They are spread over four machines, because every
    boot reads all data."""
    rng, untouched = world.rng, True

    def work(life: MachineRun, client: Wire) -> None:
        world.work(life, client, operations=15)  # more steps and changes than a cut ever waits for

    for _ in range(25):
        kind = rng.random()
        disk = rng.randint(1, STEPS * 2) if kind < 0.6 else None
        tierer = f"{rng.choice(('before', 'after'))}:{rng.randint(1, 2 * CHANGES)}" if 0.4 < kind < 0.9 else None
        workload = rng.choice((work, work, world.save_and_copy))
        world.run_boot(workload, dies_after=disk, tierer_dies=tierer, loses=rng.choice(list(Loses)))
        if workload == world.save_and_copy and rng.random() < 0.7:
            world.machine.restore_catalog(rng.choice((None, world.older)) if world.older.exists() else None)
            untouched = False
    world.verify_final_state(owned=untouched)

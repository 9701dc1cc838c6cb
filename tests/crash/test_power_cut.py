"""The power of a whole tierd is cut, again and again, and everything that was not fsynced is gone. Then new produce.

What must hold at every boot: nothing that the bucket has, that was flushed, or that an earlier boot found is lost or
changed; no offset that the bucket has is given out again; bucket and log together are one history without a hole.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from crash.world import CHANGES, KEPT, SMALL, STEPS, Loses, Wire, World
from kit.machine import Life, Machine

pytestmark = pytest.mark.e2e


@pytest.fixture
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[World]:
    made = World(Machine(tmp_path, SMALL), Random(request.node.name))
    yield made
    print(*made.told, sep="\n")


def test_at_disk_steps(world: World) -> None:
    for part in range(10):  # one cut in each tenth of the steps
        world.live(world.work, dies_after=world.dice.randint(part * STEPS // 10, (part + 1) * STEPS // 10))
    world.reckon()


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("loses", [Loses.ALL, Loses.NOTHING])
def test_at_each_disk_step_of_a_copy_and_its_eviction(
    world: World, loses: Loses, figure: Callable[[str], None]
) -> None:
    """The broker's part of them; the tierer's is in test_every_step.py."""
    step, through = 0, False

    def work(life: Life, client: Wire) -> None:
        nonlocal through
        for counted in (False, True):  # first what the last cut has left, so that the same steps follow each time
            world.produce(life, client, KEPT, 1)
            life.disk.dies_at = life.disk.steps + step if counted else None
            world.copy(life, roll=True)
            life.verb("evict")
        through = True

    world.live(lambda _, client: world.create(client, KEPT, {"file.delete.delay.ms": "0"}))
    while not through:
        step += 1
        world.live(work, loses=loses)
    world.reckon()
    assert step > 10
    figure(f"roll, copy, evict: a cut that loses {loses.name.lower()} at each of the broker's {step - 1} steps")


def test_at_changes_of_the_bucket(world: World) -> None:
    def work(life: Life, client: Wire) -> None:
        world.work(life, client)
        world.copy_more(life, client)
        pytest.fail("the tierer has outlived its last change")

    for number in range(1, 9):
        when = world.dice.choice(("before", "after"))
        world.live(work, tierer_dies=f"{when}:{number}", loses=world.dice.choice((Loses.ALL, Loses.SOME)))
    world.reckon()


def test_with_an_older_catalog_or_none(world: World) -> None:
    for number in range(4):
        world.live(world.save_and_copy)
        world.machine.restore_catalog(None if number == 2 else world.older)
    world.reckon(owned=False)


def test_when_the_disk_falls_behind_the_bucket(world: World) -> None:
    world.live(lambda life, client: world.work(life, client, deeds=5))
    world.machine.save_data(world.older)
    world.live(world.copy_more)
    world.fall_behind()
    for step in (12, 20, 28):
        world.live(world.work, dies_after=step)
    world.reckon()


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("machine", range(4))
@pytest.mark.parametrize("seed", range(20))
def test_anything_at_any_moment(world: World, seed: int, machine: int) -> None:
    """A hundred cuts a seed, each of another kind, and old copies that come back. Every boot reads all that there is,
    so they hit four machines, one after the other."""
    dice, untouched = world.dice, True

    def work(life: Life, client: Wire) -> None:
        world.work(life, client, deeds=15)  # more steps and changes than a cut ever waits for

    for _ in range(25):
        kind = dice.random()
        disk = dice.randint(1, STEPS * 2) if kind < 0.6 else None
        tierer = f"{dice.choice(('before', 'after'))}:{dice.randint(1, 2 * CHANGES)}" if 0.4 < kind < 0.9 else None
        deeds = dice.choice((work, work, world.save_and_copy))
        world.live(deeds, dies_after=disk, tierer_dies=tierer, loses=dice.choice(list(Loses)))
        if deeds == world.save_and_copy and dice.random() < 0.7:
            world.machine.restore_catalog(dice.choice((None, world.older)) if world.older.exists() else None)
            untouched = False
    world.reckon(owned=untouched)

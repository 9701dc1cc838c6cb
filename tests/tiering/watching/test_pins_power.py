"""The power goes at every step of pinning and of letting go."""

import itertools
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from kit.model_disk import ModelDisk, PowerCut
from kit.watched import Watched, stock_of
from tierd.storage.format.file_names import Suffix, log_file, segment_file
from tierd.tiering.watch.pin_store import PinStore
from tierd.tiering.watch.replicas import Replica

CHANCES = (None, Random(1), Random(2))


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = Watched(tmp_path_factory.mktemp("broker"))
    made.write(40)
    return made.root


def cut_everywhere(broker: Path, tmp_path: Path, work: Callable[[PinStore, Replica], None]) -> list[Watched]:
    """What is there after a power cut at each step of *work*, the last one behind its end."""
    found: list[Watched] = []
    for dies_at in itertools.count(1):
        for i, chance in enumerate(CHANCES):
            root = tmp_path / f"{dies_at}-{i}" / "here"
            shutil.copytree(broker, root)
            watched = Watched(root)
            disk = ModelDisk(root)
            replica = watched.look()
            pins = watched.pins(disk)
            disk.power_on(dies_at)
            try:
                work(pins, replica)
                ended = True
            except PowerCut:
                ended = False
            disk.lose_unsynced(chance)
            found.append(watched)
        if ended:
            return found
    raise AssertionError


def test_pinned_is_pinned(broker: Path, tmp_path: Path) -> None:
    """Kafka deletes as soon as `pin` has returned; after a cut before that, the next start pins what is missing."""

    def work(pins: PinStore, replica: Replica) -> None:
        pins.pin(replica)
        for base in replica.bases[:-1]:
            for suffix in Suffix:
                if (path := replica.directory / segment_file(base, suffix)).exists():
                    pins.disk.unlink(path)

    before = Watched(broker).look()
    contents = {base: (before.directory / log_file(base)).read_bytes() for base in before.bases[:-1]}
    assert len(contents) > 1
    for watched in cut_everywhere(broker, tmp_path, work):
        pins = watched.pins()
        pins.pin(watched.look())
        stock = stock_of(pins)
        assert {one.base: (stock.directory / log_file(one.base)).read_bytes() for one in stock.closed} == contents
        assert [one.next_base for one in stock.closed] == list(before.bases[1:])
        assert not list(watched.pin_dir.rglob("*.tmp"))


def test_let_go_is_let_go(broker: Path, tmp_path: Path) -> None:
    """What comes back after a cut is whole, and goes the next time."""

    def work(pins: PinStore, replica: Replica) -> None:
        pins.unpin(replica.id, [(0, replica.bases[-1])])

    pinned = tmp_path / "pinned"
    shutil.copytree(broker, pinned)
    Watched(pinned).pins().pin(Watched(pinned).look())
    for watched in cut_everywhere(pinned, tmp_path, work):
        pins, replica = watched.pins(), watched.look()
        if pins.parts:
            stock = stock_of(pins)
            assert {one.base for one in stock.closed} <= set(replica.bases[:-1])
            assert all((stock.directory / log_file(one.base)).stat().st_size == one.size_bytes for one in stock.closed)
        work(pins, replica)
        assert list(watched.pin_dir.iterdir()) == []

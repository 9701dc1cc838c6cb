"""Power failures at every step of pinning and unpinning."""

import itertools
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from kit.builders.watched_log_dir import WatchedLogDir, pinned_segments
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from tierd.storage.format.file_names import Suffix, log_file, segment_file
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.pin_store import PinStore

RNGS = (None, Random(1), Random(2))


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Path:
    created = WatchedLogDir(tmp_path_factory.mktemp("broker"))
    created.write(40)
    return created.root


def fail_at_every_step(broker: Path, tmp_path: Path, work: Callable[[PinStore, Replica], None]) -> list[WatchedLogDir]:
    """Return the state after a power failure at each step of *work*, and after its end."""
    found: list[WatchedLogDir] = []
    for dies_at in itertools.count(1):
        for i, rng in enumerate(RNGS):
            root = tmp_path / f"{dies_at}-{i}" / "here"
            shutil.copytree(broker, root)
            watched = WatchedLogDir(root)
            disk = PowerCutDisk(root)
            replica = watched.scan()
            pins = watched.pins(disk)
            disk.power_on(dies_at)
            try:
                work(pins, replica)
                ended = True
            except PowerCut:
                ended = False
            disk.lose_unsynced(rng)
            found.append(watched)
        if ended:
            return found
    raise AssertionError


@pytest.mark.slow
def test_pins_survive_a_power_failure_at_any_step(broker: Path, tmp_path: Path) -> None:
    """Kafka deletes the files as soon as `pin` returns. After an earlier failure, the next run pins the rest."""

    def work(pins: PinStore, replica: Replica) -> None:
        pins.pin(replica)
        for base in replica.bases[:-1]:
            for suffix in Suffix:
                if (path := replica.directory / segment_file(base, suffix)).exists():
                    pins.disk.unlink(path)

    before = WatchedLogDir(broker).scan()
    contents = {base: (before.directory / log_file(base)).read_bytes() for base in before.bases[:-1]}
    assert len(contents) > 1
    for watched in fail_at_every_step(broker, tmp_path, work):
        pins = watched.pins()
        pins.pin(watched.scan())
        pinned = pinned_segments(pins)
        assert {
            segment.base: (pinned.directory / log_file(segment.base)).read_bytes() for segment in pinned.closed
        } == contents
        assert [segment.next_base for segment in pinned.closed] == list(before.bases[1:])
        assert not list(watched.pin_dir.rglob("*.tmp"))


def test_unpinning_completes_after_a_power_failure_at_any_step(broker: Path, tmp_path: Path) -> None:
    """Pins that reappear after the failure are complete, and the next call removes them."""

    def work(pins: PinStore, replica: Replica) -> None:
        pins.unpin(replica.id, [(0, replica.bases[-1])])

    pinned = tmp_path / "pinned"
    shutil.copytree(broker, pinned)
    WatchedLogDir(pinned).pins().pin(WatchedLogDir(pinned).scan())
    for watched in fail_at_every_step(pinned, tmp_path, work):
        pins, replica = watched.pins(), watched.scan()
        if pins.parts:
            pinned = pinned_segments(pins)
            assert {segment.base for segment in pinned.closed} <= set(replica.bases[:-1])
            assert all(
                (pinned.directory / log_file(segment.base)).stat().st_size == segment.size_bytes
                for segment in pinned.closed
            )
        work(pins, replica)
        assert list(watched.pin_dir.iterdir()) == []

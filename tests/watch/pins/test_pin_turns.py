"""Threads that pin segments take turns, but their fsyncs overlap and a stuck one does not stop the others."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kit.builders.watched_log_dir import WatchedLogDir
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.model.replicas import EndOffsets
from tierd.watch.pins.replica_pinner import PinTurns


def test_turn_is_held_for_links_and_free_during_fsyncs(tmp_path: Path) -> None:
    steps: list[tuple[str, bool]] = []

    class ObservedDisk(PosixDisk):
        def link_new(self, source: Path, target: Path) -> None:
            steps.append(("link", pins.turns._lock.locked()))
            super().link_new(source, target)

        def _fsync(self, path: Path, flags: int) -> None:
            steps.append(("fsync", pins.turns._lock.locked()))

    watched = WatchedLogDir(tmp_path)
    watched.write(30)
    watched.pin_dir.mkdir()
    pins, replica = watched.pins(ObservedDisk()), watched.scan()
    with pins.turns.take():
        pins.pin(replica, (), EndOffsets(high_watermark=10**6, last_stable=10**6, leader_epoch=9))
    assert set(steps) == {("link", True), ("fsync", False)}
    assert steps.count(("fsync", False)) == 5, "the two new folders, the links, and the stable list with its name"
    assert not pins.turns._lock.locked()


def test_thread_runs_out_of_turn_while_another_is_stuck() -> None:
    turns = PinTurns()

    def pin() -> None:
        with turns.take(), turns.give_up():
            pass

    with turns.take(), ThreadPoolExecutor(1) as thread:
        thread.submit(pin).result(timeout=30)
        assert turns._lock.locked(), "the other thread has not released this one's turn"

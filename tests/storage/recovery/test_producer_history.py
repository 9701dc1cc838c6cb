"""Every batch that a client may resend after a shutdown is recognized as a duplicate."""

from pathlib import Path

import pytest

from kit.builders.logs import T0, TP, DataDirectory, batch
from tierd.storage.errors import OutOfOrderSequence
from tierd.storage.log.log import Log
from tierd.storage.recovery import log_loader

COUNT = 3


def append(log: Log, number: int, pid: int = 5) -> tuple[int, bool]:
    done = log.append(batch(COUNT, size=100, producer=(pid, 0, number * COUNT)), now_ms=T0)
    return done.first_offset, done.duplicate


def reopened(data_dir: DataDirectory, epoch: int) -> Log:
    log = data_dir.open().logs[TP]
    log.begin(epoch, 0)
    return log


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("rolled_before", range(6))
def test_five_duplicates_are_detected_after_a_roll_and_restart(rolled_before: int, clean: bool, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    offsets = []
    for number in range(7):
        if number == 7 - rolled_before:
            log.roll()
        offsets.append(append(log, number)[0])
        append(log, number, pid=6)
    directory.close(clean=clean)
    log = reopened(data_dir, 1)
    for number in range(2, 7):
        assert append(log, number) == (offsets[number], True)
    with pytest.raises(OutOfOrderSequence):
        append(log, 1)
    assert append(log, 7) == (log.log_end - COUNT, False)


def test_history_is_restored_across_several_segments_and_restarts(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    offsets = []
    for number in range(5):
        offsets.append(append(log, number)[0])
        log.roll()
        directory.close(clean=number % 2 == 0)
        directory = data_dir.open()
        log = directory.logs[TP]
        log.begin(number + 1, 0)
    for number in range(5):
        assert append(log, number) == (offsets[number], True)
    directory.close(clean=False)


def test_history_search_is_limited_to_the_tail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_loader, "TAIL_BYTES", 1000)
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    append(log, 0)
    for number in range(100):
        append(log, number, pid=6)
    directory.close(clean=True)
    log = reopened(data_dir, 1)
    assert append(log, 0)[1]
    assert [append(log, number, pid=6)[1] for number in (98, 99)] == [True, True]


def test_corruption_ends_the_history_search(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for number in range(4):
        append(log, number)
    log.roll()
    append(log, 4)
    path = log.directory / f"{0:020d}.log"
    directory.close(clean=True)
    raw = bytearray(path.read_bytes())
    raw[16] = 0xFF  # an impossible magic in the first batch
    path.write_bytes(raw)
    log = reopened(data_dir, 1)
    assert append(log, 4)[1]

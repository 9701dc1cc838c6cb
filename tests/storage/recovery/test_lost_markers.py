"""When corruption destroys a transaction marker, the marker of another transaction does not take its place."""

import os
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, slice_bytes
from tierd.status.stored_problems import StoredOffsets, find_stored_problems
from tierd.storage.format.batch import ControlType, iter_batches, parse_control
from tierd.storage.format.file_names import CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.records import iter_records
from tierd.storage.log.log import Log

PID = 7


def write(log: Log, sequence: int) -> int:
    """Append one transactional record and return its offset."""
    one = batch(1, producer=(PID, 0, sequence), attributes=0x10)
    return log.append(one, now_ms=T0, in_transaction=True).first_offset


def end(log: Log, *, commit: bool) -> None:
    assert log.end_transaction(PID, 0, 0, commit=commit, now_ms=T0)


def plain(log: Log) -> int:
    return log.append(batch(1), now_ms=T0).first_offset


def seen(log: Log, offset: int) -> set[int]:
    """Return the data batches that a read_committed consumer sees from *offset* on, by Kafka's rules."""
    shown = set()
    while offset < log.last_stable:
        found = log.read(offset, 1 << 20, committed=True)
        found.release()
        ahead = sorted((one.first_offset, one.producer_id) for one in found.aborted)
        aborted: set[int] = set()
        raw = slice_bytes(log, offset, committed=True)
        for position, header in iter_batches(raw):
            while ahead and ahead[0][0] <= header.last_offset:
                aborted.add(ahead.pop(0)[1])
            if header.control:
                kind, _ = parse_control(next(iter_records(raw[position : position + header.size_bytes], header)))
                aborted -= {header.producer_id} if kind == ControlType.ABORT else set()
            elif not (header.transactional and header.producer_id in aborted):
                shown.add(header.base_offset)
            offset = header.next_offset
    return shown


def broken(data_dir: DataDirectory, first_commits: bool) -> tuple[Log, dict[str, int]]:
    """Write two transactions of one producer, and corrupt the first marker together with a plain record. Return the log
    reopened after a kill, and the offsets of its records."""
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    at = {"before": plain(log), "first": write(log, 0)}
    at["lost"] = plain(log)
    end(log, commit=first_commits)
    log.roll()
    at["second"] = write(log, 1)
    log.roll()
    end(log, commit=not first_commits)
    at["after"] = plain(log)
    directory.close(clean=False)
    (data_dir.data / RECOVERY_POINT_CHECKPOINT).unlink(missing_ok=True)
    path = log.directory / segment_file(0, Suffix.LOG)
    raw = bytearray(path.read_bytes())
    raw[next(position for position, header in iter_batches(raw) if header.base_offset == at["lost"]) + 70] ^= 1
    path.write_bytes(raw)
    opened = data_dir.open().logs[TP]
    opened.begin(1, 0)
    assert opened.gaps == ((at["lost"], at["second"]),)
    return opened, at


@pytest.mark.parametrize("first_commits", [True, False])
def test_transaction_open_before_a_gap_ends_at_the_gap(first_commits: bool, tmp_path: Path) -> None:
    log, at = broken(DataDirectory(tmp_path, SMALL), first_commits)
    assert seen(log, 0) == {at["before"], at["after"], at["first" if first_commits else "second"]}
    assert seen(log, at["lost"]) == {at["after"]} | (set() if first_commits else {at["second"]})


def test_read_does_not_span_a_gap(tmp_path: Path) -> None:
    log, at = broken(DataDirectory(tmp_path, SMALL), False)
    assert [header.base_offset for _, header in iter_batches(slice_bytes(log, 0))] == [at["before"], at["first"]]
    found = log.read(at["lost"], 1 << 20, committed=True)
    found.release()
    assert found.aborted == ()


def test_gap_at_the_log_end_discards_the_markers_in_it(tmp_path: Path) -> None:
    """The segment after the gap is empty. The log continues there with the transaction still open."""
    data_dir = DataDirectory(tmp_path, SMALL)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    first = write(log, 0)
    lost = plain(log)
    end(log, commit=False)
    log.roll()
    directory.close(clean=False)
    (data_dir.data / RECOVERY_POINT_CHECKPOINT).unlink(missing_ok=True)
    path = log.directory / segment_file(0, Suffix.LOG)
    raw = bytearray(path.read_bytes())
    raw[next(position for position, header in iter_batches(raw) if header.base_offset == lost) + 70] ^= 1
    path.write_bytes(raw)
    again = data_dir.open().logs[TP]
    again.begin(1, 0)
    assert (again.log_end, again.last_stable, again.aborted(0, 100)) == (lost + 2, first, ())
    assert again.gaps == ((lost, lost + 2),)
    end(again, commit=True)
    assert seen(again, 0) == {first}


def test_aborts_of_a_missing_segment_stay_hidden(tmp_path: Path) -> None:
    """Only the `.log` with the marker is missing, so its `.txnindex` still lists the abort."""
    data_dir = DataDirectory(tmp_path, SMALL)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    before, aborted = plain(log), write(log, 0)
    log.roll()
    end(log, commit=False)
    lost = aborted + 1
    log.roll()
    after = plain(log)
    log.roll()
    directory.close(clean=True)
    (log.directory / segment_file(lost, Suffix.LOG)).unlink()
    for _ in range(2):
        directory = data_dir.open()
        again = directory.logs[TP]
        assert again.gaps == ((lost, after),)
        assert seen(again, 0) == {before, after}
        directory.close(clean=True)


@pytest.mark.parametrize("loses_index_later", [False, True])
def test_aborts_of_a_missing_segment_join_those_of_the_previous_one(loses_index_later: bool, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, SMALL)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    write(log, 0)
    end(log, commit=False)
    lost = write(log, 1) + 1
    log.roll()
    end(log, commit=False)
    log.roll()
    after = plain(log)
    log.roll()
    directory.close(clean=True)
    (log.directory / segment_file(lost, Suffix.LOG)).unlink()
    for is_first in (True, False):
        directory = data_dir.open()
        again = directory.logs[TP]
        assert seen(again, 0) == {after}
        assert bool(again.undecided_ranges) == (loses_index_later and not is_first)
        directory.close(clean=True)
        if loses_index_later:
            (log.directory / segment_file(0, Suffix.TXN_INDEX)).unlink()


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("commit", [False, True])
def test_outcome_survives_the_loss_of_all_files_of_the_markers_segment(
    commit: bool, is_running: bool, tmp_path: Path
) -> None:
    data_dir = DataDirectory(tmp_path, SMALL)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    before, undecided = plain(log), write(log, 0)
    log.roll()
    end(log, commit=commit)
    log.roll()
    after = write(log, 1)
    end(log, commit=True)
    if not is_running:
        directory.close(clean=True)
    for path in log.directory.glob(f"{undecided + 1:020d}.*"):
        path.unlink()
    expected = {before, after, undecided} if commit else {before, after}
    if is_running:
        log.integrity.check_files(log.integrity.plan_file_check()())
        assert seen(log, 0) == expected
        directory.close(clean=True)
    for _ in range(2):
        directory = data_dir.open()
        directory.logs[TP].begin(1, 0)
        again = directory.logs[TP]
        assert seen(again, 0) == expected
        stored = StoredOffsets(name=TP, remote=None, local_start=0, gaps=again.gaps, undecided=again.undecided_ranges)
        hidden = [] if commit else [(undecided, undecided + 1)]
        assert [problem.offsets for problem in find_stored_problems(stored)] == [(undecided + 1, after), *hidden]
        directory.close(clean=True)


@pytest.mark.parametrize("clean", [True, False])
def test_log_ending_below_the_recovery_point_logs_an_error(
    clean: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data_dir = DataDirectory(tmp_path, SMALL)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    for _ in range(3):
        plain(log)
    directory.close(clean=True)
    path = log.directory / segment_file(0, Suffix.LOG)
    os.truncate(path, list(iter_batches(path.read_bytes()))[2][0])
    if not clean:
        (data_dir.data / CLEAN_SHUTDOWN).unlink()
    assert data_dir.open().logs[TP].log_end == 2
    assert "the log ends below its flushed offset" in caplog.text

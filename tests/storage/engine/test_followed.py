"""A log whose files another process writes, rolls and deletes is read as that process would read it."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.followed import Beside
from kit.logs import T0, Opened, Place, batch, by_time, fill, largest_timestamp, slice_bytes
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import PendingGap
from tierd.storage.errors import OffsetOutOfRange, ReadFailed, ReadOnly
from tierd.storage.external.followed_log import RemoteLogState
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.file_names import PARTITION_METADATA
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.log.log import Log
from tierd.storage.view import EMPTY_SLICE


@pytest.fixture
def beside(opened: Opened, tmp_path: Path) -> Iterator[Beside]:
    reader = Place(tmp_path / "reader").open()
    yield Beside(opened.log, reader)
    reader.close(clean=False)


def tree(directory: Path) -> dict[str, tuple[int, int]]:
    return {path.name: (path.stat().st_mtime_ns, path.stat().st_size) for path in sorted(directory.iterdir())}


def must_agree(beside: Beside, start: int | None = None) -> None:
    """Every read gives what the writer gives, whole or cut short, from wherever it begins."""
    first = beside.log.local_start if start is None else start
    for committed in (False, True):
        stop = beside.log.last_stable if committed else beside.log.high_watermark
        for offset in range(first, stop):
            for most in (1, 700, 100_000):
                ours = slice_bytes(beside.log, offset, most, committed=committed)
                assert ours == slice_bytes(beside.writer, offset, most, committed=committed), (offset, most, committed)
                assert ours


def test_every_read_is_the_writers(beside: Beside) -> None:
    for _ in range(4):
        fill(beside.writer, 13)
        beside.catch_up()
        before = tree(beside.writer.directory)
        must_agree(beside)
        assert tree(beside.writer.directory) == before


def test_nothing_is_known_of_its_files_until_it_is_read(beside: Beside) -> None:
    fill(beside.writer, 40)
    beside.catch_up()
    assert (beside.log.log_start, beside.log.log_end) == (0, 80)
    assert len(beside.log._segments) == 1
    slice_bytes(beside.log, 0)
    assert len(beside.log._segments) == len(beside.writer._segments)
    beside.log.rest()
    assert len(beside.log._segments) == 1
    assert slice_bytes(beside.log, 0) == slice_bytes(beside.writer, 0)


def test_what_lies_beyond_the_high_watermark_is_not_there(beside: Beside) -> None:
    fill(beside.writer, 30)
    for end in (7, 8, 20, 46, 60):
        beside.catch_up(end=end)
        got = b"".join(_all(beside.log))
        assert [header.next_offset for _, header in iter_batches(got)][-1] == end - end % 2
        with pytest.raises(OffsetOutOfRange):
            beside.log.read(end + 1, 100, committed=False)


def _all(log: Log) -> Iterator[bytes]:
    offset = log.local_start
    while data := slice_bytes(log, offset, 900) if offset < log.log_end else b"":
        yield data
        *_, (_, last) = iter_batches(data)
        offset = last.next_offset


def test_half_a_batch_at_the_files_end_is_no_error(beside: Beside) -> None:
    fill(beside.writer, 3)
    beside.catch_up()
    path, _ = beside.writer.active_log()
    with (beside.writer.directory / path).open("ab") as file:
        file.write(bytes(batch(2))[:70])
    must_agree(beside)


def test_readers_at_the_end_are_told_of(beside: Beside) -> None:
    fill(beside.writer, 2)
    beside.catch_up(stable=2)
    assert beside.log.read(4, 100, committed=False) is EMPTY_SLICE
    assert beside.log.read(2, 100, committed=True) is EMPTY_SLICE
    assert beside.tails == [beside.log, beside.log]


def test_far_behind_the_broker_s_own_index_leads_to_the_end(opened: Opened, tmp_path: Path) -> None:
    writer = opened.log
    writer.settings = type(writer.settings)(remote_storage_enable=False)  # one large segment, entries every 4 KiB
    reader = Place(tmp_path / "reader").open()
    beside = Beside(writer, reader)
    try:
        for at in range(1000):
            writer.append(batch(2, size=1500, at_ms=T0 + (at * 7919) % 1000), now_ms=T0)
        writer.settle_files()
        for end in (1_500, 1_998, 2_000):
            beside.catch_up(end=end)
            for offset in (0, 1, 777, end - 3, end - 1):
                assert slice_bytes(beside.log, offset, 9000)[:3000] == slice_bytes(writer, offset, 9000)[:3000]
            beside.log.rest()
        beside.catch_up()
        for at_ms in (T0, T0 + 500, T0 + 998, T0 + 999, T0 + 1000, T0 + 1001):
            assert by_time(beside.log, at_ms) == by_time(writer, at_ms), at_ms
        assert largest_timestamp(beside.log) == largest_timestamp(writer)
        assert beside.log._segments.active.builder is not None
        assert len(beside.log._segments.active.builder.offsets) < 80
    finally:
        reader.close(clean=False)


def test_files_that_go_are_the_buckets(beside: Beside) -> None:
    fill(beside.writer, 60)
    beside.catch_up()
    beside.bucket_has(60)
    slice_bytes(beside.log, 0)  # known, and one of them open
    beside.log._context.fds.close()
    gone = beside.writer._segments[2].base
    for path in beside.writer.directory.iterdir():
        if path.stem.isdecimal() and int(path.stem) < gone:
            path.unlink()
    assert slice_bytes(beside.log, 0) == b""
    assert (beside.log.local_start, beside.log.log_start, beside.log.remote_end(0, committed=False)) == (gone, 0, gone)
    must_agree(beside, gone)
    beside.log.follow(beside.partition())  # told before it was seen there, too
    assert beside.log.local_start == gone


def test_a_segment_open_to_a_reader_is_read_to_its_end(beside: Beside) -> None:
    fill(beside.writer, 60)
    beside.catch_up()
    slice_ = beside.log.read(0, 500, committed=False)
    for path in beside.writer.directory.glob("*.log"):
        path.unlink()
    span = slice_.spans[0]
    assert len(os.pread(span.fd, span.length, span.position)) == slice_.length > 0
    slice_.release()


def test_pinned_segments_stand_for_those_that_kafka_deleted(beside: Beside, tmp_path: Path) -> None:
    fill(beside.writer, 60)
    pins = tmp_path / "pins"
    pins.mkdir()
    beside.pins = (pins,)
    for segment in beside.writer._segments.closed:
        for path in segment.files():
            if path.exists():
                os.link(path, pins / path.name)
    beside.catch_up()
    before = [slice_bytes(beside.writer, offset) for offset in range(60)]
    assert slice_bytes(beside.log, 0) == before[0]
    for segment in beside.writer._segments.closed[:3]:
        for path in segment.files():
            path.unlink(missing_ok=True)
    beside.log._context.fds.close()
    assert [slice_bytes(beside.log, offset) for offset in range(60)] == before
    assert beside.log.local_start == 0


def test_a_replica_behind_the_bucket_does_not_shorten_the_log(beside: Beside) -> None:
    fill(beside.writer, 20)
    beside.bucket_has(50)
    beside.catch_up()
    log = beside.log
    assert (log.log_start, log.local_start, log.high_watermark, log.log_end) == (0, 50, 50, 50)
    fill(beside.writer, 10)
    beside.catch_up()
    assert (log.local_start, log.log_end) == (0, 60)
    must_agree(beside)


def test_without_its_replica_the_end_stays_where_readers_are(beside: Beside) -> None:
    fill(beside.writer, 20)
    beside.bucket_has(30)
    beside.catch_up()
    beside.log.follow(None)
    log = beside.log
    assert (log.local_start, log.remote_end(0, committed=False), log.log_end) == (40, 30, 40)
    assert log.read(40, 100, committed=False) is EMPTY_SLICE


def test_offsets_that_another_has_yet_to_copy_are_waited_for(beside: Beside) -> None:
    fill(beside.writer, 60)
    beside.writer.move_log_start(beside.writer._segments[2].base)
    beside.bucket_has(10)
    beside.catch_up()
    assert beside.log.remote_end(0, committed=False) == 10 < beside.log.local_start


def test_readers_wait_before_a_hole_that_may_still_be_filled(beside: Beside) -> None:
    log = beside.log
    log.archived(RemoteLogState(0, 90, 90, awaited=(PendingGap(30, 50, stable_to=25),)))
    assert [log.remote_end(offset, committed=False) for offset in (0, 40, 50)] == [30, 30, 90]
    assert [log.remote_end(offset, committed=True) for offset in (0, 27, 50)] == [25, 25, 90]


def test_a_replica_that_lacks_an_abort_gives_nothing_as_committed(beside: Beside) -> None:
    """Its broker has died; the leader has aborted the transaction since."""
    beside.writer.append(batch(2, producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)
    beside.catch_up(end=3, stable=3)
    assert beside.log.read(0, 10_000, committed=True) is EMPTY_SLICE
    with pytest.raises(ReadFailed, match="not known yet"):
        beside.log.aborted(0, 2)


def _transaction(log: Log, producer: int, sequence: int, *, commit: bool) -> None:
    log.append(
        batch(2, size=200, producer=(producer, 0, sequence), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True
    )
    log.end_transaction(producer, 0, 0, commit=commit, now_ms=T0)


def test_aborted_transactions_are_named(beside: Beside) -> None:
    for at in range(24):
        _transaction(beside.writer, 7, at * 2, commit=at % 3 > 0)
        beside.writer.settle_files()
        beside.catch_up()
        for offset in range(0, beside.log.last_stable, 3):
            for most in (1, 900, 100_000):
                ours, theirs = (log.read(offset, most, committed=True) for log in (beside.log, beside.writer))
                assert set(theirs.aborted) <= set(ours.aborted)
                assert all(one in beside.writer.aborted(offset, beside.writer.log_end) for one in ours.aborted)
                ours.release()
                theirs.release()
    assert len(beside.log.aborted(0, beside.log.log_end)) == 8


def test_leader_epochs_are_the_replicas_and_before_them_the_buckets(beside: Beside) -> None:
    fill(beside.writer, 3)
    beside.catch_up()
    assert beside.log.epochs == beside.writer.epochs
    assert beside.log.epoch_end(0) == (0, 6)
    assert beside.log.epoch_at(3) == 0


def test_losing_its_replica_looks_to_no_reader_as_if_the_log_were_cut(beside: Beside) -> None:
    fill(beside.writer, 3)
    beside.bucket_has(2)
    beside.log.follow(replace(beside.partition(), leader_epoch=19))
    beside.log.follow(None)
    assert beside.log.leader_epoch == 19
    assert beside.log.epoch_end(19) == (19, 2**63 - 1)


def test_a_wrong_index_is_made_again_in_memory_alone(beside: Beside) -> None:
    fill(beside.writer, 60)
    beside.writer.settle_files()
    first = beside.writer._segments[0]
    good = slice_bytes(beside.writer, 9, 700)
    beside.writer._context.indexes.forget(first)
    path = first.directory / f"{first.base:020d}.index"
    path.write_bytes(b"\x01" * 16)
    before = tree(first.directory)
    beside.catch_up()
    assert slice_bytes(beside.log, 9, 700) == good
    assert tree(first.directory) == before


def test_damage_of_the_log_is_said_and_a_disk_that_fails_is_not_tierds(beside: Beside) -> None:
    fill(beside.writer, 60)
    beside.catch_up()
    path = beside.writer._segments[0].handle.path
    with path.open("r+b") as file:
        file.write(b"\xff" * 20)
    with pytest.raises(CorruptFile):
        slice_bytes(beside.log, 1, 100)
    path.unlink()
    path.symlink_to(path)  # it cannot be opened, and is there
    with pytest.raises(ReadFailed):
        slice_bytes(beside.log, 1, 100)


def test_nobody_appends(beside: Beside) -> None:
    with pytest.raises(ReadOnly):
        beside.log.append(batch(), now_ms=T0)


def test_a_directory_that_is_gone_gives_nothing(beside: Beside) -> None:
    fill(beside.writer, 10)
    beside.catch_up()
    shutil.rmtree(beside.writer.directory)
    assert slice_bytes(beside.log, 0) == b""
    assert by_time(beside.log, T0) is None


def test_another_topic_under_the_same_name_is_another(beside: Beside) -> None:
    fill(beside.writer, 10)
    beside.catch_up()
    other = Uuid(bytes(range(1, 17)))
    path = beside.writer.directory / PARTITION_METADATA
    path.write_bytes(encode_partition_metadata(other))
    assert slice_bytes(beside.log, 0) == b""


def test_few_logs_know_their_files(beside: Beside) -> None:
    fill(beside.writer, 10)
    beside.logs.most_open = 1
    other = Beside(beside.writer, beside.reader)
    other.logs = beside.logs
    other.log._logs = beside.logs
    beside.catch_up()
    other.catch_up()
    slice_bytes(beside.log, 0)
    slice_bytes(other.log, 0)
    assert (len(beside.log._segments), len(other.log._segments)) == (1, len(beside.writer._segments))

"""A FollowedLog returns the same data as the process that writes, rolls and deletes its files."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.followed_log import FollowedLogPair
from kit.builders.logs import (
    T0,
    TOPIC_ID,
    TP,
    DataDirectory,
    OpenLog,
    batch,
    by_time,
    fill,
    largest_timestamp,
    slice_bytes,
)
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import PendingGap
from tierd.storage.errors import OffsetOutOfRange, ReadFailed, ReadOnly
from tierd.storage.external.followed_log import RemoteLogState, make_remote_only_log
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.file_names import PARTITION_METADATA, Suffix, snapshot_file
from tierd.storage.format.metadata_files import EpochEntry, encode_partition_metadata
from tierd.storage.log.log import Log
from tierd.storage.view import EMPTY_SLICE


@pytest.fixture
def pair(opened: OpenLog, tmp_path: Path) -> Iterator[FollowedLogPair]:
    reader = DataDirectory(tmp_path / "reader").open()
    yield FollowedLogPair(opened.log, reader)
    reader.close(clean=False)


def tree(directory: Path) -> dict[str, tuple[int, int]]:
    return {path.name: (path.stat().st_mtime_ns, path.stat().st_size) for path in sorted(directory.iterdir())}


def must_agree(pair: FollowedLogPair, start: int | None = None) -> None:
    """Check that reads from every offset and with several size limits match the writer's."""
    first = pair.log.local_start if start is None else start
    for committed in (False, True):
        stop = pair.log.last_stable if committed else pair.log.high_watermark
        for offset in range(first, stop):
            for most in (1, 700, 100_000):
                ours = slice_bytes(pair.log, offset, most, committed=committed)
                assert ours == slice_bytes(pair.writer, offset, most, committed=committed), (offset, most, committed)
                assert ours


def test_reads_match_the_writer_and_change_no_file(pair: FollowedLogPair) -> None:
    for _ in range(4):
        fill(pair.writer, 13)
        pair.catch_up()
        before = tree(pair.writer.directory)
        must_agree(pair)
        assert tree(pair.writer.directory) == before


def test_files_are_listed_only_on_the_first_read(pair: FollowedLogPair) -> None:
    fill(pair.writer, 40)
    pair.catch_up()
    assert (pair.log.log_start, pair.log.log_end) == (0, 80)
    assert len(pair.log._segments) == 1
    slice_bytes(pair.log, 0)
    assert len(pair.log._segments) == len(pair.writer._segments)
    pair.log.rest()
    assert len(pair.log._segments) == 1
    assert slice_bytes(pair.log, 0) == slice_bytes(pair.writer, 0)


def test_records_beyond_the_high_watermark_are_invisible(pair: FollowedLogPair) -> None:
    fill(pair.writer, 30)
    for end in (7, 8, 20, 46, 60):
        pair.catch_up(end=end)
        got = b"".join(_all(pair.log))
        assert [header.next_offset for _, header in iter_batches(got)][-1] == end - end % 2
        with pytest.raises(OffsetOutOfRange):
            pair.log.read(end + 1, 100, committed=False)


def _all(log: Log) -> Iterator[bytes]:
    offset = log.local_start
    while data := slice_bytes(log, offset, 900) if offset < log.log_end else b"":
        yield data
        *_, (_, last) = iter_batches(data)
        offset = last.next_offset


def test_partial_batch_at_the_end_of_the_file_is_ignored(pair: FollowedLogPair) -> None:
    fill(pair.writer, 3)
    pair.catch_up()
    path, _ = pair.writer.active_log()
    with (pair.writer.directory / path).open("ab") as file:
        file.write(bytes(batch(2))[:70])
    must_agree(pair)


def test_reads_at_the_tail_are_reported(pair: FollowedLogPair) -> None:
    fill(pair.writer, 2)
    pair.catch_up(stable=2)
    assert pair.log.read(4, 100, committed=False) is EMPTY_SLICE
    assert pair.log.read(2, 100, committed=True) is EMPTY_SLICE
    assert pair.tails == [pair.log, pair.log]


def test_kafkas_index_is_used_to_skip_to_the_tail(opened: OpenLog, tmp_path: Path) -> None:
    writer = opened.log
    # One large segment, with index entries every 4 KiB.
    writer.settings = type(writer.settings)(remote_storage_enable=False, tierd_acks_durability="cache")
    reader = DataDirectory(tmp_path / "reader").open()
    pair = FollowedLogPair(writer, reader)
    try:
        for at in range(1000):
            writer.append(batch(2, size=1500, at_ms=T0 + (at * 7919) % 1000), now_ms=T0)
        writer.settle_files()
        for end in (1_500, 1_998, 2_000):
            pair.catch_up(end=end)
            for offset in (0, 1, 777, end - 3, end - 1):
                assert slice_bytes(pair.log, offset, 9000)[:3000] == slice_bytes(writer, offset, 9000)[:3000]
            pair.log.rest()
        pair.catch_up()
        for at_ms in (T0, T0 + 500, T0 + 998, T0 + 999, T0 + 1000, T0 + 1001):
            assert by_time(pair.log, at_ms) == by_time(writer, at_ms), at_ms
        assert largest_timestamp(pair.log) == largest_timestamp(writer)
        assert pair.log._segments.active.builder is not None
        assert len(pair.log._segments.active.builder.offsets) < 80
    finally:
        reader.close(clean=False)


def test_deleted_segments_are_left_to_the_bucket(pair: FollowedLogPair) -> None:
    fill(pair.writer, 60)
    pair.catch_up()
    pair.set_remote_range(60)
    slice_bytes(pair.log, 0)  # lists the files and opens one
    pair.log._context.fds.close()
    gone = pair.writer._segments[2].base
    for path in pair.writer.directory.iterdir():
        if path.stem.isdecimal() and int(path.stem) < gone:
            path.unlink()
    assert slice_bytes(pair.log, 0) == b""
    assert (pair.log.local_start, pair.log.log_start, pair.log.remote_end(0, committed=False)) == (gone, 0, gone)
    must_agree(pair, gone)
    pair.log.follow(pair.partition())  # a stale update must not bring the segments back
    assert pair.log.local_start == gone


def test_outstanding_slice_survives_deletion_of_its_segment(pair: FollowedLogPair) -> None:
    fill(pair.writer, 60)
    pair.catch_up()
    slice_ = pair.log.read(0, 500, committed=False)
    for path in pair.writer.directory.glob("*.log"):
        path.unlink()
    span = slice_.spans[0]
    assert len(os.pread(span.fd, span.length, span.position)) == slice_.length > 0
    slice_.release()


def test_pin_without_indexes_is_left_to_the_bucket(pair: FollowedLogPair, tmp_path: Path) -> None:
    """It was pinned while it was active, so it may lack a transaction index that Kafka created afterwards."""
    fill(pair.writer, 60)
    (pins := tmp_path / "pins").mkdir()
    pair.pins = (pins,)
    pair.catch_up()
    first, unindexed, last = pair.writer._segments.closed[:3]
    expected = slice_bytes(pair.writer, last.base)
    for segment in (first, unindexed, last):
        for path in filter(Path.exists, segment.files()):
            path.rename(pins / path.name) if segment is not unindexed or path.suffix == ".log" else path.unlink()
    assert slice_bytes(pair.log, last.base) == expected
    assert pair.log.local_start == last.base


def test_pinned_segments_replace_those_that_kafka_deleted(pair: FollowedLogPair, tmp_path: Path) -> None:
    fill(pair.writer, 60)
    pins = tmp_path / "pins"
    pins.mkdir()
    pair.pins = (pins,)
    for segment in pair.writer._segments.closed:
        for path in segment.files():
            if path.exists():
                os.link(path, pins / path.name)
    pair.catch_up()
    before = [slice_bytes(pair.writer, offset) for offset in range(60)]
    assert slice_bytes(pair.log, 0) == before[0]
    for segment in pair.writer._segments.closed[:3]:
        for path in segment.files():
            path.unlink(missing_ok=True)
    pair.log._context.fds.close()
    assert [slice_bytes(pair.log, offset) for offset in range(60)] == before
    assert pair.log.local_start == 0


def test_pin_that_the_cleaner_has_joined_with_later_pins_repeats_no_offset(
    pair: FollowedLogPair, tmp_path: Path
) -> None:
    fill(pair.writer, 60)
    pins = tmp_path / "pins"
    pins.mkdir()
    pair.pins = (pins,)
    first, second, *_ = closed = pair.writer._segments.closed
    joined = first.handle.path.read_bytes() + second.handle.path.read_bytes()
    pair.catch_up()
    before = slice_bytes(pair.writer, 0)
    for path in (path for segment in closed[:3] for path in segment.files() if path.exists()):
        path.rename(pins / path.name)
    (pins / first.handle.path.name).write_bytes(joined)
    assert slice_bytes(pair.log, 0) == before


def test_a_replica_behind_the_bucket_does_not_shorten_the_log(pair: FollowedLogPair) -> None:
    fill(pair.writer, 20)
    pair.set_remote_range(50)
    pair.catch_up()
    log = pair.log
    assert (log.log_start, log.local_start, log.high_watermark, log.log_end) == (0, 50, 50, 50)
    fill(pair.writer, 10)
    pair.catch_up()
    assert (log.local_start, log.log_end) == (0, 60)
    must_agree(pair)


def test_log_end_is_kept_when_the_replica_disappears(pair: FollowedLogPair) -> None:
    fill(pair.writer, 20)
    pair.set_remote_range(30)
    pair.catch_up()
    pair.log.follow(None)
    log = pair.log
    assert (log.local_start, log.remote_end(0, committed=False), log.log_end) == (40, 30, 40)
    assert log.read(40, 100, committed=False) is EMPTY_SLICE


def test_log_without_a_replica_ends_where_an_unclean_election_truncated_the_bucket(pair: FollowedLogPair) -> None:
    log = pair.log
    log.follow(None)
    log.archived(RemoteLogState(end=66, last_stable=66))
    log.archived(RemoteLogState(end=36, last_stable=36))
    assert (log.log_end, log.high_watermark, log.last_stable) == (36, 36, 36)


def test_remote_reads_stop_at_offsets_not_yet_uploaded(pair: FollowedLogPair) -> None:
    fill(pair.writer, 60)
    pair.writer.move_log_start(pair.writer._segments[2].base)
    pair.set_remote_range(10)
    pair.catch_up()
    assert pair.log.remote_end(0, committed=False) == 10 < pair.log.local_start


def test_remote_reads_stop_before_a_gap_that_may_be_filled(pair: FollowedLogPair) -> None:
    log = pair.log
    log.archived(RemoteLogState(0, 90, 90, awaited=(PendingGap(30, 50, stable_to=25),)))
    assert [log.remote_end(offset, committed=False) for offset in (0, 40, 50)] == [30, 30, 90]
    assert [log.remote_end(offset, committed=True) for offset in (0, 27, 50)] == [25, 25, 90]


def test_replica_missing_an_abort_serves_no_committed_reads(pair: FollowedLogPair) -> None:
    """Its broker has died, and the leader has aborted the transaction since."""
    pair.writer.append(batch(2, producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)
    pair.catch_up(end=3, stable=3)
    assert pair.log.read(0, 10_000, committed=True) is EMPTY_SLICE
    with pytest.raises(ReadFailed, match="not known yet"):
        pair.log.aborted(0, 2)


@pytest.mark.parametrize("has_followed", [True, False])
def test_replica_decides_only_the_transactions_that_it_has_followed(pair: FollowedLogPair, has_followed: bool) -> None:
    """One that was created after Kafka had deleted a transaction's records has its marker, but no index entry."""
    writer = pair.writer
    _begin_transaction(pair)
    writer.roll()
    writer.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    snapshot = writer.directory / snapshot_file(4)
    if not has_followed:
        snapshot.unlink()
    pair.log.archived(RemoteLogState(end=4, last_stable=2))
    pair.log.follow(replace(pair.partition(), start=4))
    assert pair.log.remote_end(0, committed=False) == 4
    assert pair.log.remote_end(0, committed=True) == (4 if has_followed else 2)


def _begin_transaction(pair: FollowedLogPair) -> None:
    """Offsets 2 and 3 are in the transaction."""
    pair.writer.append(batch(2), now_ms=T0)
    pair.writer.append(batch(2, producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)


def _abort_transaction(pair: FollowedLogPair) -> None:
    pair.writer.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    pair.writer.roll()
    pair.writer.settle_files()


def _read_committed(pair: FollowedLogPair, offset: int) -> tuple[int, list[int]]:
    """Return the number of bytes, and the first offsets of the aborted transactions."""
    slice_ = pair.log.read(offset, 10_000, committed=True)
    slice_.release()
    return slice_.length, [aborted.first_offset for aborted in slice_.aborted]


@pytest.mark.parametrize("is_marker_in_next_segment", [False, True])
def test_open_file_that_kafka_has_removed_is_not_read_without_its_aborts(pair, is_marker_in_next_segment) -> None:
    _begin_transaction(pair)
    if is_marker_in_next_segment:
        pair.writer.roll()
    pair.catch_up()
    assert slice_bytes(pair.log, 0, committed=True)
    _abort_transaction(pair)
    for path in (path for segment in pair.writer._segments.closed for path in segment.files()):
        path.unlink(missing_ok=True)
    pair.catch_up()
    assert _read_committed(pair, 2) == (0, [])
    assert pair.log.local_start == 5


def test_open_file_that_the_cleaner_has_replaced_is_not_read_without_its_aborts(pair) -> None:
    _begin_transaction(pair)
    pair.writer.roll()
    _abort_transaction(pair)
    pair.catch_up()
    assert slice_bytes(pair.log, 2)
    records, marker = pair.writer._segments.closed
    kept = records.handle.path.read_bytes()[: len(batch(2))]
    records.handle.path.unlink()
    records.handle.path.write_bytes(kept)
    marker.path(Suffix.TXN_INDEX).write_bytes(b"")
    assert _read_committed(pair, 2)[0] == marker.size_bytes


def test_cleaned_replica_decides_no_transaction_that_began_before_its_first_segment(pair, tmp_path) -> None:
    """The cleaner drops the index entry of a transaction whose records retention has deleted."""
    _begin_transaction(pair)
    pair.writer.roll()
    _abort_transaction(pair)
    (pins := tmp_path / "pins").mkdir()
    pair.pins = (pins,)
    records, marker = pair.writer._segments.closed
    for path in filter(Path.exists, records.files()):
        path.rename(pins / path.name)
    marker.path(Suffix.TXN_INDEX).unlink()
    pair.log.follow(replace(pair.partition(), may_be_compacted=True))
    assert [_read_committed(pair, offset) for offset in (0, 2)] == [(len(batch(2)), []), (0, [])]

    pair.log.archived(RemoteLogState(end=4, last_stable=2))
    pair.log.follow(replace(pair.partition(), start=4, may_be_compacted=True))
    assert pair.log.remote_end(0, committed=True) == 2


@pytest.mark.parametrize(("elected_at", "last_stable"), [(0, 0), (2, 2)])
def test_records_that_an_election_discarded_decide_no_transaction(pair, tmp_path, elected_at, last_stable) -> None:
    """The bucket has them until the new leader's tierd has taken the partition over."""
    pair.writer.append(batch(2, producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)
    (tmp_path / "leader-epoch-checkpoint").write_text(f"0\n1\n5 {elected_at}\n")
    pair.log.archived(RemoteLogState(0, 2, 2, (EpochEntry(1, 0),)))
    pair.log.follow(replace(pair.partition(), directories=(tmp_path,), leader_epoch=5))
    assert pair.log.last_stable == last_stable


def _transaction(log: Log, producer: int, sequence: int, *, commit: bool) -> None:
    log.append(
        batch(2, size=200, producer=(producer, 0, sequence), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True
    )
    log.end_transaction(producer, 0, 0, commit=commit, now_ms=T0)


def test_committed_reads_list_aborted_transactions(pair: FollowedLogPair) -> None:
    for at in range(24):
        _transaction(pair.writer, 7, at * 2, commit=at % 3 > 0)
        pair.writer.settle_files()
        pair.catch_up()
        for offset in range(0, pair.log.last_stable, 3):
            for most in (1, 900, 100_000):
                ours, theirs = (log.read(offset, most, committed=True) for log in (pair.log, pair.writer))
                assert set(theirs.aborted) <= set(ours.aborted)
                assert all(one in pair.writer.aborted(offset, pair.writer.log_end) for one in ours.aborted)
                ours.release()
                theirs.release()
    assert len(pair.log.aborted(0, pair.log.log_end)) == 8


def test_leader_epochs_come_from_the_replica(pair: FollowedLogPair) -> None:
    fill(pair.writer, 3)
    pair.catch_up()
    assert pair.log.epochs == pair.writer.epochs
    assert pair.log.epoch_end(0) == (0, 6)
    assert pair.log.epoch_at(3) == 0


def test_losing_the_replica_does_not_look_like_truncation(pair: FollowedLogPair) -> None:
    fill(pair.writer, 3)
    pair.set_remote_range(2)
    pair.log.follow(replace(pair.partition(), leader_epoch=19))
    pair.log.follow(None)
    assert pair.log.leader_epoch == 19
    assert pair.log.epoch_end(19) == (19, 2**63 - 1)


def test_corrupt_index_is_rebuilt_only_in_memory(pair: FollowedLogPair) -> None:
    fill(pair.writer, 60)
    pair.writer.settle_files()
    first = pair.writer._segments[0]
    good = slice_bytes(pair.writer, 9, 700)
    pair.writer._context.indexes.forget(first)
    path = first.directory / f"{first.base:020d}.index"
    path.write_bytes(b"\x01" * 16)
    before = tree(first.directory)
    pair.catch_up()
    assert slice_bytes(pair.log, 9, 700) == good
    assert tree(first.directory) == before


def test_corruption_raises_corrupt_file_and_io_error_raises_read_failed(pair: FollowedLogPair) -> None:
    fill(pair.writer, 60)
    pair.catch_up()
    path = pair.writer._segments[0].handle.path
    with path.open("r+b") as file:
        file.write(b"\xff" * 20)
    with pytest.raises(CorruptFile):
        slice_bytes(pair.log, 1, 100)
    path.unlink()
    path.symlink_to(path)  # it exists but cannot be opened
    with pytest.raises(ReadFailed):
        slice_bytes(pair.log, 1, 100)


def test_append_is_rejected(pair: FollowedLogPair) -> None:
    with pytest.raises(ReadOnly):
        pair.log.append(batch(), now_ms=T0)


def test_deleted_directory_yields_no_records(pair: FollowedLogPair) -> None:
    fill(pair.writer, 10)
    pair.catch_up()
    shutil.rmtree(pair.writer.directory)
    assert slice_bytes(pair.log, 0) == b""
    assert by_time(pair.log, T0) is None


def test_recreated_topic_with_the_same_name_is_not_read(pair: FollowedLogPair) -> None:
    fill(pair.writer, 10)
    pair.catch_up()
    other = Uuid(bytes(range(1, 17)))
    path = pair.writer.directory / PARTITION_METADATA
    path.write_bytes(encode_partition_metadata(other))
    assert slice_bytes(pair.log, 0) == b""


def test_least_recently_read_log_closes_its_files(pair: FollowedLogPair) -> None:
    fill(pair.writer, 10)
    pair.logs.most_open = 1
    other = FollowedLogPair(pair.writer, pair.reader)
    other.logs = pair.logs
    other.log._logs = pair.logs
    pair.catch_up()
    other.catch_up()
    slice_bytes(pair.log, 0)
    slice_bytes(other.log, 0)
    assert (len(pair.log._segments), len(other.log._segments)) == (1, len(pair.writer._segments))


@pytest.mark.parametrize("durability", ["disk", "bucket"])
def test_logs_of_watch_and_archive_mode_ignore_the_durability_setting(pair: FollowedLogPair, durability: str) -> None:
    settings = replace(pair.writer.settings, tierd_acks_durability=durability)
    pair.log.settings = settings
    fill(pair.writer, 5)
    pair.catch_up()
    offsets = {"log_start": 0, "local_start": 10, "log_end": 10, "last_stable": 10}
    archived = make_remote_only_log(pair.reader.context, pair.reader.path, TP, TOPIC_ID, settings, **offsets, epochs=())
    for log in (pair.log, archived):
        assert (log.high_watermark, log.last_stable) == (10, 10)
        assert (log.commits, log.commit_due, log.durability.flush_due(1 << 60)) == (False, False, False)
    must_agree(pair)

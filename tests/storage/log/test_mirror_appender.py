"""Appending a source's Fetch responses to a mirrored log."""

from dataclasses import replace

import pytest

from kit.builders.legacy import message, with_max_timestamp
from kit.builders.logs import SMALL, T0, DataDirectory, OpenLog, by_time, log_bytes, slice_bytes
from kit.fakes.compacting_source import data, emptied, marker, read_committed
from kit.fakes.power_cut_disk import PowerCutDisk
from tierd.base.errors import DiskFull
from tierd.storage.errors import CorruptBatch, UnsupportedBatch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.log import mirror_appender
from tierd.storage.log.mirror_appender import MirrorAppender
from tierd.storage.state.fetched_outcomes import OUTCOMES_FILE, is_mirrored

EPOCH = 3
FAR = 2**31 + 10


class Mirror(OpenLog):
    def __init__(self, root):
        data_dir = DataDirectory(root, replace(SMALL, remote_storage_enable=True), disk=PowerCutDisk(root))
        directory = data_dir.open()
        super().__init__(data_dir, directory, data_dir.new_log(directory, EPOCH))
        data_dir.disk.fsync_dir(directory.path)
        data_dir.disk.fsync_file(self.log.directory / "partition.metadata")
        self.appender = MirrorAppender(self.log)

    def append(self, *batches, aborted=(), at=None, end=2**40):
        offset = self.log.log_end if at is None else at
        return self.appender.append(memoryview(b"".join(batches)), aborted, fetch_offset=offset, high_watermark=end)

    def restart(self, *, clean=False):
        self.reopen(clean=clean).begin(EPOCH, 0)
        self.appender = MirrorAppender(self.log)

    def committed(self, start=0):
        listed = [(entry.producer_id, entry.first_offset) for entry in self.log.aborted(start, self.log.log_end)]
        return read_committed(slice_bytes(self.log, start, committed=True), listed)

    @property
    def bases(self):
        return [segment.base for segment in self.log.closed()] + [self.log.view().active_base]


@pytest.fixture
def mirror(tmp_path):
    (tmp_path / "root").mkdir()
    opened = Mirror(tmp_path / "root")
    yield opened
    opened.directory.close(clean=False)


def stamped(*batches):
    return b"".join(raw[:12] + EPOCH.to_bytes(4) + raw[16:] for raw in batches)


def test_only_the_leader_epoch_changes(mirror):
    batches = [data(2, 3), emptied(data(9, 2)), data(11, 1, 5), marker(12, 5, commit=False), data(20, 400)]
    assert mirror.append(*batches, data(420)[:-1], aborted=[(5, 11)]) == sum(map(len, batches))
    assert log_bytes(mirror.log) == stamped(*batches)
    assert (mirror.log.log_start, mirror.log.last_stable, mirror.log.gaps) == (0, 420, ())
    assert mirror.append(batches[-1]) == 0


def test_a_response_takes_one_write_and_old_timestamps_roll_nothing(mirror):
    mirror.append(data(0, at_ms=1))
    mirror.data_dir.disk.power_on()
    mirror.append(*(data(offset, at_ms=offset * 10**10) for offset in range(1, 40)))
    assert (mirror.data_dir.disk.trace, mirror.bases) == (["pwrite"], [0])


@pytest.mark.parametrize(
    ("bad", "error", "text"),
    [
        (data(1)[:-1] + b"\xff", CorruptBatch, "offset 1 is corrupt"),
        (data(0), CorruptBatch, "out of order"),
        (message(0, 1), UnsupportedBatch, "format v0 at offset 1"),
        (message(1, 1), UnsupportedBatch, "format v1 at offset 1"),
    ],
)
def test_a_bad_batch_is_refused_after_the_valid_ones(mirror, bad, error, text):
    with pytest.raises(error, match=text):
        mirror.append(data(0), bad, data(2))
    assert log_bytes(mirror.log) == stamped(data(0))


def test_a_batch_that_overlaps_the_log_end_is_refused(mirror):
    mirror.append(data(0, 2))
    with pytest.raises(UnsupportedBatch, match="offsets 1 to 2 overlaps"):
        mirror.append(data(1, 2))


def test_a_jump_beyond_the_relative_offset_rolls(mirror):
    batches = [data(0), data(2**31 - 1), data(2**31), data(2**31 + FAR), data(2**31 + FAR + 1)]
    mirror.append(*batches)
    mirror.restart(clean=True)
    assert (mirror.bases, mirror.log.gaps) == ([0, 2**31, 2**31 + FAR], ())
    assert log_bytes(mirror.log) == stamped(*batches)


def test_a_new_log_starts_with_the_whole_batch_at_the_log_start(mirror):
    mirror.append(at=102, end=110)
    mirror.append(data(100, 5), at=102)
    mirror.restart()
    assert (mirror.log.log_start, mirror.log.log_end, mirror.log.gaps, mirror.bases) == (100, 105, (), [100])


def test_offsets_that_expire_after_an_empty_response_are_a_gap(mirror):
    mirror.append(end=0)
    mirror.restart()
    mirror.append(at=50, end=50)
    mirror.restart()
    assert (mirror.log.log_start, mirror.log.log_end, mirror.log.view().lost) == (0, 50, ((0, 50),))


def test_a_gap_ends_the_open_transactions_with_their_outcomes(mirror):
    mirror.append(data(0, 1, 1), data(1, 1, 2), aborted=[(2, 1)])
    mirror.append(data(10, 3), at=11)
    assert (mirror.log.gaps, mirror.log.last_stable, mirror.bases) == (((2, 10),), 13, [0, 4, 10])
    assert (mirror.committed(), mirror.committed(2)) == ([0], [10, 11, 12])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("is_aborted", "later", "listed", "committed"),
    [
        pytest.param(True, [data(5)], [], [5], id="aborted, marker never arrives"),
        pytest.param(False, [data(5)], [], [0, 5], id="committed, marker never arrives"),
        pytest.param(True, [data(5, 1, 1), marker(6, 1, commit=True)], [], [5], id="next one is committed"),
        pytest.param(False, [data(5, 1, 1), marker(6, 1, commit=False)], [(1, 5)], [0], id="next one is aborted"),
        pytest.param(True, [marker(5, 1, commit=True)], [], [], id="later COMMIT arrives first"),
        pytest.param(False, [marker(5, 1, commit=False)], [], [0], id="later ABORT arrives first"),
        pytest.param(True, [marker(1, 1, commit=True)], [], [], id="the list overrides the marker"),
        pytest.param(True, [emptied(marker(1, 1, commit=False))], [], [], id="emptied ABORT"),
        pytest.param(False, [emptied(marker(1, 1, commit=True))], [], [0], id="emptied COMMIT"),
    ],
)
def test_the_fetched_outcome_survives_compaction(mirror, restarts, is_aborted, later, listed, committed):
    mirror.append(data(0, 1, 1), aborted=[(1, 0)] * is_aborted)
    if restarts:
        mirror.restart()
    mirror.append(*later, aborted=listed)
    assert (mirror.committed(), mirror.log.last_stable) == (committed, mirror.log.log_end)


def test_no_marker_is_added_for_a_transaction_that_the_source_continues(mirror):
    first, later = [data(0, 1, 1), data(1, 1, 2)], [data(5, 1, 2), data(8)]
    mirror.append(*first, aborted=[(1, 0)])
    mirror.append(*later, aborted=[(1, 0)])
    assert (log_bytes(mirror.log), mirror.log.last_stable) == (stamped(*first, *later), 0)


def test_a_marker_that_ends_nothing_replaces_an_offset_taken_by_another_transaction(mirror):
    mirror.append(data(0, 1, 1), data(1, 1, 2))
    mirror.append(data(3))
    mirror.append(marker(4, 1, commit=True))
    assert (mirror.committed(), mirror.log.last_stable) == ([0, 1, 3], 5)


def test_committed_records_are_never_joined_to_an_aborted_transaction(mirror):
    mirror.append(data(0, 1, 1), aborted=[(1, 0)])
    with pytest.raises(UnsupportedBatch, match=r"producer 1.*offset 1"):
        mirror.append(data(1, 1, 1))
    assert mirror.log.log_end == 1


@pytest.mark.parametrize(
    ("later", "listed", "committed"),
    [
        ([marker(1, 1, commit=True)], [], [0]),
        ([marker(1, 1, commit=True)], [(1, 0)], []),
        ([data(5)], [], [5]),
        ([data(5, 1, 1), marker(6, 1, commit=True)], [], [5]),
    ],
)
def test_a_lost_outcome_is_taken_from_the_source_or_aborted(mirror, later, listed, committed):
    mirror.append(data(0, 1, 1))
    (mirror.log.directory / OUTCOMES_FILE).unlink()
    mirror.data_dir.disk = PowerCutDisk(mirror.data_dir.root)
    mirror.restart()
    mirror.append(*later, aborted=listed)
    assert (mirror.committed(), mirror.log.first_open) == (committed, None)


def test_a_torn_outcome_does_not_affect_earlier_transactions(mirror):
    mirror.append(data(0, 1, 0))
    (mirror.log.directory / OUTCOMES_FILE).write_bytes(bytes(30))
    mirror.restart()
    mirror.append(data(5))
    assert mirror.committed() == [0, 5]


def test_outcomes_above_the_log_end_are_forgotten(mirror):
    mirror.append(data(0, 1, 1), aborted=[(1, 0)])
    mirror.directory.close(clean=False)
    mirror.data_dir.disk.lose_unsynced()
    mirror.data_dir.disk = PowerCutDisk(mirror.data_dir.root)
    mirror.directory = mirror.data_dir.open()
    mirror.restart()
    mirror.append(data(0, 1, 1))
    mirror.append(data(5))
    assert mirror.committed() == [0, 5]


def test_outcomes_of_flushed_transactions_are_removed(mirror):
    mirror.append(data(0, 1, 9), aborted=[(9, 0)])
    offsets = range(1, 2201, 2)
    ended = (raw for at in offsets for raw in (data(at, 1, 1), marker(at + 1, 1, commit=False)))
    mirror.log.settings = replace(mirror.log.settings, internal_segment_bytes=1 << 20, segment_index_bytes=1 << 16)
    mirror.append(*ended, aborted=[(9, 0), *((1, at) for at in offsets)])
    job = mirror.log.durability.unflushed(active=True)
    job.run()
    mirror.log.durability.flushed(job)
    mirror.append(data(2201), aborted=[(9, 0)])
    assert (mirror.log.directory / OUTCOMES_FILE).stat().st_size == 2 * 21  # producer 9, and the flushed offset
    mirror.restart()
    mirror.append(data(2205))
    assert mirror.committed() == [2201, 2205]


@pytest.mark.parametrize("restarts", [1, 2])
def test_a_removed_outcome_is_unknown_if_the_marker_is_lost(mirror, monkeypatch, restarts):
    """The source has compacted the aborted record away meanwhile, so it no longer lists the transaction."""
    monkeypatch.setattr(mirror_appender, "_MIN_PRUNED_ENTRIES", 1)
    mirror.restart()
    mirror.append(data(0, 1, 1), aborted=[(1, 0)])
    mirror.log.roll()
    mirror.append(marker(1, 1, commit=False), aborted=[(1, 0)])
    mirror.log.roll()
    job = mirror.log.durability.unflushed(active=True)
    job.run()
    mirror.log.durability.flushed(job)
    mirror.appender = MirrorAppender(mirror.log)
    mirror.append(data(2))
    (mirror.log.directory / f"{1:020}.log").write_bytes(b"")
    for _ in range(restarts):
        mirror.restart()
        assert mirror.appender.list_unknown() == {(1, 0): 0}
    mirror.append(marker(1, 1, commit=False), data(2))
    assert mirror.committed() == [2]


def test_a_full_disk_appends_nothing_until_the_response_fits(mirror):
    disk, batches = mirror.data_dir.disk, [data(offset) for offset in range(10)]
    disk.capacity_bytes = 300
    with pytest.raises(DiskFull):
        mirror.append(*batches)
    assert (mirror.log.log_end, mirror.appender.has_space) == (0, False)
    disk.capacity_bytes = 10_000
    mirror.data_dir.clock.advance(1000)
    assert mirror.appender.has_space
    mirror.append(*batches)
    assert log_bytes(mirror.log) == stamped(*batches)


def test_a_torn_closed_segment_is_fetched_again_with_the_later_ones(mirror):
    batches = [data(offset, 20) for offset in range(0, 1000, 20)]
    mirror.append(*batches)
    assert len(mirror.bases) > 2
    path = mirror.log.directory / f"{0:020}.log"
    path.write_bytes(path.read_bytes()[: len(batches[0]) + 70])
    mirror.restart()
    assert (mirror.log.log_end, mirror.log.gaps, mirror.bases) == (20, (), [0])
    mirror.append(*batches[1:])
    assert log_bytes(mirror.log) == stamped(*batches)


def test_valid_batches_after_a_corrupt_one_are_fetched_again(mirror):
    mirror.append(data(0), data(1), data(2))
    path = mirror.log.directory / f"{0:020}.log"
    path.write_bytes(path.read_bytes().replace(b"k\x021", b"k\x02x"))
    mirror.restart()
    assert (mirror.log.log_end, mirror.log.gaps) == (1, ())


def test_time_lookup_finds_a_batch_without_a_max_timestamp(mirror):
    mirror.append(data(0), with_max_timestamp(data(1, at_ms=T0 + 5)))
    assert by_time(mirror.log, T0 + 5).offset == 1


def test_a_log_that_is_reset_while_it_runs_stores_its_outcomes_again(mirror):
    mirror.append(data(0, 1, 5), aborted=[(5, 0)])
    mirror.log.begin(EPOCH + 1, 10, over=True)
    mirror.append(data(10, 1, 6), aborted=[(6, 10)])
    assert (mirror.appender.list_unknown(), is_mirrored(mirror.log.directory)) == ({(5, 0): 0}, True)


def test_a_written_marker_is_not_dated_in_the_future(mirror):
    mirror.append(data(0, 1, 5, at_ms=2**60))
    mirror.appender.end_transactions()
    assert parse_header(slice_bytes(mirror.log, 1)).max_timestamp_ms < 2**60
    assert (mirror.log.last_stable, mirror.log.aborted(0, 2)) == (2, ())

"""A segment that is removed or truncated from outside is a gap. Retention and compaction leave none."""

import os
import shutil
from dataclasses import replace

import pytest

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, batch, fill, log_bytes
from kit.harnesses import compaction
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.state.segment_inventory import INVENTORY_FILE, ListedSegment, encode_inventory, parse_inventory

TIERED = replace(SMALL, remote_storage_enable=True)
COMPACTED = replace(SMALL, cleanup_policy=frozenset({"compact"}))
END = 160


class Written:
    """A flushed log with offsets 0 to 159 in five closed segments and the active one."""

    def __init__(self, root, settings=SMALL):
        self.data_dir = DataDirectory(root, settings)
        self.directory = self.data_dir.open()
        self.log = self.data_dir.new_log(self.directory)
        fill(self.log, END // 2)
        compaction.flush(self.log, active=True)
        self.ranges = [(view.base, view.next_base) for view in self.log.closed()]
        self.folder = self.log.directory

    def remove(self, *numbers):
        for number in numbers:
            for path in self.folder.glob(f"{self.ranges[number][0]:020d}.*"):
                path.unlink()

    def stop(self, *, clean=True):
        self.directory.close(clean)

    def start(self):
        self.directory = self.data_dir.open()
        self.log = self.directory.logs[TP]
        self.log.begin(self.log.leader_epoch + 1, 0)
        return self.log

    def assert_lost(self, start, stop):
        assert self.log.gaps == ((start, stop),)
        read = [header.base_offset for _, header in iter_batches(log_bytes(self.log))]
        assert read == [offset for offset in range(0, END, 2) if not start <= offset < stop]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [SMALL, TIERED, COMPACTED], ids=["local", "tiered", "compacted"])
@pytest.mark.parametrize("numbers", [(0,), (0, 1), (2,), (1, 2, 3), (4,)], ids=str)
@pytest.mark.parametrize("when", ["stopped", "killed", "running"])
def test_removed_segments_are_a_gap(tmp_path, settings, numbers, when):
    written = Written(tmp_path, settings)
    gap = written.ranges[numbers[0]][0], written.ranges[numbers[-1]][1]
    if when == "running":
        written.remove(*numbers)
        assert written.log.integrity.check_files(written.log.integrity.plan_file_check()())
    else:
        written.stop(clean=when == "stopped")
        written.remove(*numbers)
        written.start()
    written.assert_lost(*gap)
    written.stop()
    written.start()
    written.assert_lost(*gap)


def test_read_finds_a_removed_segment(tmp_path):
    written = Written(tmp_path)
    written.stop()
    written.start()
    written.remove(2)
    log_bytes(written.log)
    written.assert_lost(*written.ranges[2])


@pytest.mark.parametrize("is_running", [False, True])
def test_truncated_segment_is_a_gap_even_without_its_indexes(tmp_path, is_running):
    written = Written(tmp_path)
    base, stop = written.ranges[1]
    if not is_running:
        written.stop()
    path = written.folder / segment_file(base, Suffix.LOG)
    position, last = list(iter_batches(path.read_bytes()))[-1]
    written.remove(1)
    path.write_bytes(log_of(tmp_path, base)[:position])
    if is_running:
        written.log.integrity.check_files(written.log.integrity.plan_file_check()())
    else:
        written.start()
    written.assert_lost(last.base_offset, stop)


def log_of(root, base):
    return (Written(root / "twin").folder / segment_file(base, Suffix.LOG)).read_bytes()


def test_newest_segments_lost_after_a_crash_are_not_assigned_again(tmp_path):
    written = Written(tmp_path)
    written.stop(clean=False)
    assert not (written.data_dir.data / RECOVERY_POINT_CHECKPOINT).exists()
    start, stop = written.ranges[-1]
    written.ranges.append((stop, END))
    written.remove(-2, -1)
    log = written.start()
    assert (log.gaps, log.log_end) == (((start, stop),), stop)


def expire(log, offset):
    log.move_log_start(offset)


def compact(log, _):
    compaction.clean(log, T0 + 1000)


@pytest.mark.parametrize(
    ("settings", "change", "by_tierd"),
    [
        (SMALL, expire, True),
        (SMALL, expire, False),
        (COMPACTED, compact, True),
        (COMPACTED, compact, False),
        (TIERED, lambda log, offset: log.evict(offset), True),
    ],
)
def test_deletions_leave_no_gap(tmp_path, settings, change, by_tierd):
    """Kafka and earlier releases leave the inventory as it was."""
    written = Written(tmp_path, settings)
    inventory = (written.folder / INVENTORY_FILE).read_bytes()
    change(written.log, written.ranges[2][0])
    assert not written.log.integrity.check_files(written.log.integrity.plan_file_check()())
    written.directory.trash.empty(all_of_it=True)
    written.stop(clean=not by_tierd)
    if not by_tierd:
        (written.folder / INVENTORY_FILE).write_bytes(inventory)
    assert (written.folder / INVENTORY_FILE).read_bytes() != inventory or not by_tierd
    assert written.start().gaps == ()
    written.stop()
    written.data_dir.settings = SMALL
    assert written.start().gaps == ()


def test_first_start_lists_the_segments_of_an_older_directory(tmp_path):
    written = Written(tmp_path)
    written.stop()
    (written.folder / INVENTORY_FILE).unlink()
    assert written.start().gaps == ()
    written.stop()
    written.remove(1)
    written.start()
    written.assert_lost(*written.ranges[1])


def test_inventory_format():
    segments = [ListedSegment(0, 10, 256, 1), ListedSegment(10, 20, 512, 2)]
    raw = encode_inventory(segments)
    assert raw[:32].hex(" ", 8) == "0000000000000000 000000000000000a 0000000000000100 0000000000000001"
    assert (len(raw), parse_inventory(raw)) == (72, segments)
    assert parse_inventory(b"\x01" + raw[1:]) == segments[1:]
    assert parse_inventory(raw[:-1]) == segments[:1]


def replace_with_copy(path):
    shutil.copy(path, path.with_suffix(".copy"))
    path.with_suffix(".copy").replace(path)


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0), replace_with_copy])
@pytest.mark.parametrize("is_idle", [True, False])
def test_changed_active_segment_rejects_appends_and_keeps_its_offsets(tmp_path, damage, is_idle):
    written = Written(tmp_path)
    log = written.log
    if not is_idle:
        log.append(batch(2), now_ms=T0)
    damage(written.folder / log.active_log()[0])
    if not is_idle and damage is os.unlink:
        log.append(batch(2), now_ms=T0)  # acknowledged before the next check
    if not is_idle:
        assert log.durability.unflushed(active=True) is None
    end = log.log_end
    with pytest.raises(StorageFailed, match="while tierd was running"):
        log.append(batch(2), now_ms=T0)
    written.stop(clean=False)
    log = written.start()
    assert log.gaps == (() if damage is replace_with_copy else ((written.ranges[-1][1], end),))
    assert log.log_end == end


@pytest.mark.parametrize("is_replaced", [False, True])
def test_nothing_is_created_where_the_data_directory_was(tmp_path, is_replaced):
    written = Written(tmp_path)
    data = written.data_dir.data
    data.rename(tmp_path / "moved")
    if is_replaced:
        shutil.copytree(tmp_path / "moved", data)
    before = sorted(tmp_path.glob("data/**/*"))
    with pytest.raises(OSError, match="unmounted, removed or replaced"):
        written.directory.create(replace(TP, partition=1), written.log.topic_id, SMALL)
    written.stop()
    assert sorted(tmp_path.glob("data/**/*")) == before
    assert data.exists() == is_replaced
    assert written.directory.set_aside.gap_file(TP, written.log.topic_id).load().reserved_end == END


def test_assigned_end_of_another_witness_becomes_a_gap(tmp_path):
    written = Written(tmp_path)
    written.log.begin(1, 0, assigned_end=END + 5)
    assert (written.log.gaps, written.log.log_end) == (((END, END + 5),), END + 5)


@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.parametrize("clean", [True, False])
def test_batch_with_a_corrupt_base_offset_is_not_served(tmp_path, clean, number):
    written = Written(tmp_path)
    written.stop(clean=clean and not number)  # a clean start reads only the first batch and the last ones
    path = written.folder / written.log.active_log()[0]
    raw = bytearray(path.read_bytes())
    position, header = list(iter_batches(bytes(raw)))[number]
    raw[position + 6] ^= 1
    path.write_bytes(raw)
    log = written.start()
    assert (log.gaps, log.log_end) == (((header.base_offset, END),), END)
    assert max(found.next_offset for found, _ in log.batches()) == header.base_offset


@pytest.mark.parametrize("is_rolled", [False, True])
def test_outdated_leader_epoch_checkpoint_is_completed_from_the_batches(tmp_path, is_rolled):
    written = Written(tmp_path)
    path = written.folder / LEADER_EPOCH_CHECKPOINT
    outdated = path.read_bytes()
    written.log.begin(3, 0)
    fill(written.log, 20)
    if is_rolled:
        written.log.roll()
    written.stop()
    path.write_bytes(outdated)
    assert [(entry.epoch, entry.start_offset) for entry in written.start().epochs] == [(0, 0), (3, END), (4, END + 40)]


def test_gap_of_a_log_without_records_ages_from_its_discovery(tmp_path):
    """Retention would otherwise remove it at once, and with it the report of the loss."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    directory.create(TP, TOPIC_ID, SMALL).begin(0, 0, assigned_end=10)
    for _ in ("now", "after a restart"):
        assert [segment.age_anchor_ms for segment in directory.logs[TP].closed()] == [data_dir.clock.now_ms()]
        directory.close(clean=True)
        directory = data_dir.open()
    directory.close(clean=True)


@pytest.mark.parametrize("mishap", ["lost", "corrupt", "rolled back"])
def test_gaps_survive_a_mishap_of_the_state_directory(tmp_path, mishap):
    written = Written(tmp_path)
    written.stop()
    written.remove(1)
    written.start()
    written.stop()
    (gap_file,) = tmp_path.rglob("gaps-*.json")
    with_one_gap = gap_file.read_bytes()
    written.remove(3)
    written.start()
    written.stop()
    if mishap == "lost":
        gap_file.unlink()
    else:
        gap_file.write_bytes(with_one_gap if mishap == "rolled back" else b"{")
    assert written.start().gaps == (written.ranges[1], written.ranges[3])


def test_start_copies_the_gap_file_of_an_earlier_release(tmp_path):
    written = Written(tmp_path)
    written.stop()
    written.remove(1)
    written.start()
    for pattern in ("tierd-gaps-*.json", "gaps-*.json"):
        written.stop()
        (path,) = tmp_path.rglob(pattern)
        path.unlink()
        written.start()
        written.assert_lost(*written.ranges[1])

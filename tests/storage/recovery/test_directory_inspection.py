"""Cases of `directory_inspection` that the generated directory states do not include."""

import os

import pytest

from kit.builders.kafka_log_dirs import rename_segment, v2, write_partition, write_segment
from tierd.base.errors import CorruptFile
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.recovery.directory_inspection import (
    SegmentFiles,
    inspect_partition,
    measure_segment,
    position_of,
    resolve_files,
)
from tierd.storage.recovery.leftover_files import clean_up_leftovers


@pytest.fixture
def directory(tmp_path):
    return write_partition(tmp_path, "t-0", [0, 10, 20, 30])


def logs(directory):
    """The shortened names of the authoritative logs. Also checks that a repair keeps exactly their bytes."""
    files = resolve_files(directory)
    paths = [files.segment(base).path() for base in files.bases]
    contents = [path.read_bytes() for path in paths]
    clean_up_leftovers(directory, PosixDisk())
    assert [path.read_bytes() for path in sorted(directory.glob("*.log*"))] == contents
    return [path.name[18:] for path in paths]


def test_unfinished_split_is_undone(directory):
    write_segment(directory, 10, range(10, 15), mark=".cleaned")
    write_segment(directory, 15, range(15, 20), mark=".swap")
    assert logs(directory) == ["00.log", "10.log", "20.log"]


def test_finished_split_replaces_the_segment(directory):
    write_segment(directory, 10, range(10, 15), mark=".swap")
    write_segment(directory, 15, range(15, 20), mark=".swap")
    assert logs(directory) == ["00.log", "10.log.swap", "15.log.swap", "20.log"]


def test_swap_after_a_cleaned_file_is_kept_if_it_is_the_only_copy(directory):
    write_segment(directory, 0, [9], mark=".cleaned")
    write_segment(directory, 10, [19], mark=".swap")
    rename_segment(directory, 10, new=".deleted")
    assert logs(directory) == ["00.log", "10.log.swap", "20.log"]


def test_damaged_swap_does_not_replace_an_intact_segment(directory):
    os.truncate(write_segment(directory, 10, [12, 19], mark=".swap"), 100)
    assert logs(directory) == ["00.log", "10.log", "20.log"]


def test_overlapping_segments_yield_each_offset_once(directory):
    write_segment(directory, 0, range(23))
    contents = inspect_partition(resolve_files(directory))
    assert ([(s.base, s.next_offset) for s in contents.segments], contents.holes) == ([(0, 20), (20, 30)], ())


def test_data_after_a_long_run_of_zeros_is_damage(directory):
    files = SegmentFiles(directory, 20)
    os.truncate(files.path(), 5 << 20)
    assert measure_segment(files).damage is None
    with files.path().open("ab") as file:
        file.write(b"x")
    extent = measure_segment(files)
    assert (extent.next_offset, extent.damage is None) == (30, False)


def test_position_does_not_depend_on_a_correct_index(directory):
    write_segment(directory, 0, range(10), per_batch=2)
    for index in ((directory / f"{0:020}.index").read_bytes(), bytes([0, 0, 0, 1, 0, 0, 0, 7]), b""):
        (directory / f"{0:020}.index").write_bytes(index)
        extent = measure_segment(SegmentFiles(directory, 0))
        assert position_of(extent, 8) == sum(len(v2([n, n + 1])) for n in range(0, 8, 2))
        with pytest.raises(CorruptFile, match="a batch spans it"):
            position_of(extent, 7)

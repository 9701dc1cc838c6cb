"""Offsets that the log is known to have assigned are not assigned again after it has lost its end."""

import os

import pytest

from kit.builders.logs import T0, TP, DataDirectory, batch, fill
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.view import LogSeed

SEED = LogSeed(encode_snapshot([]), b"0\n1\n0 0\n")


def stopped_log(tmp_path, *, clean):
    """Offsets 0 to 9 in five batches. Return the place, the segment and the position of each batch."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 5)
    directory.close(clean=clean)
    (path,) = log.directory.glob("*.log")
    return data_dir, path, [position for position, _ in iter_batches(path.read_bytes())]


def resume(place, *args, **kwargs):
    """Open the log and append a record. Return its offset and the gaps."""
    directory = place.open()
    log = directory.logs[TP]
    log.begin(1, *args, **kwargs)
    offset = log.append(batch(), now_ms=T0).first_offset
    directory.close(clean=True)
    return offset, log.gaps


@pytest.mark.parametrize(("kept_batches", "extra_bytes"), [(0, 0), (3, 0), (3, 70)])
def test_durable_offsets_become_a_gap(tmp_path, kept_batches, extra_bytes):
    place, path, positions = stopped_log(tmp_path, clean=True)
    os.truncate(path, positions[kept_batches] + extra_bytes)
    place.open().close(clean=True)  # rewrites the recovery point before any append
    assert resume(place, 0) == (10, ((2 * kept_batches, 10),))
    assert resume(place, 0) == (11, ((2 * kept_batches, 10),))


def test_gap_survives_a_crash_before_the_next_append(tmp_path):
    place, path, positions = stopped_log(tmp_path, clean=True)
    os.truncate(path, positions[3])
    for _ in range(3):
        directory = place.open()
        directory.logs[TP].begin(1, 0)
        assert (directory.logs[TP].log_end, directory.logs[TP].gaps) == (10, ((6, 10),))
        directory.close(clean=False)


def test_valid_batches_after_a_corrupt_one_reserve_their_offsets(tmp_path):
    place, path, positions = stopped_log(tmp_path, clean=False)
    raw = bytearray(path.read_bytes())
    raw[positions[1] + 70] ^= 1
    path.write_bytes(raw)
    assert resume(place, 0) == (10, ((2, 10),))


def test_torn_tail_above_the_recovery_point_is_no_gap(tmp_path):
    place, path, positions = stopped_log(tmp_path, clean=False)
    os.truncate(path, positions[4] + 70)
    assert resume(place, 0) == (8, ())


@pytest.mark.parametrize(("copied_to", "expected"), [(8, (10, ((8, 10),))), (10, (10, ()))])
def test_offsets_in_the_bucket_are_not_part_of_the_gap(tmp_path, copied_to, expected):
    place, path, positions = stopped_log(tmp_path, clean=True)
    os.truncate(path, positions[1])
    assert resume(place, copied_to, SEED) == expected


def test_takeover_discards_the_reservation_of_the_old_history(tmp_path):
    place, path, positions = stopped_log(tmp_path, clean=True)
    os.truncate(path, positions[3])
    assert resume(place, 4, SEED, over=True) == (4, ())

"""A message format that tierd does not know is refused, never repaired."""

import pytest

from kit.builders.logs import TP, DataDirectory, fill, slice_bytes
from tierd.base.errors import StartRefused
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT


def stopped_log(tmp_path, batches):
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    fill(data_dir.new_log(directory), batches)
    directory.close(clean=True)
    return data_dir, sorted((data_dir.data / str(TP)).glob("*.log"))


def set_magic_3(path, batches):
    raw = bytearray(path.read_bytes())
    for position, _ in list(iter_batches(raw))[batches]:
        raw[position + 16] = 3
    path.write_bytes(raw)


def contents(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("segment", "batches"), [(0, slice(None)), (-1, slice(None)), (-1, slice(-1, None))])
def test_start_is_refused_without_changing_a_file(tmp_path, clean, segment, batches):
    place, logs = stopped_log(tmp_path, 40)
    set_magic_3(logs[segment], batches)
    if not clean:
        (place.data / CLEAN_SHUTDOWN).unlink()
    before = contents(tmp_path)
    with pytest.raises(StartRefused, match=f"{logs[segment].name}.*unknown message format v3"):
        place.open()
    assert contents(tmp_path) == before


def test_recovery_does_not_truncate_an_unknown_batch_inside_a_segment(tmp_path):
    place, logs = stopped_log(tmp_path, 40)
    set_magic_3(logs[0], slice(3, 4))
    (place.data / CLEAN_SHUTDOWN).unlink()
    (place.data / RECOVERY_POINT_CHECKPOINT).unlink()
    before = [path.read_bytes() for path in logs]
    with pytest.raises(StartRefused, match="unknown message format v3"):
        place.open()
    assert ([path.read_bytes() for path in logs], place.set_aside_files()) == (before, [])


@pytest.mark.parametrize("batches", [slice(None), slice(-1, None)])
def test_old_segment_is_refused_on_first_read(tmp_path, batches):
    place, logs = stopped_log(tmp_path, 300)
    set_magic_3(logs[0], batches)
    directory = place.open()
    log = directory.logs[TP]
    before = contents(tmp_path)
    for _ in range(2):
        with pytest.raises(UnknownFormat, match="v3"):
            slice_bytes(log, 0)
    assert (contents(tmp_path), log.gaps) == (before, ())
    assert slice_bytes(log, int(logs[1].stem))
    directory.close(clean=True)

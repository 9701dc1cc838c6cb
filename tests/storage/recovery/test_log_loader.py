"""Loading a data directory: bytes read, parallelism, progress and cancellation."""

import threading
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, batch
from tierd.base.ids import TopicPartition
from tierd.storage.format.batch import assign_offset_and_epoch
from tierd.storage.format.file_names import RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.indexes import encode_time_entry
from tierd.storage.format.metadata_files import encode_checkpoint
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.index_rebuild import LoadCancelled, LoadProgress

pytestmark = pytest.mark.slow

MANY = 10_000


def read_bytes() -> int:
    """Return the number of bytes that this process has read from any file."""
    return int(Path("/proc/self/io").read_text().split("rchar: ")[1].split()[0])


def opened(data_dir: DataDirectory, reports: list[LoadProgress] | None = None) -> LogDirectory:
    return data_dir.open(settings=SMALL, on_progress=(reports if reports is not None else []).append)


def many(root: Path, count: int) -> DataDirectory:
    """Create a log of *count* closed single-record segments, as left by a kill."""
    data_dir = DataDirectory(root)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(1, size=300), now_ms=T0)
    directory.write_checkpoints()
    directory.close(clean=False)
    directory.journal.remove()  # A startup reads all of it, whatever the logs have.
    folder, raw = data_dir.data / f"{TP}", batch(1, size=300)
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX):
        (folder / segment_file(0, suffix)).unlink()
    for base in range(count):
        assign_offset_and_epoch(raw, 0, base, 0)
        (folder / segment_file(base, Suffix.LOG)).write_bytes(raw)
        (folder / segment_file(base, Suffix.INDEX)).write_bytes(b"")
        (folder / segment_file(base, Suffix.TIME_INDEX)).write_bytes(encode_time_entry(T0, base, base))
        (folder / segment_file(base, Suffix.SNAPSHOT)).write_bytes(encode_snapshot([]))
    (folder / segment_file(count, Suffix.LOG)).write_bytes(b"")
    (folder / segment_file(count, Suffix.SNAPSHOT)).write_bytes(encode_snapshot([]))
    return data_dir


def test_startup_reads_only_from_the_recovery_point(tmp_path: Path) -> None:
    place = many(tmp_path, MANY)
    segment_bytes = (place.data / f"{TP}" / segment_file(0, Suffix.LOG)).stat().st_size
    (place.data / RECOVERY_POINT_CHECKPOINT).write_bytes(encode_checkpoint({TP: MANY - 10}))
    reports: list[LoadProgress] = []
    before = read_bytes()
    directory = opened(place, reports)
    used = read_bytes() - before
    log = directory.logs[TP]
    assert (log.log_end, log.recovery_point, len(log.closed())) == (MANY, MANY - 10, MANY)
    assert used < 10 * segment_bytes + 4096
    assert reports[0].segments_left == 11  # the active one, too
    assert reports[-1] == LoadProgress(place.data, 1, 0, 0, 0)

    before = read_bytes()
    assert log.view().closed[0].largest_timestamp_ms == T0
    assert read_bytes() - before <= MANY * 12 + 4096, "a segment's age needs only one time index entry"

    directory.close(clean=True)
    before = read_bytes()
    directory = opened(place)
    assert read_bytes() - before < 8192, "a clean shutdown needs no recovery"
    assert directory.logs[TP].log_end == MANY
    directory.close(clean=False)


def test_without_a_checkpoint_everything_is_read_once(tmp_path: Path) -> None:
    place = many(tmp_path, 500)
    (place.data / RECOVERY_POINT_CHECKPOINT).unlink()
    total = sum(path.stat().st_size for path in (place.data / f"{TP}").glob("*.log"))
    reports: list[LoadProgress] = []
    before = read_bytes()
    directory = opened(place, reports)
    used = read_bytes() - before
    assert total <= used < total * 1.2
    assert directory.logs[TP].log_end == 500
    left = [one.bytes_left for one in reports]
    assert left == sorted(left, reverse=True)
    assert total - reports[0].bytes_left < 1000
    assert reports[-1] == LoadProgress(place.data, 1, 0, 0, 0)
    directory.close(clean=False)


def several(root: Path, count: int = 12) -> DataDirectory:
    """Create *count* logs of a few segments each, as left by a kill."""
    data_dir = DataDirectory(root)
    directory = data_dir.open()
    for number in range(count):
        log = directory.create(TopicPartition("t", number), TOPIC_ID, SMALL)
        log.begin(0, 0)
        for i in range(40):
            log.append(batch(2, size=200, at_ms=T0 + i), now_ms=T0 + i)
    directory.close(clean=False)
    return data_dir


def test_logs_are_loaded_in_parallel(tmp_path: Path) -> None:
    place = several(tmp_path)
    together = threading.Barrier(2, timeout=30)
    first_two = iter(range(2))
    names: set[str] = set()
    real = place.disk.write_new

    def write_new(path: Path, data: bytes) -> None:
        names.add(threading.current_thread().name)
        if next(first_two, None) is not None:
            together.wait()  # passes only when two threads are in here at once
        real(path, data)

    place.disk.write_new = write_new  # type: ignore[method-assign,assignment]
    directory = opened(place)
    assert len(names) > 1
    assert {log.log_end for log in directory.logs.values()} == {80}
    assert [tp.partition for tp in directory.logs] == list(range(12))
    directory.close(clean=True)


def test_loading_can_be_cancelled(tmp_path: Path) -> None:
    place = several(tmp_path)

    def stop(progress: LoadProgress) -> None:
        if progress.segments_left < progress.logs * 3:
            raise LoadCancelled

    with pytest.raises(LoadCancelled):
        place.open(settings=SMALL, on_progress=stop)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("open")]
    directory = opened(place)  # the lock was released and no data was lost
    assert {log.log_end for log in directory.logs.values()} == {80}
    directory.close(clean=False)


def test_io_error_aborts_loading(tmp_path: Path) -> None:
    place = several(tmp_path)
    file = place.data / "t-7" / segment_file(0, Suffix.LOG)
    file.unlink()
    file.symlink_to(file)  # opening it fails with ELOOP
    with pytest.raises(OSError, match="t-7"):
        opened(place)
    file.unlink()
    directory = opened(place)
    assert len(directory.logs) == 12
    directory.close(clean=False)

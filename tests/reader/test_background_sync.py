"""The writer that syncs a restored segment during its download."""

import errno
from concurrent.futures import Future

import pytest

from tierd.reader.segment_download import SYNC_BYTES, BackgroundSyncWriter

PIECE = bytes(SYNC_BYTES)


class FakeFile:
    def __init__(self):
        self.positions = []

    def pwrite(self, data, position):
        self.positions.append(position)

    def fsync(self):
        raise AssertionError("the test completes the futures itself")


class ManualTasks:
    def __init__(self):
        self.futures = []

    def submit(self, _):
        self.futures.append(Future())
        return self.futures[-1]


def test_one_sync_runs_at_a_time_and_a_queued_one_is_cancelled():
    file, tasks = FakeFile(), ManualTasks()
    with BackgroundSyncWriter(file, tasks) as writer:
        for _ in range(4):
            writer.append(PIECE)
        assert len(tasks.futures) == 1
        tasks.futures[0].set_result(None)
        writer.append(PIECE)
    assert [future.cancelled() for future in tasks.futures] == [False, True]
    assert file.positions == [number * SYNC_BYTES for number in range(5)]


@pytest.mark.parametrize("later_pieces", [0, 1])
def test_error_of_a_background_sync_is_raised(later_pieces):
    tasks = ManualTasks()

    def write():
        with BackgroundSyncWriter(FakeFile(), tasks) as writer:
            writer.append(PIECE)
            writer.append(PIECE)
            tasks.futures[0].set_exception(OSError(errno.EIO, "Input/output error"))
            for _ in range(later_pieces):
                writer.append(PIECE)

    with pytest.raises(OSError, match="Input/output error"):
        write()

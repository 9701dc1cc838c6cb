"""The requests of a conversion, and its early writes to the disk."""

import errno
from unittest.mock import patch

import pytest

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.config.topic_settings import MIB
from tierd.reader.wal import downloads
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.plan import plan_conversion
from tierd.reader.wal.view_scope import open_wal_view
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk

OBJECTS = 8


@pytest.fixture
def bucket():
    """Every object has 1 MiB of the topic `busy`. Only the first has a record of `quiet`."""
    wal = WalBuilder(Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:"))
    (busy,), (quiet,) = wal.create_topic("busy"), wal.create_topic("quiet")
    quiet.append(b"a")
    for _ in range(OBJECTS):
        busy.append(bytes(MIB))
        wal.write_object()
    return wal.bucket


def list_request_sizes(bucket, topic, directory):
    plan = plan_conversion(bucket, lambda name, _: name == topic)
    with patch.object(bucket.store, "get", wraps=bucket.store.get) as get:
        convert_wal(bucket, plan, directory, PosixDisk())
    return [stop - start for (_, start, stop), _ in get.call_args_list]


def test_needed_object_takes_one_request(bucket, tmp_path):
    assert len(list_request_sizes(bucket, "busy", tmp_path)) == OBJECTS


def test_unneeded_data_is_skipped_after_one_window(bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "_WINDOW_BYTES", 2 * MIB)
    assert sum(list_request_sizes(bucket, "quiet", tmp_path)) < 4 * MIB


def test_error_of_background_fsync_is_raised(bucket, tmp_path):
    with (
        patch.object(PosixDisk, "fsync_file", side_effect=OSError(errno.EIO, "write failed")),
        pytest.raises(OSError, match="write failed"),
        open_wal_view(bucket, parent=tmp_path),
    ):
        pass

"""The valid prefix of a remote segment that an unclean election has truncated."""

from pathlib import Path

from kit.builders.plugin_bucket import PartitionBuilder
from kit.builders.remote_log import list_segments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_loader import load_row
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.pins.pinned_epochs import download_valid_prefix


def test_prefix_of_a_remote_segment_is_downloaded(tmp_path: Path) -> None:
    store = MemoryStore(FakeClock())
    bucket = Bucket(store, KEYS, "memory:")
    made = PartitionBuilder("orders")
    for at in range(8):
        made.data(1000 + at)
    made.upload(store, (0, 3), (3, 8))
    before, diverged = _remotes(bucket, made)
    cut = download_valid_prefix(bucket, PosixDisk(), tmp_path / "log", tmp_path / "cut", diverged, 6, before)
    assert (tmp_path / "cut" / file_names.log_file(3)).read_bytes() == made.log(3, 6)
    assert (cut.base, cut.next_base, cut.size_bytes) == (3, 6, len(made.log(3, 6)))
    assert (tmp_path / "cut" / file_names.snapshot_file(6)).exists()


def _remotes(bucket: Bucket, made: PartitionBuilder) -> list[RemoteSegment]:
    folder = bucket.keys.partition_folder(made.topic, made.topic_id, made.partition)
    rows = [
        load_row(bucket.store, bucket.keys, found, {}) for found in list_segments(bucket.store, bucket.keys, folder)
    ]
    return [row.remote for row in rows if row is not None]

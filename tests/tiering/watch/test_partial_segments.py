"""Partial segments: a range of a local segment, and the prefix of a remote one."""

from pathlib import Path

import pytest

from kit.builders.plugin_bucket import PartitionBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import view_of
from kit.golden import golden
from kit.harnesses.own_tierer import KEYS
from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import TopicSettings
from tierd.remote.memory_store import MemoryStore
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.format.txn_index import parse_txn_index
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.catalog.segment_loader import list_segments, load_row
from tierd.tiering.watch.partial_segments import download_valid_prefix, extract_range

RECORDED = golden("kafka") / "clean" / "txn-0"


def test_suffix_has_the_last_batches_and_their_aborted_transactions(tmp_path: Path) -> None:
    view = view_of(RECORDED, TopicSettings())
    segment = next(item for item in view.closed if (RECORDED / file_names.txn_index_file(item.base)).exists())
    raw = (RECORDED / file_names.log_file(segment.base)).read_bytes()
    aborts = parse_txn_index((RECORDED / file_names.txn_index_file(segment.base)).read_bytes())
    for header in [header for _, header in iter_batches(raw)][1:]:
        start, folder = header.base_offset, tmp_path / str(header.base_offset)
        cut = extract_range(PosixDisk(), RECORDED, folder, segment, start, segment.next_base)
        extracted = (folder / file_names.log_file(start)).read_bytes()
        assert (cut.base, cut.next_base, cut.size_bytes) == (start, segment.next_base, len(extracted))
        assert raw.endswith(extracted)
        assert next(found for _, found in iter_batches(extracted)).base_offset == start
        path = folder / file_names.txn_index_file(start)
        left = parse_txn_index(path.read_bytes()) if path.exists() else []
        assert left == [item for item in aborts if item.marker_offset >= start]
        assert (folder / file_names.snapshot_file(segment.next_base)).exists()


def test_middle_range_has_the_producer_state_at_its_own_end(tmp_path: Path) -> None:
    closed = view_of(RECORDED, TopicSettings()).closed
    segment = next(item for item in closed if (RECORDED / file_names.txn_index_file(item.base)).exists())
    abort, *_ = parse_txn_index((RECORDED / file_names.txn_index_file(segment.base)).read_bytes())
    headers = [header for _, header in iter_batches((RECORDED / file_names.log_file(segment.base)).read_bytes())]
    start, stop = headers[1].base_offset, abort.marker_offset
    extract_range(PosixDisk(), RECORDED, tmp_path, segment, start, stop)
    extracted = [header for _, header in iter_batches((tmp_path / file_names.log_file(start)).read_bytes())]
    assert extracted == [header for header in headers[1:] if header.base_offset < stop]
    assert not (tmp_path / file_names.txn_index_file(start)).exists()
    producers = parse_snapshot((tmp_path / file_names.snapshot_file(stop)).read_bytes())
    assert abort.first_offset in {item.txn_first_offset for item in producers}


def test_range_that_splits_a_batch_is_rejected(tmp_path: Path) -> None:
    recorded = golden("kafka") / "clean" / "codec-none-0"
    segment = view_of(recorded, TopicSettings()).closed[0]
    raw = (recorded / file_names.log_file(segment.base)).read_bytes()
    long = next(header for _, header in iter_batches(raw) if header.next_offset - header.base_offset > 1)
    with pytest.raises(CorruptFile, match="a batch spans offset"):
        extract_range(PosixDisk(), recorded, tmp_path / "cut", segment, long.base_offset + 1, segment.next_base)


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

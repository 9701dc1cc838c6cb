"""Writes a one-segment partition from batches that the restore generates, such as consumer group offsets."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs
from tierd.storage.format.file_names import Suffix, partition_directory, segment_file
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.tools.restore.partition_directory import staging_path

_INTERVAL_BYTES = 4096
EPOCH = 0
"""The leader epoch of the generated batches."""


def remove_partitions(disk: Disk, root: Path, names: Iterable[TopicPartition], topic_id: Uuid) -> None:
    """Durably remove what an earlier run has written of these partitions. Raises OSError."""
    for name in names:
        folder = staging_path(root, name, topic_id)
        final = root / partition_directory(name)
        if path_exists(final):
            disk.replace(final, folder)  # so that a crash leaves no partition without some of its files
            disk.fsync_dir(root)
        if path_exists(folder):
            for file in folder.iterdir():
                disk.unlink(file)
            disk.rmdir(folder)


def make_partition(disk: Disk, root: Path, name: TopicPartition, topic_id: Uuid, batches: Sequence[bytes]) -> int:
    """Durably create the partition in *root* from *batches*, which start at offset 0, and return its log end offset.

    A directory from an earlier run is replaced. Raises DiskFull, OSError.
    """
    remove_partitions(disk, root, [name], topic_id)
    folder = staging_path(root, name, topic_id)
    final = root / partition_directory(name)
    builder, end, position = IndexBuilder(0), 0, 0
    for raw in batches:
        header = parse_header(raw)
        builder.note(position, len(raw), header.last_offset, header.max_timestamp_ms, _INTERVAL_BYTES)
        position, end = position + len(raw), header.next_offset
    builder.note_time()
    disk.mkdir(folder)
    for file, content in (
        (segment_file(0, Suffix.LOG), b"".join(batches)),
        (segment_file(0, Suffix.INDEX), builder.offsets.to_bytes()),
        (segment_file(0, Suffix.TIME_INDEX), builder.times.to_bytes()),
        (segment_file(end, Suffix.SNAPSHOT), encode_snapshot([])),
        (file_names.LEADER_EPOCH_CHECKPOINT, encode_epochs([EpochEntry(EPOCH, 0)])),
        (file_names.PARTITION_METADATA, encode_partition_metadata(topic_id)),
    ):
        disk.write_new(folder / file, content)
        disk.fsync_file(folder / file)
    disk.fsync_dir(folder)
    disk.replace(folder, final)
    disk.fsync_dir(root)
    return end

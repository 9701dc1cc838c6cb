"""Reads leader epochs from the batches of segments, which outlast Kafka's leader epoch checkpoint. Blocking."""

import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from tierd.base.files import Disk, path_exists
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.segment_download import fetch_segment
from tierd.reader.segments.prefix import prefix_below, whole_segment
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.topic_files import displaced_id, hash_id
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, Suffix
from tierd.storage.format.indexes import encode_txn_index
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import LogFile, open_log
from tierd.tiering.upload.segment_rewrite import strip_markerless
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import LastRecord, begins_after, has_other_record, is_divergent, merge_epochs
from tierd.watch.model.replicas import PinnedSegments, Replica
from tierd.watch.pins.pin_directory import copy_bytes


def select_contiguous(segments: Sequence[SegmentView], offset: int) -> list[SegmentView]:
    """Return the contiguous run of *segments* that has *offset*."""
    spans = merge_spans((segment.base, segment.next_base) for segment in segments)
    start, stop = next((span for span in spans if span[0] <= offset < span[1]), (0, 0))
    return [segment for segment in segments if start <= segment.base < stop]


def read_batch_epochs(directory: Path, segments: Sequence[SegmentView]) -> list[EpochStart]:
    """Return the leader epochs of contiguous *segments*. Raises OSError."""
    epochs = merge_epochs(entry for segment in segments for entry in _read_segment(directory, segment))
    return [EpochStart(epochs[0].epoch, segments[0].base), *epochs[1:]] if epochs else []


def _read_segment(directory: Path, segment: SegmentView) -> Iterator[EpochStart]:
    with open_log(directory, segment.base) as file:
        yield from _read_file(file, segment.next_base)


def _read_file(file: LogFile, stop: int = file_names.MAX_OFFSET) -> Iterator[EpochStart]:
    return (EpochStart(header.leader_epoch, header.base_offset) for header in file.iter_epoch_starts(stop))


def read_replica_epochs(replica: Replica, records: Iterable[tuple[int, int]]) -> list[EpochStart]:
    """Return the replica's leader epochs, for a comparison with the offset and epoch of each of *records*.

    Retention raises the start of the first epoch, so it is read from the files that Kafka has not removed yet. Their
    earlier epochs are ignored, because a truncation marks files for deletion too. Raises OSError.
    """
    checkpoint = read_epochs(replica.directory)
    hidden = (offset for offset, epoch in records if begins_after(checkpoint, LastRecord(offset, epoch)))
    last_hidden = max(hidden, default=-1)
    bases = (base for base in (*replica.expired, *replica.bases) if base <= last_hidden)
    entries = (entry for base in bases for entry in _read_kafka_segment(replica, base))
    first = next((entry for entry in entries if entry.epoch == checkpoint[0].epoch), None)
    return checkpoint if first is None else merge_epochs([first, *checkpoint])


def _read_kafka_segment(replica: Replica, base: int) -> list[EpochStart]:
    for path in replica.list_paths(file_names.log_file(base)):
        index_path = path.with_name(path.name.replace(Suffix.LOG, Suffix.INDEX))
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            return merge_epochs(_read_file(LogFile(file.fileno(), path, base, index_path)))
    return []


def read_replacing_epochs(pinned: PinnedSegments, record: LastRecord) -> list[EpochStart]:
    """Return the epochs after that of *record* in the segments that begin at or before it. Raises OSError."""
    segments = (segment for segment in pinned.closed if segment.base <= record.offset)
    entries = (entry for segment in segments for entry in _read_segment(pinned.directory, segment))
    return merge_epochs(entry for entry in entries if entry.epoch > record.epoch)


def read_batch_end(directory: Path, base: int, offset: int) -> tuple[int, int] | None:
    """Return the last offset and the leader epoch of a segment's first batch that reaches *offset*. Raises OSError."""
    with open_log(directory, base) as file:
        header = file.read_header(file.find_position(offset))
    return None if header is None else (header.last_offset, header.leader_epoch)


def has_other_batch(
    head: HeadSummary, directory: Path, segment: SegmentView, stop: int = ALL_OFFSETS, *, start: int = 0
) -> bool:
    """Return whether the archive has another history where a leader epoch of the pinned *segment* begins.

    Its last record can match nevertheless: after a hidden election, the archive continues the old log with the new one.
    Only the offsets [start, stop) are compared, including the first and the last of them. Raises OSError.
    """
    epochs = merge_epochs(_read_segment(directory, segment))
    records = [(entry.start, entry.epoch) for entry in epochs if entry.start < stop]
    if records and stop <= segment.next_base:
        records.append((stop - 1, records[-1][1]))
    if earlier := [epoch for offset, epoch in records if offset < start < segment.next_base]:
        records.append((start, earlier[-1]))
    return any(has_other_record(head, *record) for record in records if record[0] >= start)


def read_history(directory: Path, run: Sequence[SegmentView], checkpoint: Sequence[EpochStart]) -> list[EpochStart]:
    """Return the epochs of a contiguous *run*, and those of the *checkpoint* if it continues them. Raises OSError."""
    epochs = read_batch_epochs(directory, run)
    if not epochs or not checkpoint:
        return epochs
    stop = max(segment.next_base for segment in run)
    is_connected = checkpoint[0].start <= stop and not is_divergent(checkpoint, stop - 1, epochs[-1].epoch)
    return merge_epochs([*epochs, *checkpoint]) if is_connected else epochs


def restore_trimmed_epochs(checkpoint: Sequence[EpochStart], pinned: PinnedSegments | None) -> list[EpochStart]:
    """Prepend the epochs that retention has removed from a replica's *checkpoint*, as far as its pins have them."""
    if pinned is None or not checkpoint:
        return list(checkpoint)
    start = checkpoint[0].start
    before = [segment for segment in pinned.closed if pinned.contiguous_from <= segment.base < start]
    # The offsets before the first batch may have been compacted away, and then have no known epoch.
    run = select_contiguous(before, start - 1)
    epochs = (entry for segment in run for entry in _read_segment(pinned.directory, segment))
    trimmed = (entry for entry in epochs if entry.start < start and entry.epoch <= checkpoint[0].epoch)
    return merge_epochs([*trimmed, *checkpoint])


# --- Writes the valid prefix of a segment whose later records an unclean election discarded. Blocking.
# The files are written to a scratch directory and are rebuilt after a crash.
def truncate_pinned_segment(
    disk: Disk, folder: Path, segment: SegmentView, stop: int, *, source: Path | None = None
) -> None:
    """Durably replace *segment* in *folder* with its part before offset *stop*, read from there or from *source*.

    Files are replaced, never modified, because they may be linked to Kafka's. The log is replaced last, so the
    operation can be repeated after a crash. Raises CorruptFile, DiskFull, OSError.
    """
    scratch = folder.with_name(f"{folder.name}{file_names.TMP}")
    try:
        _copy_prefix(disk, source or folder, scratch, segment, stop)
        disk.set_mtime(scratch / file_names.log_file(segment.base), segment.append_ms)
        files = (file_names.index_file, file_names.time_index_file, file_names.txn_index_file, file_names.log_file)
        for name in (file_names.snapshot_file(stop), *(file(segment.base) for file in files)):
            if path_exists(scratch / name):
                disk.fsync_file(scratch / name)
                disk.replace(scratch / name, folder / name)
            elif path_exists(folder / name):
                disk.unlink(folder / name)
            disk.fsync_dir(folder)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def download_valid_prefix(
    bucket: Bucket,
    disk: Disk,
    source: Path,
    folder: Path,
    diverged: RemoteSegment,
    stop: int,
    before: RemoteSegment | None,
) -> SegmentView:
    """Download the records of *diverged* before offset *stop*, as a segment in *folder*.

    *source* has the leader epoch checkpoint. *before* is the preceding segment, if any. Raises NotFound, CorruptFile,
    KeyMissing, RemoteUnavailable, DiskFull, OSError.
    """
    _recreate(folder)
    prefix = prefix_below(bucket, diverged, stop)
    prefixes = [prefix] if before is None else [whole_segment(before), prefix]
    fetch_segment(bucket, disk, folder, prefixes, len(prefixes) - 1, lambda _: None)
    strip_markerless(disk, folder / file_names.txn_index_file(diverged.base))
    if path_exists(source / LEADER_EPOCH_CHECKPOINT):
        disk.write_new(folder / LEADER_EPOCH_CHECKPOINT, (source / LEADER_EPOCH_CHECKPOINT).read_bytes())
    return SegmentView(
        base=diverged.base,
        next_base=stop,
        size_bytes=prefix.size_bytes,
        largest_timestamp_ms=diverged.largest_timestamp_ms,
        append_ms=diverged.append_ms,
    )


def _recreate(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(0o700, parents=True)


def _copy_prefix(disk: Disk, source: Path, folder: Path, segment: SegmentView, stop: int) -> None:
    """Write the part of *segment* before offset *stop* to *folder*. The uploader builds the offset and time indexes."""
    _recreate(folder)
    prefix = SegmentSlicer(source, segment).slice(segment.base, stop)
    with open_log(source, segment.base) as file:
        copy_bytes(disk, file.fd, prefix.size_bytes, folder / file_names.log_file(segment.base))
    disk.write_new(folder / file_names.snapshot_file(stop), prefix.snapshot)
    if prefix.aborted:  # Kafka writes no empty transaction index
        disk.write_new(folder / file_names.txn_index_file(segment.base), encode_txn_index(list(prefix.aborted)))


# --- The id under which the pins that an election discarded are kept, and the archived topics that have their records.
# A node can stop between an upload and the release of the pins. It then strands records that the archive has too.
def discarded_id(origin: PartitionId, last: tuple[int, int]) -> PartitionId:
    """Return the partition id under which discarded pins are kept.

    *last* is the offset and leader epoch of the last discarded record, which identify the history before it.
    """
    offset, epoch = last
    return PartitionId(hash_id(origin.topic_id.raw + f"discarded {offset} {epoch}".encode()), origin.partition)


def find_archived_copies(
    origin: PartitionId,
    last: tuple[int, int],
    spans: Sequence[Span],
    leader_epoch: int,
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]],
) -> dict[PartitionId, Span]:
    """Return the partitions that together have all *spans* of the history that ends with the record *last*. Blocking.

    A displaced topic has its end, or *origin* if a further election has brought that history back. The segments before
    the truncation stay in *origin*, whose current epoch is *leader_epoch*. Each partition comes with its offsets.
    """
    offset, epoch = last
    displaced_ids = (displaced_id(origin.topic_id, later, 0) for later in range(epoch + 1, leader_epoch + 1))
    for topic_id in (*displaced_ids, origin.topic_id):
        part = PartitionId(topic_id, origin.partition)
        head, durable = durable_ranges(part)
        if head is None:
            continue
        if not any(epoch_at(entry.epochs, offset) == epoch for entry in head.read_between(offset, offset + 1)):
            continue
        if all(covers(durable, *span) for span in spans):
            return {part: (0, ALL_OFFSETS)}
        split = head.begun_at or 0
        in_both = [*intersect(durable_ranges(origin)[1], 0, split), *durable]
        if all(covers(in_both, *span) for span in spans):
            return {origin: (0, split), part: (split, ALL_OFFSETS)}
    return {}

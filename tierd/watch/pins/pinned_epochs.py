"""Reads leader epochs from the batches of segments, which outlast Kafka's leader epoch checkpoint. Blocking."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.offset_ranges import merge_spans
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.file_names import Suffix
from tierd.storage.view import SegmentView
from tierd.tiering.upload.log_boundaries import LogFile, open_log
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.epoch_comparison import LastRecord, begins_after, merge_epochs
from tierd.watch.model.head_coverage import has_other_record, is_divergent
from tierd.watch.model.replicas import PinnedSegments, Replica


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

"""Reads from the bucket the producer state and leader epochs (the seed) with which a log resumes at the remote end."""

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.log_stream import remote_batches, replay_producers
from tierd.reader.segments.segment_objects import NO_CACHE, IndexKind, SegmentCache, SegmentObjects
from tierd.remote.errors import NotFound, ObjectArchived, RequestRefused
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_header import NO_TIMESTAMP, BatchHeader, encode_header
from tierd.storage.format.indexes import AbortedEntry, OffsetIndex
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, parse_snapshot
from tierd.storage.state.producer_state import RETAINED_BATCHES, ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.view import LogSeed

log = logging.getLogger(__name__)

_MAX_REPLAYED_SEGMENTS = 3
"""The maximum number of segments to replay when their producer snapshots are lost."""


def load_seed(
    bucket: Bucket,
    segments: Sequence[RemoteSegment],
    cache: SegmentCache = NO_CACHE,
    list_all: Callable[[], Sequence[RemoteSegment]] | None = None,
) -> LogSeed:
    """Return the state at the end of *segments*, which are all committed segments of a partition, ascending.

    With *list_all*, they need only be the last ones. It is called if the leader epochs must be rebuilt.
    If the last snapshot is missing or corrupt, replay the batches since an earlier one. Blocking. Raises
    RemoteUnavailable (including KeyMissing) and ObjectArchived.
    """
    with_objects = [segment for segment in segments if segment.size_bytes]
    recent = reversed(with_objects[-_MAX_REPLAYED_SEGMENTS:])
    seed, later = find_snapshot(recent, lambda segment: _unless_lost(partial(read_seed, bucket, segment, cache)))
    if seed is not None and not later:
        return seed
    entries = [] if seed is None else parse_snapshot(seed.snapshot)
    for segment in later:
        entries = _unless_lost(partial(retry_if_corrupt, partial(_replay_segment, bucket, segment, entries))) or entries
    return build_seed(entries, with_objects if list_all is None else list_all())


def build_seed(producers: Iterable[ProducerEntry], segments: Sequence[RemoteSegment]) -> LogSeed:
    """Build a seed from *producers* and the leader epochs in the segments' manifests."""
    starts: dict[int, int] = {}
    for segment in segments:
        for entry in segment.epochs:
            starts.setdefault(entry.epoch, entry.start)
    epochs = [EpochEntry(epoch, start) for epoch, start in sorted(starts.items())]
    return LogSeed(snapshot=encode_snapshot(list(producers)), leader_epochs=encode_epochs(epochs))


def _unless_lost[T](read: Callable[[], T]) -> T | None:
    try:
        return read()
    except ObjectArchived:
        raise
    except (NotFound, RequestRefused, CorruptFile) as error:
        log.error("cannot restore producer state from a remote segment: %s", error)
        return None


def _replay_segment(bucket: Bucket, segment: RemoteSegment, before: Iterable[ProducerEntry]) -> list[ProducerEntry]:
    with remote_batches(bucket, segment) as batches:
        return replay_producers(ProducerStateManager.from_entries(before, 0), batches).entries()


def read_seed(bucket: Bucket, last: RemoteSegment, cache: SegmentCache = NO_CACHE) -> LogSeed:
    """Read the seed in the `.indexes` object of *last*. Raises CorruptFile, KeyMissing and the store's errors."""

    def parse(files: list[bytes]) -> LogSeed:
        parse_snapshot(files[0], last.indexes_key)
        parse_epochs(files[1], last.indexes_key)
        return LogSeed(snapshot=files[0], leader_epochs=files[1])

    objects = SegmentObjects(bucket, last)
    if cache.wants_indexes(last):
        objects.retry(objects.prefetch_indexes)
    seed = objects.indexes([IndexKind.PRODUCERS, IndexKind.EPOCHS], parse)
    cache.put(last, objects.cached)
    return seed


# --- Reads each producer's recent batches from the tail of the archive; a snapshot holds only the last one. Blocking.
# With `tierd.acks.durability=bucket`, a lost host has usually stored several batches whose responses were not sent yet.
# Their producers resend them to its successor, which must recognize each as a duplicate.
TAIL_BYTES = 16 * MIB
"""It must hold what a partition receives between two uploads for waiting producers."""
_MAX_SEGMENTS = RETAINED_BATCHES


def read_recent_batches(bucket: Bucket, segments: Sequence[RemoteSegment], snapshot: bytes) -> tuple[bytes, ...]:
    """Return the last batch headers of each producer, unless *snapshot* has none. Raise RemoteUnavailable."""
    if not parse_snapshot(snapshot):
        return ()
    recent: dict[int, deque[BatchHeader]] = defaultdict(partial(deque, maxlen=RETAINED_BATCHES))
    for segment, tail_bytes in reversed(list(_select_tails(segments))):
        try:
            for header in _iter_headers(bucket, segment, tail_bytes):
                recent[header.producer_id].append(header)
        except (CorruptFile, NotFound, RequestRefused) as error:
            log.warning("cannot read the recent batches of producers, so their retries may be refused: %s", error)
    return tuple(map(encode_header, chain.from_iterable(recent.values())))


def _select_tails(segments: Sequence[RemoteSegment]) -> Iterator[tuple[RemoteSegment, int]]:
    """Yield the newest segments first, each with the number of bytes to read."""
    left_bytes = TAIL_BYTES
    for segment in reversed(segments[-_MAX_SEGMENTS:]):
        if tail_bytes := min(left_bytes, segment.size_bytes):
            yield segment, tail_bytes
        left_bytes -= tail_bytes


def _iter_headers(bucket: Bucket, segment: RemoteSegment, tail_bytes: int) -> Iterator[BatchHeader]:
    objects = SegmentObjects(bucket, segment)
    start = _find_batch_start(objects, segment.size_bytes - tail_bytes)
    with bucket.transfers.memory.reserve(2 * (segment.size_bytes - start)):  # the stored and the decoded bytes
        tail = memoryview(objects.log_range(ByteRange(start, segment.size_bytes)))
        scan = SegmentScan(lambda at, length: tail[at : at + length], len(tail), segment.base, segment.stem)
        yield from (header for _, header in scan if header.has_producer and not header.control)
    scan.require_whole()


def _find_batch_start(objects: SegmentObjects, position: int) -> int:
    if not position:
        return 0
    index = objects.index(IndexKind.OFFSET, lambda raw: OffsetIndex(raw, objects.segment.base))
    entry = index.floor_position(position)
    return 0 if entry is None else entry.position


# --- Derives the producer state and the aborted transactions of a range of batches, to make a segment of it. No I/O.
class RangeSummary(NamedTuple):
    position: int
    """Where the first batch starts."""
    size_bytes: int
    last: BatchHeader | None
    latest: BatchHeader | None
    """The first batch with the largest timestamp, if any has one."""
    aborted: list[AbortedEntry]
    clean_to: int
    """The last offset at which no transaction is open."""
    needed_to: int
    """The end of the last batch below *due_to* that makes records visible: a marker or a non-transactional batch."""


def summarize_range(
    scan: SegmentScan, where: str, producers: ProducerStateManager, start: int, stop: int, due_to: int = 0
) -> RangeSummary:
    """Describe offsets [start, stop) of *scan*, and advance *producers* from the start of the scan to *stop*.

    Raises CorruptFile if a batch spans *start* or *stop*. The caller must check that the scan found no invalid batch.
    """
    first_position = size_bytes = clean_to = needed_to = 0
    last, latest, largest_ms, aborted = None, None, NO_TIMESTAMP, []
    for position, header in scan:
        base, next_offset, is_control = header.base_offset, header.next_offset, header.control
        if base < start < next_offset or base < stop < next_offset:
            offset = start if base < start else stop
            raise CorruptFile(where, position, f"a batch spans offset {offset}, where a remote segment ends")
        if base >= stop:
            break
        ended = apply_batch(producers, header, scan.batch(header) if is_control else b"", 0)
        if base < start:
            continue
        if last is None:
            first_position = position
        last, size_bytes = header, scan.good_bytes - first_position
        if header.max_timestamp_ms > largest_ms:
            latest, largest_ms = header, header.max_timestamp_ms
        if is_control and (entry := aborted_entry(ended)) is not None:
            aborted.append(entry)
        if producers.first_open is None:
            clean_to = next_offset
        if base < due_to and (is_control or not header.transactional):
            needed_to = next_offset
    return RangeSummary(first_position, size_bytes, last, latest, aborted, clean_to, needed_to)


def select_aborts(entries: Iterable[AbortedEntry], start: int, stop: int) -> list[AbortedEntry]:
    """Return the transaction index of offsets [start, stop). Of several *entries* for one marker, the last is used.

    Pass the entries of an existing index as well as those of a replay. Compaction can remove an aborted transaction's
    records and keep its marker, and only the index then has its entry.
    """
    by_marker = {entry.marker_offset: entry for entry in entries if start <= entry.marker_offset < stop}
    return [by_marker[marker] for marker in sorted(by_marker)]


def find_snapshot[Segment, Snapshot](
    newest_first: Iterable[Segment], read: Callable[[Segment], Snapshot | None]
) -> tuple[Snapshot | None, list[Segment]]:
    """Return the newest producer snapshot, and the segments to replay after it, oldest first.

    *read* returns the snapshot at the end of a segment, or None. *newest_first* limits how far back the search goes.
    """
    snapshot, later = None, []
    for segment in newest_first:
        if (snapshot := read(segment)) is not None:
            break
        later.append(segment)
    return snapshot, later[::-1]

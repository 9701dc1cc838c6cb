"""Reads from the bucket the producer state and leader epochs (the seed) with which a log resumes at the remote end."""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.batch_replay import find_snapshot
from tierd.archive.segments.remote_batches import remote_batches, replay_producers
from tierd.archive.segments.segment_cache import NO_CACHE, SegmentCache
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound, ObjectArchived, RequestRefused
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.store_factory import Bucket
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager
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

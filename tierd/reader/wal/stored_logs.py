"""Reads where the segments of partitions end, at a cost that does not depend on their length. Blocking."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract, uncovered
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.catalog.overlap_resolution import (
    OverlapCriteria,
    RunStart,
    limit_to_own_run,
    list_run_starts,
    select_segments,
)
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import list_partition, load_rows
from tierd.reader.listing.folders import PartitionKey, list_partitions
from tierd.reader.segments.log_stream import stoppable_group
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.documents import NewerFormat, retry_if_corrupt
from tierd.remote.format.heads import HEAD, Gap, Head, LossMap, read_page
from tierd.remote.format.topic_files import read_topic
from tierd.remote.object_keys import HeadKey
from tierd.remote.stores.factory import Bucket

_RECENT_ENTRIES = 3
"""A lost producer snapshot is rebuilt from this many segments."""
_MANY_PARTITIONS = 4
"""From this number on, two listings show which partitions of a topic need no request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredLog:
    """The end of a partition in the bucket, without the WAL."""

    end: int = 0
    """The uploaded end."""
    log_start: int = 0
    """It is not below the erased offsets."""
    segments: Sequence[CatalogSegment] = ()
    """The last authoritative segments that are intact, ascending. They include all that follow the head's."""
    gaps: Sequence[Gap] = ()
    lost: Sequence[Span] = ()
    """The losses that the head records."""
    holes: Sequence[Span] = ()
    """Recent offsets below `end` that no intact segment has."""
    unexplained: Sequence[Span] = ()
    """The holes that follow the head's end and are not among its gaps, as in a copy with an outdated head."""


def read_stored_logs(
    bucket: Bucket, partitions: Collection[PartitionKey], claims: Sequence[OwnerClaim]
) -> dict[PartitionId, StoredLog]:
    """Deleted and retired topics are left out. Raise RemoteUnavailable or NewerFormat."""
    by_topic: dict[Uuid, list[PartitionKey]] = defaultdict(list)
    for key in partitions:
        by_topic[key.topic_id].append(key)
    with stoppable_group(bucket) as (bucket, group):
        topics = group.imap(lambda keys: list(_survey_topic(bucket, keys)), by_topic.values())
        may_exist = dict(item for topic in topics for item in topic)
        logs = dict.fromkeys((key.part for key in may_exist), StoredLog())
        existing = [key for key, exists in may_exist.items() if exists]
        found = group.imap(partial(_read_log, bucket, claims), existing)
        return logs | {key.part: log for key, log in zip(existing, found, strict=True)}


def _survey_topic(bucket: Bucket, partitions: Sequence[PartitionKey]) -> Iterator[tuple[PartitionKey, bool]]:
    """Yield the *partitions* of a live topic, each with whether it may have a head or a segment."""
    topic, topic_id = partitions[0].topic, partitions[0].topic_id
    numbers = {key.partition for key in partitions}
    with bucket.transfers.group() as group:
        has_ended = group.submit(_has_ended, bucket, topic, topic_id)
        if len(partitions) >= _MANY_PARTITIONS:
            heads = group.submit(_list_head_numbers, bucket, topic, topic_id)
            numbers = {key.partition for key in list_partitions(bucket, topic, topic_id)} | heads.result()
    if not has_ended.result():
        yield from ((key, key.partition in numbers) for key in partitions)


def _list_head_numbers(bucket: Bucket, topic: str, topic_id: Uuid) -> set[int]:
    folder = bucket.keys.head(topic, topic_id, 0).rpartition("/")[0] + "/"
    heads = (bucket.keys.parse(info.key) for info in bucket.store.list(folder))
    return {key.partition for key in heads if isinstance(key, HeadKey)}


def _has_ended(bucket: Bucket, topic: str, topic_id: Uuid) -> bool:
    try:
        file = retry_if_corrupt(lambda: read_topic(bucket.store, bucket.keys, topic, topic_id))
    except NewerFormat:
        raise
    except CorruptFile:
        return False
    return file is not None and (file.deleted_ms is not None or file.retired_ms is not None)


def _read_log(bucket: Bucket, claims: Sequence[OwnerClaim], key: PartitionKey) -> StoredLog:
    """A hole can only be filled with the producer state before it, so the result begins with an intact segment."""
    runs, count = list_run_starts(claims, key.part), _RECENT_ENTRIES
    while True:
        log, listed_from = _read_end(bucket, key, runs, count)
        begins_with_hole = bool(log.holes) and log.holes[0][0] == listed_from
        if not begins_with_hole or listed_from <= log.log_start:
            return log
        count *= 2


def _read_end(bucket: Bucket, key: PartitionKey, runs: Sequence[RunStart], count: int) -> tuple[StoredLog, int]:
    """Return the log from the last *count* segments of the head on, and the offset at which that begins."""
    try:
        head, listed_from = retry_if_corrupt(lambda: _read_recent_head(bucket, key, runs, count))
    except NewerFormat:
        raise
    except CorruptFile:
        head, listed_from = None, 0
    listed = list_partition(bucket, key.topic, key.part, listed_from)
    rows = load_rows(bucket, listed, head)
    faults = find_faults(rows, (info for segment in listed for info in segment.objects.values()))
    selection = select_segments(rows, replace(OverlapCriteria.of(head, runs, faults), has_owner=True))
    end = selection.copied_to or 0
    spans = [(row.remote.base, row.remote.next_base) for row in selection.readable]
    losses = LossMap.of(head)
    gaps = losses.gaps
    holes_after_head = uncovered(spans, 0 if head is None else head.end_offset, end)
    log = StoredLog(
        end=end,
        log_start=0 if head is None else max(head.log_start, head.erased_end),
        segments=selection.readable,
        gaps=gaps,
        lost=losses.never_uploaded,
        holes=uncovered(spans, listed_from, end),
        unexplained=subtract(holes_after_head, [(gap.start, gap.stop) for gap in gaps]),
    )
    return log, listed_from


def _read_recent_head(
    bucket: Bucket, key: PartitionKey, runs: Sequence[RunStart], count: int
) -> tuple[Head | None, int]:
    """Return the head without its older entries, and the offset from which it has all."""
    head_key = bucket.keys.head(key.topic, key.topic_id, key.partition)
    head, _ = HEAD.now(bucket.store, head_key, None)
    if head is None:
        return None, 0
    for page in reversed(head.pages):
        if _find_recent_start(head, runs, count):
            break
        head = replace(head, entries=(*read_page(bucket.store, bucket.keys, head, page), *head.entries))
    start = _find_recent_start(head, runs, count)
    recent = tuple(entry for entry in head.entries if entry.base >= start)
    return replace(limit_to_own_run(head, runs), entries=recent), start


def _find_recent_start(head: Head, runs: Sequence[RunStart], count: int) -> int:
    end = limit_to_own_run(head, runs).end_offset
    bases = [entry.base for entry in head.entries if entry.size_bytes and entry.next_base <= end]
    return bases[-count] if len(bases) >= count else 0

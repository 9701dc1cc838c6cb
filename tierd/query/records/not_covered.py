"""The one account of what the archive does not cover of a selection, for every reader and for `tierd restore`.

Most of these are notes, and `is_failure` names the others. Records that the archive should have but cannot supply are
`MissingRecords` instead.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from itertools import count

from tierd.base.clock import format_timestamp
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.base.text import counted, printable
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.query.records.events import UNREADABLE
from tierd.query.records.plan import PartitionLog, latest_possible_ms, latest_record_ms, may_match
from tierd.query.records.selection import Selection
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.archive_end import find_end_ms, find_stop
from tierd.reader.inventory.deleted_records import DeletedRange, describe_deleted_topic
from tierd.reader.listing.reported_coverage import describe_unverified, has_expired, qualify_name
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.remote.format.heads import ALL_OFFSETS, LossMap
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket

_MAX_LISTED_ENDS = 2
_MAX_LISTED = 10


class NotCoveredKind(StrEnum):
    """The values appear in JSON output."""

    EARLIER_TOPIC = "earlier_topic"
    ARCHIVE_END = "archive_end"
    ARCHIVING_STOPPED = "archiving_stopped"
    EARLY_CUT = "early_cut"
    ARCHIVE_START = "archive_start"
    DELETED = "deleted"
    OPEN_TRANSACTION = "open_transaction"
    PARTIAL_TRANSACTION = "partial_transaction"
    REPLACED = "replaced"
    COMPACTED_START = "compacted_start"
    UNKNOWN_START = "unknown_start"
    UNKNOWN_PARTITIONS = "unknown_partitions"
    UNUSABLE_OBJECTS = "unusable_objects"
    NOT_EVALUATED = "not_evaluated"
    DOUBTFUL_EXPRESSION = "doubtful_expression"
    COMPACTED_STATE = "compacted_state"
    UNDECODABLE_KEYS = "undecodable_keys"
    MOVED_KEYS = "moved_keys"
    FIXED_END = "fixed_end"
    NO_KEY = "no_key"

    @property
    def is_warning(self) -> bool:
        """Whether the state that the records add up to may be wrong."""
        return self in (
            NotCoveredKind.COMPACTED_START,
            NotCoveredKind.UNKNOWN_START,
            NotCoveredKind.COMPACTED_STATE,
            NotCoveredKind.UNDECODABLE_KEYS,
            NotCoveredKind.MOVED_KEYS,
        )

    def is_failure(self, selection: Selection) -> bool:
        """Return whether the result of a read is not what *selection* asks for, although no record is missing."""
        if self in (NotCoveredKind.NOT_EVALUATED, NotCoveredKind.REPLACED):
            return True
        return selection.latest_per_key and self.is_warning


@dataclass(frozen=True, slots=True, kw_only=True)
class NotCovered:
    """A part of a selection that the result does not include. Field names are JSON keys."""

    kind: NotCoveredKind
    topic: str
    """For an earlier topic, the name by which to read that one."""
    partitions: tuple[int, ...]
    time_ms: int | None = None
    """When the archive of the first of these partitions ends, or the timestamp that caused an early cut."""
    offset: int | None = None
    """The first offset that an open transaction hides."""
    message: str

    def __str__(self) -> str:
        return self.message


def find_not_covered(
    contents: ArchiveContents,
    topics: Collection[ArchivedTopic],
    selection: Selection,
    *,
    bounded: Container[PartitionId] = (),
    excluded_ids: Collection[Uuid] = (),
) -> list[NotCovered]:
    """Return what the archive does not cover of *selection* in *topics*.

    The *bounded* partitions need no note on their end: it is within the archive, or the caller reports it as unknown.
    The user has left out *excluded_ids* on purpose.
    """
    # A replaced history is noted even if it is selected too, because the topic that has its name may lack its offsets.
    known_ids = {*excluded_ids, *(topic.topic_id for topic in topics if not contents.is_refetched(topic))}
    others: dict[str, list[ArchivedTopic]] = {}
    for other in sorted((*contents.live.values(), *contents.recoverable.values()), key=lambda item: item.created_ms):
        if other.topic_id not in known_ids and other.name != other.original_name:
            others.setdefault(other.original_name, []).append(other)
    found: list[NotCovered | None] = []
    for topic in topics:
        found += (_describe_namesake(contents, topic, other, selection) for other in others.get(topic.name, ()))
        displaced = (other for other in contents.find_displaced(topic) if other.topic_id not in known_ids)
        found += (_describe_namesake(contents, topic, other, selection) for other in displaced)
        if contents.include_deleted:
            found += _describe_unusable(contents, topic, selection)
        if not is_displaced(topic.original_name, topic.topic_id):  # nothing is ever appended to it
            found.append(_describe_compacted_start(contents, topic, selection))
            found.append(_describe_unknown_start(contents, topic, selection))
            found.append(_describe_end(contents, topic, selection, bounded))
            found.append(_describe_unknown_partitions(contents, topic, selection))
    return list(filter(None, found))


def has_failure(notes: Iterable[NotCovered], selection: Selection) -> bool:
    return any(note.kind.is_failure(selection) for note in notes)


def name_partitions(topic: str, partitions: Sequence[int]) -> str:
    """Name the first of the *partitions*, and count the others."""
    more = f" and {counted(len(partitions) - 1, 'more partition')}" if partitions[1:] else ""
    return f"{topic}-{partitions[0]}{more}"


def describe_early_cut(topic: str, partition: int, offset: int, timestamp_ms: int, older_stop: int) -> NotCovered:
    """The record at *offset* has ended a time cut, although older ones exist below *older_stop*."""
    message = (
        f"{topic}-{partition}: the record at offset {offset} is dated {format_timestamp(timestamp_ms)} "
        f"({timestamp_ms} ms) and ends the partition early; records from before the end time are left out up to offset "
        f"{older_stop - 1}; --offsets can include them"
    )
    kind = NotCoveredKind.EARLY_CUT
    return NotCovered(kind=kind, topic=topic, partitions=(partition,), time_ms=timestamp_ms, message=message)


def describe_earlier_doubts(topic: str) -> NotCovered:
    """An export or a replay stores that it had doubts about `--where`, but not their details."""
    message = (
        f"{topic}: the records of an earlier run suggest a mistake in --where; "
        "`tierd cat` with the same expression shows why"
    )
    return NotCovered(kind=NotCoveredKind.DOUBTFUL_EXPRESSION, topic=topic, partitions=(), message=message)


def summarize_not_covered(notes: Sequence[NotCovered]) -> Iterator[str]:
    """Yield a bounded number of lines for *notes*."""
    for kind in NotCoveredKind:
        found = [note for note in notes if note.kind is kind]
        if kind is NotCoveredKind.ARCHIVE_END and len(found) > _MAX_LISTED_ENDS:
            first = min(found, key=lambda note: note.time_ms or 0)
            yield f"{first}; the archives of {len(found) - 1} more topics end no earlier (--json lists them)"
            continue
        yield from map(str, found[:_MAX_LISTED])
        if more := len(found[_MAX_LISTED:]):
            yield f"{counted(more, 'more note')} of this kind ({kind})"


def select_deleted(
    contents: ArchiveContents, topic: ArchivedTopic, number: int, selection: Selection, resume_at: int = 0
) -> DeletedRange | None:
    """Return the deleted offsets of a partition that *selection* could include."""
    start = max(selection.from_offset or 0, resume_at)
    wanted, stop = partial(may_match, selection=selection), selection.to_offset
    deleted = contents.deleted_segments(topic, number, wanted, (start, ALL_OFFSETS if stop is None else stop))
    return deleted.select(wanted, start, stop)


def _describe_namesake(
    contents: ArchiveContents, topic: ArchivedTopic, other: ArchivedTopic, selection: Selection
) -> NotCovered | None:
    numbers = selection.select_partitions(len(other.partitions))
    if (tombstone := contents.tombstones.get(other.topic_id)) is None:
        numbers = [number for number in numbers if _may_have_selected(contents, other, number, selection)]
        state, flag = "is in the archive", ""
    else:
        ranges = list(filter(None, (select_deleted(contents, other, number, selection) for number in numbers)))
        numbers = [item.partition for item in ranges]
        state, flag = describe_deleted_topic(tombstone, ranges, contents.now_ms), " with --include-deleted"
    if not numbers:
        return None
    message = f"an earlier topic named {topic.name} {state}; read it as {other.name}{flag}"
    if contents.is_refetched(other):
        message = _describe_refetch(topic, other, numbers)
    elif is_displaced(other.original_name, other.topic_id):
        message = (
            f"a truncation in Kafka or a promotion displaced records of topic {topic.name}; read them as {other.name}"
        )
    return NotCovered(kind=NotCoveredKind.EARLIER_TOPIC, topic=other.name, partitions=tuple(numbers), message=message)


def _describe_refetch(topic: ArchivedTopic, earlier: ArchivedTopic, numbers: Sequence[int]) -> str:
    older = []
    for number, old, new in zip(count(), earlier.partitions, topic.partitions):
        if number in numbers and old.log_start < (stop := min(old.log_end, new.log_start)):
            older.append(f"offsets {old.log_start} to {stop - 1} of {topic.name}-{number}")
    among = f", such as {older[0]}," if older else ""
    among += f" and the start of {counted(len(older) - 1, 'more partition')}," if older[1:] else ""
    return (
        f"topic {topic.name} was fetched again by `tierd refetch`; records that the source had lost or deleted by "
        f"then{among} are only in {earlier.name}"
    )


def _may_have_selected(contents: ArchiveContents, topic: ArchivedTopic, number: int, selection: Selection) -> bool:
    found = contents.partition(topic, number)
    start = max(found.view.log_start, selection.from_offset or 0)
    stop = found.view.log_end if selection.to_offset is None else selection.to_offset
    rows = contents.segment_list(topic, number, found).rows(start, stop, partial(may_match, selection=selection))
    return any(
        segment.size_bytes and max(start, segment.base) < min(stop, segment.next_base) and may_match(segment, selection)
        for segment in (row.remote for row in rows)
    )


def _describe_unusable(contents: ArchiveContents, topic: ArchivedTopic, selection: Selection) -> Iterator[NotCovered]:
    for number in selection.select_partitions(len(topic.partitions)):
        if names := contents.list_unusable(topic, number):
            message = (
                f"{topic.name}-{number}: the objects of {counted(len(names), 'deleted segment')} are left out (first: "
                f"{printable(contents.inventory.bucket.keys.stem(names[0]))}); a segment that was put back needs its "
                "three objects intact, and the head must show that only a retention limit deleted it"
            )
            yield NotCovered(
                kind=NotCoveredKind.UNUSABLE_OBJECTS, topic=topic.name, partitions=(number,), message=message
            )


def _describe_compacted_start(
    contents: ArchiveContents, topic: ArchivedTopic, selection: Selection
) -> NotCovered | None:
    """Kafka keeps the last value of each key in a topic that is only compacted, so its log start offset never moves.

    With `latest_per_key`, any topic is read as such a table, and needs its start too.
    """
    described = contents.inventory.coverage.kafka_topics.get(topic.topic_id)
    settings = {**topic.config, **(described.effective if described else {})}
    is_whole_table = CleanupPolicy.of(settings) is CleanupPolicy.COMPACT and selection.since_ms is None
    if not (is_whole_table or selection.latest_per_key):
        return None
    starts = {}
    for number in selection.select_partitions(len(topic.partitions)):
        head = contents.inventory.heads.get(PartitionId(topic.topic_id, number))
        start = topic.partitions[number].log_start
        if start and contents.include_deleted:
            start = contents.partition(topic, number).view.log_start
        # Kafka itself had nothing before `begun_at`, but the keys of an earlier state may have been there.
        begun_at = 0 if head is None or selection.latest_per_key else head.begun_at or 0
        is_lost = start > max(begun_at, selection.from_offset or 0)
        if is_lost and not _starts_before(contents, topic, number, start, selection.since_ms):
            starts[number] = start
    if not starts:
        return None
    first = min(starts)
    more = f", and that of {counted(len(starts) - 1, 'more partition')} is incomplete too" if len(starts) > 1 else ""
    message = (
        f"the archive of {topic.name}-{first} starts at offset {starts[first]}{more}; keys that were last written "
        "earlier are missing"
    )
    if is_whole_table:
        message = f"topic {topic.name} is compacted, but {message}, although the source may still have them"
    if selection.latest_per_key:
        message += "; --since or --from-offset selects the keys that were written later"
    return NotCovered(kind=NotCoveredKind.COMPACTED_START, topic=topic.name, partitions=tuple(starts), message=message)


def _describe_unknown_start(contents: ArchiveContents, topic: ArchivedTopic, selection: Selection) -> NotCovered | None:
    """Return a note on the partitions that have no head and whose earlier records may be lost.

    In a bucket that tierd has written, only the head shows whether the offsets before the first segment expired.
    """
    inventory = contents.inventory
    if not inventory.has_owner:
        return None
    starts = {}
    for number in selection.select_partitions(len(topic.partitions)):
        start = topic.partitions[number].log_start
        has_head = PartitionId(topic.topic_id, number) in inventory.heads
        if not has_head and start > (selection.from_offset or 0):
            starts[number] = start
    if not starts:
        return None
    first = min(starts)
    more = f" (also in {counted(len(starts) - 1, 'more partition')})" if len(starts) > 1 else ""
    message = (
        f"{topic.name}-{first} starts at offset {starts[first]}, but its head is missing or corrupt, so the earlier "
        f"records may be lost instead of expired{more}. If the bucket is a copy, copy it again"
    )
    return NotCovered(kind=NotCoveredKind.UNKNOWN_START, topic=topic.name, partitions=tuple(starts), message=message)


def _starts_before(
    contents: ArchiveContents, topic: ArchivedTopic, number: int, log_start: int, time_ms: int | None
) -> bool:
    """Return whether the first segment of a partition is known to have a record from before *time_ms*."""
    if time_ms is None:
        return False
    rows = contents.segment_list(topic, number, contents.partition(topic, number)).rows(log_start, log_start + 1)
    return any(0 < (row.remote.smallest_timestamp_ms or latest_record_ms(row.remote)) < time_ms for row in rows)


def _describe_end(
    contents: ArchiveContents, topic: ArchivedTopic, selection: Selection, bounded: Container[PartitionId]
) -> NotCovered | None:
    ends_ms = {}
    for number in selection.select_partitions(len(topic.partitions)):
        is_inside = selection.to_offset is not None and selection.to_offset <= topic.partitions[number].log_end
        part = PartitionId(topic.topic_id, number)
        if not is_inside and part not in bounded and part not in contents.inventory.vanished:
            end_ms = find_end_ms(contents.inventory, topic, number)
            if selection.until_ms is None or selection.until_ms > end_ms:
                ends_ms[number] = end_ms
    if not ends_ms:
        return None
    time_ms, kind = min(ends_ms.values()), NotCoveredKind.ARCHIVE_END
    when = _describe_times(ends_ms.values())
    subject = f"topic {topic.name}"
    if len(ends_ms) == 1:
        subject = f"{topic.name}-{min(ends_ms)}"
        when += f", before offset {topic.partitions[min(ends_ms)].log_end}"
    message = f"the archive of {subject} ends {when}; any later records have not been uploaded"
    if not any(partition.log_end for partition in topic.partitions):
        message = f"topic {topic.name} has no archived records: {message}"
    if (stopped := find_stop(contents.inventory, topic, ends_ms.keys())) is not None:
        kind = NotCoveredKind.ARCHIVING_STOPPED
        message = (
            f"topic {topic.name} still existed at {format_timestamp(stopped.seen_ms)}, but was no longer archived "
            f"({printable(stopped.reason)}): {message}"
        )
    if tails := list(_list_deleted_tails(contents, topic, ends_ms)):
        kind = NotCoveredKind.ARCHIVING_STOPPED
        more = f" and the end of {counted(len(tails) - 1, 'more partition')}" if tails[1:] else ""
        message = f"Kafka deleted the topic before {tails[0]}{more} were uploaded: {message}"
    return NotCovered(kind=kind, topic=topic.name, partitions=tuple(ends_ms), time_ms=time_ms, message=message)


def _list_deleted_tails(contents: ArchiveContents, topic: ArchivedTopic, numbers: Collection[int]) -> Iterator[str]:
    for number in numbers:
        head = contents.inventory.heads.get(PartitionId(topic.topic_id, number))
        tail = None if head is None else head.find_deleted_tail(topic.partitions[number].log_end)
        if tail is not None:
            yield f"offsets {tail[0]} to {tail[1] - 1} of {topic.name}-{number}"


def _describe_unknown_partitions(
    contents: ArchiveContents, topic: ArchivedTopic, selection: Selection
) -> NotCovered | None:
    if selection.partitions is not None or not contents.may_have_more_partitions(topic):
        return None
    message = (
        f"the bucket has no topic file of {topic.name}, so the topic may have more than "
        f"{counted(len(topic.partitions), 'partition')}; the records of any others are left out"
    )
    return NotCovered(kind=NotCoveredKind.UNKNOWN_PARTITIONS, topic=topic.name, partitions=(), message=message)


def _describe_times(ends_ms: Collection[int]) -> str:
    """Describe the times at which the partitions end."""
    if not (known := list(filter(None, ends_ms))):
        return "at an unknown time (it has no recovery point)"
    first, last = format_timestamp(min(known)), format_timestamp(max(known))
    when = f"at {first}" if first == last else f"between {first} and {last}, depending on the partition"
    return when if len(known) == len(ends_ms) else f"{when}, and at an unknown time in those without a recovery point"


# --- Decides whether compaction may have changed a result that ends before its archive does. Blocking.
# Compaction removes a record for a later one with its key. If that happened before the upload, and the result leaves
# out the later record, the result has an outdated value for the key or none.
def may_lack_values(
    bucket: Bucket,
    rows: Iterable[CatalogSegment],
    losses: LossMap,
    *,
    compacted_below: int,
    stop: int | None,
    until_ms: int | None,
    selected_to: int = 0,
) -> bool:
    """Return whether that can apply to the ascending *rows* if they are read up to *stop* and *until_ms*.

    If timestamps are out of order, the read continues after later records, up to offset *selected_to*. The record
    counts decide, and a manifest is read wherever records are left out. Raises RemoteUnavailable.
    """
    compacted: RemoteSegment | None = None
    included_ms = 0  # the records that are left out were appended after this time
    for row in rows:
        segment = row.remote
        # The timestamps of removed records are unknown, so only an offset can rule them out.
        is_unselected = until_ms is None and stop is not None and stop <= segment.base
        if not is_unselected and segment.base < compacted_below and _lacks_records(row, losses):
            compacted = segment
        is_cut_by_offset = stop is not None and stop < segment.next_base
        is_cut_by_time = until_ms is not None and until_ms <= (segment.largest_timestamp_ms or 0)
        if is_cut_by_offset or is_cut_by_time:
            if compacted is not None and not _was_uploaded_before(bucket, compacted, included_ms):
                return True
            if is_cut_by_offset or selected_to <= segment.next_base:
                return False
            compacted = None
        included_ms = segment.append_ms
    return False


def find_selected_end(log: PartitionLog, start: int, selection: Selection) -> int:
    """Return the end of the last segment from *start* on whose timestamps are known to overlap *selection*, or 0."""
    if selection.until_ms is None:
        return 0
    wanted = partial(may_match, selection=selection)
    segments = (row.remote for row in log.segments.rows(start, log.log_end, wanted))
    dated = (segment for segment in segments if segment.smallest_timestamp_ms is not None)
    return max((segment.next_base for segment in filter(wanted, dated)), default=0)


def describe_compacted_state(topic: str, partitions: Sequence[int]) -> NotCovered:
    message = (
        f"{name_partitions(topic, partitions)}: compaction may have removed records, so keys that were written "
        "again after the selected range may be missing or outdated"
    )
    return NotCovered(kind=NotCoveredKind.COMPACTED_STATE, topic=topic, partitions=tuple(partitions), message=message)


def _lacks_records(row: CatalogSegment, losses: LossMap) -> bool:
    segment = row.remote
    records = row.records if segment.size_bytes else 0
    offsets = sum(stop - start for start, stop in uncovered(losses.recorded, segment.base, segment.next_base))
    return records is not None and records < offsets


def _was_uploaded_before(bucket: Bucket, segment: RemoteSegment, time_ms: int) -> bool:
    if not segment.size_bytes or time_ms <= segment.append_ms:
        return False
    try:
        return SegmentObjects(bucket, segment).manifest().written_ms < time_ms
    except UNREADABLE:
        return False


# --- The one account of the unverified ranges that a selection crosses, for every reader and for `tierd restore`.
# They are notes. Their records are read like any others, and they change no exit code.
_MAX_LISTED_RANGES = 10


def select_unverified(contents: ArchiveContents, topic: ArchivedTopic, selection: Selection) -> list[UnverifiedRange]:
    """Return the ranges that may concern selected records, under the topic's current name. Raises RemoteUnavailable."""
    numbers = set(selection.select_partitions(len(topic.partitions)))
    selected = []
    for item in contents.read_unverified(topic):
        if item.part.topic_id == topic.topic_id:
            is_crossed = item.partition in numbers and item.overlaps(selection.from_offset or 0, selection.to_offset)
            if is_crossed and _may_be_selected(contents, topic, item, selection):
                selected.append(replace(item, topic=topic.name))
        elif _stands_in_for(contents, topic, item) and (selection.since_ms or 0) <= item.noticed_ms:
            selected.append(qualify_name(item))
    return selected


def summarize_unverified(ranges: Sequence[UnverifiedRange]) -> Iterator[str]:
    """Yield a bounded number of lines for *ranges*."""
    yield from map(describe_unverified, ranges[:_MAX_LISTED_RANGES])
    if more := len(ranges[_MAX_LISTED_RANGES:]):
        yield f"{counted(more, 'more range is', 'more ranges are')} unverified; `tierd verify` lists all"


def _stands_in_for(contents: ArchiveContents, topic: ArchivedTopic, item: UnverifiedRange) -> bool:
    """Return whether *topic* has the name of the topic of *item*, which cannot be read because nothing was archived."""
    return topic.name == item.topic and not contents.has_topic(item.part.topic_id)


def _may_be_selected(
    contents: ArchiveContents, topic: ArchivedTopic, item: UnverifiedRange, selection: Selection
) -> bool:
    view = topic.partitions[item.partition]
    if contents.include_deleted:
        view = contents.partition(topic, item.partition).view
    if has_expired(item, view.log_start):
        return False
    if item.start >= view.log_end:
        return selection.until_ms is None or selection.until_ms > find_end_ms(contents.inventory, topic, item.partition)
    if selection.since_ms is None or item.stop is None:
        return True
    # As for a gap, the segment after the range bounds the timestamps of the records that the archive may lack.
    segments = contents.segment_list(topic, item.partition)
    following = next(iter(segments.rows(item.stop, item.stop + 1)), None)
    if following is None or latest_possible_ms(following.remote) >= selection.since_ms:
        return True
    return any(latest_record_ms(bounds) >= selection.since_ms for bounds in segments.time_bounds(item.start, item.stop))

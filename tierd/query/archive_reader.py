"""The entry point for reading records from a bucket: finds topics and plans reads. Blocking.

The record reader is imported by the first read, because a listing does not need it.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import partial
from itertools import islice, takewhile
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

from tierd.base.errors import (
    Archived,
    ArchiveNotFound,
    CorruptFile,
    StartRefused,
    TierdError,
    TopicNotArchived,
    UsageError,
)
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract, uncovered
from tierd.base.text import counted, format_topic_command
from tierd.config.topic_names import SCHEMAS_TOPIC, find_unmatched, is_pattern, matches_any
from tierd.config.topic_precedence import is_internal
from tierd.query.listing import ArchiveListing, OpenedWal, WalSource, list_topics, may_need_markers, may_need_wal
from tierd.query.records.events import FieldDecoder, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.not_covered import (
    NotCovered,
    NotCoveredKind,
    find_not_covered,
    select_deleted,
    select_unverified,
)
from tierd.query.records.plan import PartitionCut, PartitionLog, load_partition_log, may_match, plan_partition
from tierd.query.records.resume_epochs import StateBounds
from tierd.query.records.selection import Selection
from tierd.reader.inventory.archive_contents import ArchiveContents, find_topic, list_topic_names, stored_names
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.deleted_records import describe_deleted_records
from tierd.reader.inventory.partition_scanner import DEFAULT_OPTIONS, FOR_LISTING, FOR_READING, ScanDepth, ScanOptions
from tierd.reader.key_index import (
    ExcludedRanges,
    IndexedRange,
    IndexObject,
    group_index_objects,
    join_ranges,
    select_current,
)
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.wal.tail import has_wal
from tierd.reader.wal.view_scope import ViewScope
from tierd.remote.errors import NotFound
from tierd.remote.format.kafka_snapshots import read_kafka_topic_settings
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.object_keys import TopicFileKey
from tierd.remote.stores.factory import Bucket, advise_on_empty_location

if TYPE_CHECKING:
    from tierd.query.records.reader import RecordReader
    from tierd.query.records.resume_epochs import ResumeEpoch

_MAX_PROBED_RECORDS = 10_000


class ArchiveReader:
    """Finds topics and plans reads. It keeps its last scan, and scans again only for a topic that this did not cover.

    With *include_deleted*, it also reads deleted topics and records whose objects exist. Use it from one thread.
    """

    def __init__(
        self,
        inventory: BucketInventory,
        *,
        include_deleted: bool = False,
        scan_options: ScanOptions = DEFAULT_OPTIONS,
        read_depth: ScanDepth | None = FOR_READING,
        listing_depth: ScanDepth | None = FOR_LISTING,
        cuts: Mapping[PartitionId, PartitionCut] = MappingProxyType({}),
        wal: WalSource | None = None,
    ) -> None:
        """A depth of None scans completely. Each read looks up in *cuts* where it must end those partitions.

        With *wal*, reads and listings include the write-ahead log. Omit it if *inventory* already shows that.
        """
        self.inventory: Final = inventory
        self.include_deleted: Final = include_deleted
        self.scan_options: Final = scan_options
        self._read_depth = read_depth
        self._listing_depth = listing_depth
        self._cuts = cuts
        self.wal: Final = wal
        self._expected_ids: frozenset[Uuid] = frozenset()
        self._view: _View | None = None
        self._logged_starts: Mapping[PartitionId, int] | None = None
        self._contents: ArchiveContents | None = None
        self._names: frozenset[str] | None = None
        """The names to which the last scan was limited."""

    def forget_scan(self) -> None:
        """Make the next call scan the bucket again. Planned reads are not affected."""
        self._contents = self._view = self._logged_starts = None

    def expect_reads(self, topics: Iterable[ArchivedTopic]) -> None:
        """Announce reads of several topics with one selection, so that they share one download of the WAL."""
        self._expected_ids = frozenset(topic.topic_id for topic in topics)

    def contents(self, names: Iterable[str] | None) -> ArchiveContents:
        """Scan once for several topics, or for all. Later calls for any of them reuse the scan."""
        stored = None if names is None else frozenset().union(*map(stored_names, names))
        return self._scan(stored, self._read_depth, self.scan_options)

    def topic(self, name: str) -> ArchivedTopic:
        """Scan only the topics that *name* can refer to.

        Raises UsageError if there is none, StartRefused if the bucket has no archive, and RemoteUnavailable.
        """
        contents = self.contents([name])
        return self._find(contents, contents.readable, name)

    def namesakes(self, name: str) -> list[ArchivedTopic]:
        """Return the other live and recoverable topics with the same original name. Raises like `topic`."""
        topic, contents = self.topic(name), self.contents([name])
        topics = (*contents.live.values(), *contents.recoverable.values())
        return [item for item in topics if item.original_name == topic.original_name and item is not topic]

    def listing(self, name: str | None = None, *, check: bool = False) -> ArchiveListing:
        """Scan again, and describe the live and the recoverable topics, or one of them. Raises like `topic`.

        The older objects of a large archive are listed only with *check*, or if a page of a head is corrupt.
        """
        if self.wal is not None:
            names = None if name is None else stored_names(name)
            opened = self.wal.open(ViewScope(wants=lambda topic, _: names is None or topic in names, has_records=False))
            if opened.inventory is not None:
                return self._read_from(opened.inventory).listing(name, check=check).with_unknown_end(opened.unknown_end)
            return self._list_segments(name, check).with_unknown_end(opened.unknown_end)
        return self._list_segments(name, check)

    def _list_segments(self, name: str | None, check: bool) -> ArchiveListing:
        if not check:
            with suppress(CorruptFile):
                return self._list(name, self._listing_depth)
        return self._list(name, None)

    def _list(self, name: str | None, depth: ScanDepth | None) -> ArchiveListing:
        self.forget_scan()
        options = replace(self.scan_options, reads_history=False)
        with stoppable_group(self.inventory.bucket) as (bucket, group):
            kafka_topics = group.submit(read_kafka_topic_settings, bucket.store, bucket.keys)
            try:
                contents = self._scan(None if name is None else stored_names(name), depth, options)
            finally:
                self.forget_scan()  # a read needs the history
            topics = contents.recoverable | contents.live
            if name is not None:
                found = self._find(contents, topics, name)
                topics = {item.name: item for item in (found, *_deleted_namesakes(contents, found))}
            elif not topics:
                self.require_archive()
            listing = list_topics(contents, [topics[key] for key in sorted(topics)], kafka_topics.result(), group)
        # The listing itself says that a topic was deleted or replaced, which is its end.
        deleted = (item for item in listing.topics if item.deleted_ms or item.kafka_deleted_ms or item.is_refetched)
        ended = {PartitionId(topics[topic.name].topic_id, p.partition) for topic in deleted for p in topic.partitions}
        selected = topics.values() if name is None else [found]
        return replace(listing, not_covered=tuple(find_not_covered(contents, selected, Selection(), bounded=ended)))

    def read(
        self,
        name: str,
        selection: Selection,
        resume_at: Mapping[int, int] = MappingProxyType({}),
        *,
        decoder: FieldDecoder | None = None,
        epochs: Mapping[int, ResumeEpoch] = MappingProxyType({}),
        bounds: StateBounds | None = None,
        skipped: Sequence[MissingRecords] = (),
        is_sequential: bool = False,
    ) -> RecordReader:
        """Plan a read. Raises UsageError for an unknown partition, and otherwise like `topic`.

        A selection with `decoding` needs the *decoder*. *epochs*, *bounds* and *skipped* are as for a `LatestReader`.
        If the read *is_sequential*, one partition after another, its limit may end it before it needs the WAL.
        """
        from tierd.query.records.reader import RecordReader
        from tierd.query.records.resume_epochs import mark_displaced

        assert decoder is not None or not selection.decoding
        decoder = decoder if selection.decoding else None
        topic, contents = self.topic(name), self.contents([name])
        logs = _load_logs(contents, topic, selection)
        notices: list[str] = []
        reached = {**resume_at, **(bounds.end_offsets if bounds else {})}
        needing = _list_needing_wal(contents, topic, logs, selection, reached) if self.wal is not None else set()
        if needing and is_sequential and self._reaches_limit(logs[0], selection):
            needing.clear()
        if self.wal is not None and (needing or self._starts_at_expired_offsets(self.wal, topic, logs, selection)):
            until_ms = None if any(may_need_markers(log, selection) for log in logs) else selection.until_ms
            view = self._open_view(self.wal, topic, selection.partitions, until_ms)
            if view.reader is not None:
                topic, contents = view.reader.topic(name), view.reader.contents([name])
                logs = _load_logs(contents, topic, selection)
            unknown_end = view.opened.unknown_end
            logs = [replace(log, unknown_end=unknown_end) if log.partition in needing else log for log in logs]
            notices += view.opened.warnings
        bucket = contents.inventory.bucket
        logs = [log.with_cut(self._cuts.get(PartitionId(topic.topic_id, log.partition))) for log in logs]
        with_unknown_end = {PartitionId(topic.topic_id, log.partition) for log in logs if log.unknown_end}
        notes = [
            *find_not_covered(contents, [topic], selection, bounded=with_unknown_end),
            *_describe_deletions(contents, topic, selection, resume_at),
        ]
        logs, key_notices = look_up_key(bucket, topic, logs, selection)
        notices += (*key_notices, *_corruption_notices(contents.inventory))
        unverified = select_unverified(contents, topic, selection)
        epochs = mark_displaced(contents, topic, epochs)
        arguments = bucket, logs, selection, resume_at, notices, notes, unverified
        if not selection.latest_per_key:
            return RecordReader(*arguments, decoder=decoder, epochs=epochs)
        from tierd.query.latest.reader import LatestReader

        return LatestReader(*arguments, decoder=decoder, epochs=epochs, bounds=bounds, skipped=skipped)

    def _starts_at_expired_offsets(
        self, wal: WalSource, topic: ArchivedTopic, logs: Sequence[PartitionLog], selection: Selection
    ) -> bool:
        """Return whether the read would include offsets that only the WAL shows as expired."""
        if self._logged_starts is None:
            self._logged_starts = wal.read_log_starts()
        return any(
            max(log.log_start, selection.from_offset or 0)
            < self._logged_starts.get(PartitionId(topic.topic_id, log.partition), 0)
            for log in logs
        )

    def _reaches_limit(self, first: PartitionLog, selection: Selection) -> bool:
        """Return whether the segments of the *first* partition reach a small limit, by reading them."""
        from tierd.query.records.reader import RecordReader

        bucket, limit = self.inventory.bucket, selection.limit
        if limit is None or limit > _MAX_PROBED_RECORDS or selection.filters_contents or not has_wal(bucket):
            return False
        with closing(RecordReader(bucket, [first], selection, {}).events()) as events:
            blocks = takewhile(lambda event: isinstance(event, RecordBlock), events)
            return sum(len(block.records) for block in blocks if isinstance(block, RecordBlock)) == limit

    def _open_view(
        self, wal: WalSource, topic: ArchivedTopic, partitions: tuple[int, ...] | None, until_ms: int | None
    ) -> _View:
        """Return a view with these partitions of *topic*. Later reads of them reuse it."""
        view = self._view
        if view is None or not view.includes(topic, partitions, until_ms):
            self._view = None
            ids = self._expected_ids if topic.topic_id in self._expected_ids else frozenset([topic.topic_id])
            scope = ViewScope(wants=lambda _, topic_id: topic_id in ids, partitions=partitions, until_ms=until_ms)
            opened = wal.open(scope)
            reader = None if opened.inventory is None else self._read_from(opened.inventory)
            if reader is not None and len(ids) > 1:
                reader.contents(self._names)
            view = self._view = _View(scope, opened, reader)
        return view

    def _read_from(self, inventory: BucketInventory) -> ArchiveReader:
        return ArchiveReader(
            inventory,
            include_deleted=self.include_deleted,
            scan_options=self.scan_options,
            read_depth=self._read_depth,
            listing_depth=self._listing_depth,
        )

    def check_resumable(
        self,
        name: str,
        selection: Selection,
        first_offsets: Mapping[int, int],
        *,
        decoder: FieldDecoder | None = None,
        bounds: StateBounds | None = None,
    ) -> None:
        """Raise StartRefused if an earlier run has passed deleted records that this reader includes.

        *first_offsets* has the first offset that it wrote of each partition, or its position if it wrote none.
        Raises Archived if the deleted records are frozen.
        """
        topic = self.topic(name)
        for number, first in first_offsets.items() if self.include_deleted else ():
            stop = min(first, topic.partitions[number].log_start) if number < len(topic.partitions) else 0
            if stop <= (selection.from_offset or 0):
                continue
            end = selection.to_offset if selection.latest_per_key else stop  # later records decide about the state
            passed = replace(selection, partitions=(number,), to_offset=end, limit=1)
            found = _find_first_offset(self.read(name, passed, decoder=decoder, bounds=bounds))
            if found is not None and found < stop:
                raise StartRefused(
                    f"{topic.name}-{number}: an earlier run left out the deleted offsets {found} to {stop - 1}, so "
                    "--include-deleted cannot resume it; start again with a new target"
                )

    def _scan(self, names: frozenset[str] | None, depth: ScanDepth | None, options: ScanOptions) -> ArchiveContents:
        is_covered = self._names is None or (names is not None and names <= self._names)
        if self._contents is None or not is_covered:
            self._contents = None  # a failed scan has changed the inventory
            self._contents = ArchiveContents(
                self.inventory, names, include_deleted=self.include_deleted, depth=depth, options=options
            )
            self._names = names
        return self._contents

    def _find(self, contents: ArchiveContents, topics: Mapping[str, ArchivedTopic], name: str) -> ArchivedTopic:
        if (topic := find_topic(topics, name)) is not None:
            return topic
        if (deleted := contents.explain_deleted(name)) is not None:
            raise UsageError(deleted)
        if (unarchived := contents.explain_unarchived(name)) is not None:
            raise TopicNotArchived(unarchived)
        others = {*list_topic_names(self.inventory.bucket), *topics}
        if not others:
            self.require_archive()
        close = get_close_matches(name, others - {name}, n=1)
        hint = f"did you mean {close[0]}?" if close else "`tierd ls` lists its topics"
        raise TopicNotArchived(f"{self.inventory.bucket.url} has no topic {name!r}; {hint}")

    def require_archive(self) -> None:
        """Raise StartRefused if the last scan has found no archive."""
        if not self.inventory.has_owner:
            url = self.inventory.bucket.url
            raise ArchiveNotFound(f"{url} contains no archive; {advise_on_empty_location(url)}")


class _View(NamedTuple):
    scope: ViewScope
    opened: OpenedWal
    reader: ArchiveReader | None

    def includes(self, topic: ArchivedTopic, partitions: tuple[int, ...] | None, until_ms: int | None) -> bool:
        scope = self.scope
        has_range = scope.partitions in (None, partitions) and scope.until_ms in (None, until_ms)
        return has_range and scope.wants(topic.name, topic.topic_id)


def _load_logs(contents: ArchiveContents, topic: ArchivedTopic, selection: Selection) -> list[PartitionLog]:
    count = len(topic.partitions)
    numbers = range(count) if selection.partitions is None else sorted(set(selection.partitions))
    if numbers and numbers[-1] >= count:
        partitions = f"{counted(count, 'partition')}, numbered from 0"
        raise UsageError(f"topic {topic.name!r} has no partition {numbers[-1]}: the archive has {partitions}")
    return [load_partition_log(contents, topic, number) for number in numbers]


def _list_needing_wal(
    contents: ArchiveContents,
    topic: ArchivedTopic,
    logs: Sequence[PartitionLog],
    selection: Selection,
    reached: Mapping[int, int],
) -> set[int]:
    def is_needed(log: PartitionLog) -> bool:
        partition = topic.partitions[log.partition]
        has_head = PartitionId(topic.topic_id, log.partition) in contents.inventory.heads
        if not has_head and (selection.from_offset or 0) < partition.log_start:
            return True  # only a head shows that the earlier offsets were deleted
        lost = subtract(partition.remote.lost, log.losses.gap_spans)
        return may_need_wal(log, lost, selection, reached.get(log.partition, 0))

    return {log.partition for log in logs if is_needed(log)}


def _find_first_offset(reader: RecordReader) -> int | None:
    reader.stop_counting()
    reader.prepare()
    with closing(reader.events(skip_missing=True)) as events:
        for event in events:
            if isinstance(event, MissingRecords) and event.cause is MissingCause.GLACIER:
                raise Archived(f"cannot check whether an earlier run left out deleted records: {event}")
            if isinstance(event, RecordBlock) and event.records:
                return event.records.offsets[0]
    return None


def _deleted_namesakes(contents: ArchiveContents, topic: ArchivedTopic) -> list[ArchivedTopic]:
    """Return the recoverable topics that had the name of *topic* before it."""
    return [item for name, item in contents.recoverable.items() if name == f"{topic.name}.{item.topic_id}"]


def _describe_deletions(
    contents: ArchiveContents, topic: ArchivedTopic, selection: Selection, resume_at: Mapping[int, int]
) -> Iterator[NotCovered]:
    """Name the deleted records that the read leaves out, if the selection could include them."""
    numbers = selection.select_partitions(len(topic.partitions))
    if contents.include_deleted:
        messages = list(contents.describe_unknown_loss(topic))
    else:
        with contents.inventory.bucket.transfers.group() as group:
            found = group.imap(lambda n: select_deleted(contents, topic, n, selection, resume_at.get(n, 0)), numbers)
            ranges = list(filter(None, found))
        sentences = describe_deleted_records(topic.name, ranges, contents.now_ms)
        messages = [f"{sentence}; left out without --include-deleted" for sentence in sentences]
        numbers = [item.partition for item in ranges]
    for at, message in enumerate(messages):
        partitions = (numbers[at],) if len(messages) == len(numbers) else tuple(numbers)
        yield NotCovered(kind=NotCoveredKind.DELETED, topic=topic.name, partitions=partitions, message=message)


def _corruption_notices(inventory: BucketInventory) -> Iterator[str]:
    for key in inventory.unreadable:
        if isinstance(parsed := inventory.bucket.keys.parse(key), TopicFileKey):
            yield f"{key} is corrupt, so topic {parsed.topic} is read even if it was deleted; run `tierd verify`"


# --- Resolves the topic names and patterns of `tierd replay` and `tierd export`, by the rules of `tierd restore`.
def match_topics(
    archive: ArchiveReader,
    wanted: Sequence[str],
    excluded: Sequence[str],
    warn: Callable[[str], None],
    is_reserved: Callable[[str], bool] = lambda _: False,
    *,
    with_namesakes: bool = False,
) -> list[ArchivedTopic]:
    """Return the topics that match *wanted*, or all if that is empty: `_schemas` first, and the others by name.

    One scan covers them all. No pattern matches a topic whose original name *is_reserved*. *warn* receives a note for
    each matching topic that is not returned, unless it is *excluded*. Raises UsageError if a name or wanted pattern
    matches nothing, StartRefused if the archive has no topics, and RemoteUnavailable.

    *with_namesakes* also selects and excludes the earlier topics of a name.
    """
    names = [text for text in wanted if not is_pattern(text)]
    patterns = [text for text in wanted if is_pattern(text)] if wanted else ["*"]
    scanned = None if patterns or excluded else names
    contents, bucket = archive.contents(scanned), archive.inventory.bucket
    chosen = {topic.name: topic for topic in map(archive.topic, names)}
    omitted = dict(_explain_unreadable(contents)) if scanned is None else {}
    for name, topic in contents.readable.items():
        if is_reserved(topic.original_name) and name not in chosen:
            omitted[name] = f"topic {name!r} is left out, because its name is reserved"
        elif matches_any(name, patterns) or (with_namesakes and matches_any(topic.original_name, wanted)):
            chosen[name] = topic
    # The read of a topic notes its deleted predecessors.
    noted = {name for name, topic in contents.recoverable.items() if topic.original_name in chosen}
    for name in sorted(omitted.keys() - noted):
        if matches_any(name, patterns) and not matches_any(name, excluded):
            warn(omitted[name])
    if not (wanted or chosen):
        archive.require_archive()
        raise ArchiveNotFound(f"{bucket.url} contains no topic to read; `tierd ls` lists its contents")
    if unknown := find_unmatched(patterns, chosen):
        raise TopicNotArchived(f"{bucket.url} has no topic that matches {unknown[0]!r}; `tierd ls` lists its topics")
    _check_excluded(excluded, {*contents.readable, *omitted}, warn)
    kept = [topic for name, topic in chosen.items() if not matches_any(name, excluded)]
    if with_namesakes:
        kept = [topic for topic in kept if not matches_any(topic.original_name, excluded)]
    if not kept:
        raise UsageError("--exclude-topic leaves no topic")
    return sorted(kept, key=lambda topic: (topic.name != SCHEMAS_TOPIC, topic.name))


def _check_excluded(excluded: Sequence[str], known: Collection[str], warn: Callable[[str], None]) -> None:
    """A name without a match is probably misspelled. A pattern without one must not stop a scheduled command."""
    for text in find_unmatched(excluded, known):
        message = f"--exclude-topic: the archive has no topic that matches {text!r}"
        if not is_pattern(text):
            raise UsageError(f"{message}; `tierd ls` lists its topics")
        warn(message)


def _explain_unreadable(contents: ArchiveContents) -> Iterator[tuple[str, str]]:
    """Yield the name of each topic that is deleted or has only its settings in the archive, and a message."""
    bucket, readable = contents.inventory.bucket, contents.readable
    yield from ((name, contents.explain_deleted(name) or "") for name in contents.recoverable if name not in readable)
    settings = read_kafka_topic_settings(bucket.store, bucket.keys)
    for item in settings.topics if settings else ():
        if item.deleted_ms is None and item.topic not in readable and not is_internal(item.topic):
            yield item.topic, f"topic {item.topic!r} is left out, because its records were not archived"


# --- Looks up the key of a selection in the key index, so that a plan can skip the ranges without it. Blocking.
_NOTABLE_BYTES = 64 * 1024 * 1024
_OBJECTS_IN_FLIGHT = 32
_BYTES_IN_FLIGHT = 4 * 1024 * 1024
"""Of headers, which take 40 times as much memory once they are parsed."""


@dataclass(slots=True)
class _Answer:
    """What one object says."""

    without_key: list[IndexedRange] = field(default_factory=list)
    offsets: list[Span] = field(default_factory=list)
    error: TierdError | None = None


def look_up_key(
    bucket: Bucket, topic: ArchivedTopic, logs: list[PartitionLog], selection: Selection
) -> tuple[list[PartitionLog], list[str]]:
    """Return the logs with their excluded ranges, and notes for the user. An error only makes the read scan more."""
    if selection.key is None or selection.limit == 0 or not logs:
        return logs, []
    prefix = bucket.keys.index_prefix(
        topic.original_name, topic.topic_id, logs[0].partition if len(logs) == 1 else None
    )
    try:
        found, errors, scanned_bytes = _look_up(bucket, prefix, logs, selection, selection.key)
        if any(isinstance(error, NotFound) for error in errors):  # merged into another object since the listing
            found, errors, scanned_bytes = _look_up(bucket, prefix, logs, selection, selection.key)
    except TierdError as error:
        return logs, [f"cannot list the key index, so all segments are scanned: {error}"]
    if errors:
        return found, [_describe_unusable(topic, errors)]
    if scanned_bytes >= _NOTABLE_BYTES:
        advice = f"{format_topic_command('index', topic.name)} makes reads by key faster"
        return found, [f"scanning about {scanned_bytes >> 20} MiB that the key index does not cover; {advice}"]
    return found, []


def _describe_unusable(topic: ArchivedTopic, errors: Sequence[TierdError]) -> str:
    cause = str(error := errors[0])
    if isinstance(error, CorruptFile):
        command = format_topic_command("index", topic.name, {"--check": True})
        cause = f"{error.where} is corrupt ({error.reason}); {command} rebuilds such objects"
    objects = counted(len(errors), "unusable object")
    return f"the key index has {objects}, so the read is slower but still complete: {cause}"


def _look_up(
    bucket: Bucket, prefix: str, logs: Sequence[PartitionLog], selection: Selection, key: bytes
) -> tuple[list[PartitionLog], list[TierdError], int]:
    listed, plans = group_index_objects(bucket.keys, bucket.store.list(prefix)), []
    for log in logs:
        plan, current = plan_partition(log, selection), select_current(listed[log.partition], log.log_start)
        plans.append((plan, [item for item in current if item.name.first < plan.stop and plan.start <= item.name.last]))
    requests = [(item, plan.log) for plan, objects in plans for item in objects]
    largest_bytes = max([1, *(item.name.header_bytes for item, _ in requests)])
    window = min(max(_BYTES_IN_FLIGHT // largest_bytes, 1), _OBJECTS_IN_FLIGHT)
    found, errors, scanned_bytes, wanted = [], [], 0, partial(may_match, selection=selection)
    # Compaction may have removed the key's record of an earlier state, which only a read reports.
    reads_holes = selection.latest_per_key and (selection.until_ms is not None or selection.to_offset is not None)
    with bucket.transfers.group() as group:
        results = group.imap(lambda request: _query(bucket, *request, key, reads_holes), requests, window)
        for plan, objects in plans:
            answers = list(islice(results, len(objects)))
            ranges = (item for answer in answers for item in answer.without_key)
            found.append(replace(plan.log, excluded=ExcludedRanges(ranges, selection.horizon_ms)))
            errors += [answer.error for answer in answers if answer.error is not None]
            spans = uncovered([span for answer in answers for span in answer.offsets], plan.start, plan.stop)
            if offsets := sum(stop - start for start, stop in spans):
                size_bytes = plan.log.segments.estimate_bytes(plan.start, plan.stop, wanted)
                scanned_bytes += size_bytes * offsets // (plan.stop - plan.start)
    return found, errors, scanned_bytes


def _query(bucket: Bucket, source: IndexObject, log: PartitionLog, key: bytes, reads_holes: bool) -> _Answer:
    try:
        if (header := source.read_header(bucket)) is None:
            return _Answer()
        matches = source.find(bucket, header, key)
    except TierdError as error:
        return _Answer(error=error)
    others = (item for number, item in enumerate(header.ranges) if number not in matches)
    skipped = (item for item in others if not (item.has_holes and (reads_holes or _may_have_lost_records(item, log))))
    without_key = join_ranges(skipped)
    return _Answer(without_key, [(source.name.first, source.name.last + 1)])


def _may_have_lost_records(item: IndexedRange, log: PartitionLog) -> bool:
    """Return whether compaction may not explain the holes of a range. It is then read, so that they are reported."""
    return item.stop > log.compacted_below

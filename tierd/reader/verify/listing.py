"""Reads the metadata that verification needs: heads, claims, topic files, listings and manifests. Blocking."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.overlap_resolution import find_history_segment, limit_to_own_run, list_run_starts
from tierd.reader.catalog.segment_loader import ListedSegment, entry_of_manifest, group_segments, row_from_head
from tierd.reader.listing.commit_history import StoredHistory
from tierd.reader.listing.folders import (
    MAX_LISTED_SEGMENTS,
    PartitionKey,
    group_by_partition,
    has_objects,
    is_small_topic,
    list_partitions,
    list_topics,
)
from tierd.reader.listing.partition_windows import split_into_windows
from tierd.reader.listing.reported_coverage import (
    ReportedCoverage,
    find_unverified_ranges,
    find_vanished,
    read_coverage_report,
)
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.segments.segment_objects import read_epoch_checkpoint, read_manifest
from tierd.reader.verify.partition_check import CorruptManifest, PartitionToVerify, SegmentToVerify, create_entry_list
from tierd.reader.wal.tail import expects_wal, has_wal_keys
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived
from tierd.remote.format.acl_quota_files import parse_access
from tierd.remote.format.claims import Archive, OwnerClaim, list_claimed_epochs, read_archive, read_claim
from tierd.remote.format.commit_history import INEXACT_OFFSETS, find_latest_points
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.group_offsets import parse_groups, parse_kafka_groups
from tierd.remote.format.head_pages import MAX_PAGE_ENTRIES, HeadEntry
from tierd.remote.format.heads import Head, load_head_as, read_page, with_fitted_expiry
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicFile,
    KafkaTopicSettings,
    parse_kafka_access,
    parse_kafka_topics,
)
from tierd.remote.format.node_reports import NODE, NodeReport, StoredDocument, read_stored_document
from tierd.remote.format.notices import NOTICE, Notice, UnverifiedRange
from tierd.remote.format.topic_files import TOPIC_IDS, TopicFile, list_topic_keys, read_topic
from tierd.remote.object_keys import HeadKey, KafkaSeries, Keys, ObjectKind, PageKey, SegmentName, Series
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

_PAGE_ENTRY_BYTES = 30
"""A low estimate of a compressed entry's size."""
_HEAD_ENTRY_BYTES = 350


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketListing:
    """The bucket-level metadata, which is read before any partition is verified."""

    archive: Archive | None
    partitions: tuple[PartitionKey, ...]
    """Sorted, which is the order of verification. Deleted topics are excluded: their objects are pending deletion."""
    claims: tuple[OwnerClaim, ...] = ()
    problems: tuple[str, ...] = field(default=())
    """The errors of the metadata objects that failed to parse. Each includes the object key."""
    unchecked: Mapping[str, str] = field(default_factory=dict)
    """The metadata folders that could not be read completely, each with one of its errors."""
    files: Mapping[Uuid, TopicFile] = field(default_factory=dict)
    """The topic files, including tombstones."""
    unreadable_topics: frozenset[Uuid] = frozenset()
    """Topics whose file is among the `problems`."""
    estimated_segments: Mapping[PartitionKey, int] = field(default_factory=dict)
    """The number of segments of each partition with a head, estimated from the head's size."""
    prelisted: Mapping[PartitionKey, Sequence[ObjectInfo]] = field(default_factory=dict)
    """The objects of the partitions whose topic was listed as a whole."""
    vanished: Mapping[PartitionKey, int | None] = field(default_factory=dict)
    """Those of `partitions` that only a report shows, each with its end offset if that is known."""
    reported_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """The offsets up to which the daemons' reports show the partitions as archived."""
    kafka_topics: Mapping[Uuid, KafkaTopicSettings] = field(default_factory=dict)
    unverified: tuple[UnverifiedRange, ...] = ()
    """Those of deleted topics are excluded too."""
    commit_history_warning: str | None = None
    has_wal: bool = False


class _MetadataReads:
    """Reads the metadata objects in the background. The result for one that fails to parse is its error."""

    def __init__(self, bucket: Bucket, group: TaskGroup) -> None:
        """Wait for the listings of the metadata folders, and submit the reads."""
        store, keys = bucket.store, bucket.keys
        self.archive = group.submit(_parsed, partial(read_archive, store, keys))
        self.wal_keys = group.submit(_may_have_wal_keys, bucket)
        self._own_report = group.submit(read_coverage_report, bucket)
        epochs = group.submit(list_claimed_epochs, store, keys)
        topic_keys = group.submit(list_topic_keys, store, keys)
        folders = [group.submit(list_checks, bucket, folder) for folder in metadata_folders(keys)]
        self._claims = [group.submit(_parsed, partial(read_claim, store, keys, epoch)) for epoch in epochs.result()]
        self._files = {
            key: group.submit(_parsed, partial(read_topic, store, keys, key.topic, key.topic_id))
            for key in topic_keys.result()
        }
        self._others = [group.submit(_parsed, check) for checks in folders for check in checks.result()]

    @property
    def topics_with_file(self) -> set[Uuid]:
        return {key.topic_id for key in self._files}

    def select[T](self, kind: type[T]) -> list[T]:
        """Return the results of one type. Raises RemoteUnavailable if any read has failed."""
        reads: list[Future[Any]] = [self.archive, *self._others, *self._claims, *self._files.values()]
        return [result for read in reads if isinstance(result := read.result(), kind)]

    def select_documents[T](self, kind: type[T]) -> list[StoredDocument[T]]:
        """Return the documents of one type in the `metadata_folders`."""
        return [stored for stored in self.select(StoredDocument) if isinstance(stored.content, kind)]

    def select_files[T](self, kind: type[T]) -> dict[Uuid, T]:
        """Return the results of one type among those of the topic files."""
        return {key.topic_id: file for key, read in self._files.items() if isinstance(file := read.result(), kind)}

    def sum_coverage(self) -> ReportedCoverage:
        settings = next((stored.content for stored in self.select_documents(KafkaTopicFile)), None)
        return ReportedCoverage.of([self._own_report.result(), *self.select_documents(NodeReport)], settings)


def list_bucket(
    bucket: Bucket,
    *,
    first_topic: str = "",
    max_prelisted: int = MAX_LISTED_SEGMENTS,
    max_running: int | None = None,
) -> BucketListing:
    """Read the bucket's archive id, claims and topic files, and list its partitions, in two rounds of requests.

    Topics of small partitions from *first_topic* on are listed as a whole, up to about *max_prelisted* segments in all.
    Raises RemoteUnavailable.
    """
    with stoppable_group(bucket, max_running) as (_, group):
        heads = group.submit(_estimate_segments, bucket)
        topics = group.submit(lambda: list(list_topics(bucket)))
        metadata = _MetadataReads(bucket, group)
        estimates = heads.result()
        whole = _choose_whole_topics(estimates, first_topic, max_prelisted)
        listed: dict[PartitionKey, Sequence[ObjectInfo] | None] = {}
        for found in group.imap(lambda topic: _list_topic(bucket, *topic, whole.get(topic)), topics.result()):
            listed |= found
        headless = [key for key, objects in listed.items() if objects is None and key not in estimates]
        emptied = _find_emptied(bucket, group, headless, has_metadata=bool(estimates or metadata.archive.result()))
    listing = _describe_bucket(bucket, metadata, present={*estimates, *listed} - emptied)
    prelisted = {key: objects for key, objects in listed.items() if objects is not None}
    return replace(listing, estimated_segments=estimates, prelisted=prelisted)


def _describe_bucket(bucket: Bucket, metadata: _MetadataReads, present: Collection[PartitionKey]) -> BucketListing:
    """Build the listing from the metadata that was read. *present* has the partitions with a head or another object."""
    files = metadata.select_files(TopicFile)
    deleted = {topic_id for topic_id, file in files.items() if file.deleted_ms is not None}
    coverage = metadata.sum_coverage()
    vanished = _find_vanished_ends(bucket, metadata, coverage, present)
    unverified = find_unverified_ranges(stored.content for stored in metadata.select_documents(Notice))
    node_reports = [stored.content for stored in metadata.select_documents(NodeReport)]
    claims = tuple(metadata.select(OwnerClaim))
    return BucketListing(
        archive=next(iter(metadata.select(Archive)), None),
        partitions=tuple(sorted(key for key in {*present, *vanished} if key.topic_id not in deleted)),
        vanished=vanished,
        reported_ends={part: end for part, (_, end) in coverage.archived_ends.items()},
        commit_history_warning=check_commit_history(bucket, node_reports),
        unverified=tuple(item for item in unverified if item.part.topic_id not in deleted),
        kafka_topics=coverage.kafka_topics,
        claims=claims,
        has_wal=metadata.wal_keys.result() or expects_wal(claims),
        problems=tuple(map(str, metadata.select(CorruptFile))),
        unchecked={folder.prefix: folder.reason for folder in metadata.select(Unchecked)},
        files=files,
        unreadable_topics=frozenset(metadata.select_files(CorruptFile)),
    )


def _find_vanished_ends(
    bucket: Bucket, metadata: _MetadataReads, coverage: ReportedCoverage, present: Collection[PartitionKey]
) -> dict[PartitionKey, int | None]:
    parts = {key.part for key in present}
    has_archive_id = metadata.archive.result() is not None
    absent = find_vanished(bucket, coverage, parts, metadata.topics_with_file, has_archive_id=has_archive_id)
    return {PartitionKey(item.topic, part.topic_id, part.partition): item.end for part, item in absent.items()}


def _may_have_wal_keys(bucket: Bucket) -> bool:
    try:
        return has_wal_keys(bucket)
    except AccessRefused:
        return True  # the check of the WAL reports it


def _find_emptied(
    bucket: Bucket, group: TaskGroup, headless: Sequence[PartitionKey], *, has_metadata: bool
) -> set[PartitionKey]:
    """Return the partitions that have only a folder. Aiven's plugin writes no heads, so there one object suffices."""
    folders, is_used = [key.folder(bucket.keys) for key in headless], partial(has_objects, bucket)
    if not has_metadata:
        return set() if any(map(is_used, folders)) else set(headless)
    return {key for key, used in zip(headless, group.imap(is_used, folders), strict=True) if not used}


def _parsed[T](read: Callable[[], T]) -> T | CorruptFile:
    try:
        return read()
    except CorruptFile as error:
        return error


def _estimate_segments(bucket: Bucket) -> dict[PartitionKey, int]:
    """List the heads, and estimate the number of segments in each from its size and its pages."""
    heads, paged = dict[PartitionKey, int](), defaultdict[PartitionKey, int](int)
    for info in bucket.store.list(bucket.keys.partitions_folder):
        key = bucket.keys.parse(info.key)
        if isinstance(key, HeadKey):
            heads[PartitionKey(key.topic, key.topic_id, key.partition)] = max(1, info.size // _HEAD_ENTRY_BYTES)
        elif isinstance(key, PageKey):
            entries = min(MAX_PAGE_ENTRIES, info.size // _PAGE_ENTRY_BYTES)
            paged[PartitionKey(key.topic, key.topic_id, key.partition)] += entries
    return {key: segments + paged.get(key, 0) for key, segments in heads.items()}


def _choose_whole_topics(
    estimates: Mapping[PartitionKey, int], first_topic: str, max_segments: int
) -> dict[tuple[str, Uuid], int]:
    """Return the topics to list as a whole, each with its estimated number of segments."""
    by_topic: dict[tuple[str, Uuid], list[int]] = defaultdict(list)
    for key, segments in estimates.items():
        by_topic[key.topic, key.topic_id].append(segments)
    chosen = {}
    for topic, counts in sorted(by_topic.items()):
        total = sum(counts)
        fits = topic[0] >= first_topic and total <= max_segments
        if fits and is_small_topic(total, len(counts), saves_requests=True):
            chosen[topic] = total
            max_segments -= total
    return chosen


def _list_topic(
    bucket: Bucket, topic: str, topic_id: Uuid, estimated_segments: int | None
) -> Mapping[PartitionKey, Sequence[ObjectInfo] | None]:
    """Return the topic's partitions, with their objects unless there are far more than *estimated_segments*."""
    if estimated_segments is not None:
        max_objects = 4 * len(ObjectKind) * estimated_segments
        objects = list(islice(bucket.store.list(bucket.keys.topic_folder(topic, topic_id)), max_objects + 1))
        if len(objects) <= max_objects:
            return group_by_partition(bucket.keys, objects)
    return dict.fromkeys(list_partitions(bucket, topic, topic_id))


def read_partition(
    bucket: Bucket,
    key: PartitionKey,
    claims: Sequence[OwnerClaim],
    prelisted: Sequence[ObjectInfo] | None = None,
    max_running: int | None = None,
    logged_start: int = 0,
) -> Iterator[PartitionToVerify]:
    """Read a partition's head, its listing, and the manifests that the head lacks, and yield at least one window.

    *prelisted* is older than the head, so it is used only if it has all objects of the head's segments.
    *logged_start* is the log start offset in the write-ahead log. Raises RemoteUnavailable.
    """
    keys, folder, runs = bucket.keys, key.folder(bucket.keys), list_run_starts(claims, key.part)
    stored, problem = None, None
    try:
        stored, _ = load_head_as(
            bucket.store, keys.head(key.topic, key.topic_id, key.partition), partial(_add_pages, bucket)
        )
    except CorruptFile as error:
        problem = str(error)
    head, entries = (None, ()) if stored is None else (limit_to_own_run(stored[0], runs), stored[1])
    if head is not None and head.log_start < logged_start:
        head = with_fitted_expiry(replace(head, log_start=logged_start))
    objects: Iterable[ObjectInfo]
    if prelisted is not None and head is not None and _has_all_objects(group_segments(keys, prelisted), entries):
        objects = prelisted
    else:
        objects = bucket.store.list(folder)
    describe = partial(_describe_segments, bucket, key, max_running)
    windows: Iterable[Sequence[SegmentToVerify | CorruptManifest]]
    if head is None and not runs:  # without an owner, the leader epochs of all segments decide together
        windows = [[*describe((), group_segments(keys, objects))]]
    else:
        windows = split_into_windows(keys, folder, entries, objects, describe, _span_of)
    for found in windows:
        segments = tuple(segment for segment in found if isinstance(segment, SegmentToVerify))
        window = PartitionToVerify(
            part=key.part,
            topic=key.topic,
            head=head and replace(head, entries=tuple(item.entry for item in segments if item.entry is not None)),
            head_problem=problem,
            segments=segments,
            corrupt_manifests=tuple(manifest for manifest in found if isinstance(manifest, CorruptManifest)),
            runs=runs,
        )
        newest = None if head is not None else find_history_segment(window.rows, window.criteria)
        yield window if newest is None else replace(window, epochs=read_epoch_checkpoint(bucket, newest.remote))


def _add_pages(bucket: Bucket, head: Head) -> tuple[Head, Sequence[HeadEntry]]:
    """Return a stored head and all of its entries. Raises CorruptFile."""
    entries = create_entry_list()
    for page in head.pages:
        entries.add_block(read_page(bucket.store, bucket.keys, head, page))
    entries.add_block(head.entries)
    return head, entries


def _has_all_objects(listed: Sequence[ListedSegment], entries: Iterable[HeadEntry]) -> bool:
    committed = {item.name.segment_id for item in listed if item.committed}
    return all(entry.segment_id in committed for entry in entries if entry.size_bytes)


def _span_of(item: SegmentToVerify | CorruptManifest) -> Span:
    return item.base, item.next_base if isinstance(item, SegmentToVerify) else item.base + 1


def _describe_segments(
    bucket: Bucket,
    key: PartitionKey,
    max_running: int | None,
    named: Sequence[HeadEntry],
    listed: Sequence[ListedSegment],
) -> Iterator[SegmentToVerify | CorruptManifest]:
    entries = {entry.segment_id: entry for entry in named}
    with bucket.transfers.group(max_running=max_running) as group:
        unnamed = [item for item in listed if item.name.segment_id not in entries]
        described = group.imap(lambda item: _describe_segment(bucket, item.name, item.objects, None), unnamed)
        from_manifests = {item.name: segment for item, segment in zip(unnamed, described, strict=True)}
    found = [
        from_manifests[item.name]
        if item.name in from_manifests
        else _describe_segment(bucket, item.name, item.objects, entries.pop(item.name.segment_id, None))
        for item in listed
    ]
    for entry in entries.values():  # in the head, but without any object
        name = SegmentName(key.topic, key.topic_id, key.partition, entry.base, entry.segment_id)
        found.append(_describe_segment(bucket, name, {}, entry))
    return filter(None, found)


def _describe_segment(
    bucket: Bucket, name: SegmentName, objects: Mapping[ObjectKind, ObjectInfo], entry: HeadEntry | None
) -> SegmentToVerify | CorruptManifest | None:
    """Describe a listed segment from its head *entry*, or else from its manifest.

    Return None for incomplete objects that the head does not list. They are an upload in progress, or orphans.
    """
    stem = bucket.keys.stem(name)
    if entry is not None:
        row = row_from_head(bucket.keys, name, entry)
        return SegmentToVerify(name=name, stem=stem, row=row, objects=objects, entry=entry)
    if len(objects) < len(ObjectKind):
        return None
    try:
        manifest, extras = read_manifest(bucket, stem)
    except NotFound:
        return None
    except CorruptFile as error:
        return CorruptManifest(name.base, str(error))
    manifest_entry = entry_of_manifest(manifest, extras)
    row = replace(row_from_head(bucket.keys, name, manifest_entry), owner_epoch=extras.epoch)
    return SegmentToVerify(name=name, stem=stem, row=row, objects=objects, manifest=(manifest, extras))


# --- Checks that the metadata objects which verification does not otherwise need can be parsed. Blocking.
class MetadataFolder(NamedTuple):
    prefix: str
    parse: Callable[[bytes, str], object]
    is_series: bool
    """Whether only the newest object is current. If that is unreadable, a recovery fails or uses an older one."""
    tolerated: tuple[type[Exception], ...] = (AccessRefused, ObjectArchived)
    """The errors that leave the folder unchecked, instead of ending the verification."""


@dataclass(frozen=True, slots=True)
class Unchecked:
    """A folder that a policy denies or that is in Glacier. That shows no damage, so verification continues."""

    prefix: str
    reason: str


def metadata_folders(keys: Keys) -> tuple[MetadataFolder, ...]:
    return (
        MetadataFolder(keys.kafka_folder(KafkaSeries.GROUPS), parse_kafka_groups, is_series=True, tolerated=()),
        MetadataFolder(keys.kafka_folder(KafkaSeries.TOPICS), parse_kafka_topics, is_series=True, tolerated=()),
        MetadataFolder(keys.kafka_folder(KafkaSeries.ACCESS), parse_kafka_access, is_series=True),
        MetadataFolder(keys.numbered_folder(Series.GROUPS), parse_groups, is_series=True),
        MetadataFolder(keys.numbered_folder(Series.ACCESS), parse_access, is_series=True),
        MetadataFolder(keys.topic_ids_folder, TOPIC_IDS.parse, is_series=False),
        MetadataFolder(keys.nodes_folder, NODE.parse, is_series=False),
        MetadataFolder(keys.notices_folder, NOTICE.parse, is_series=False),
    )


def _unchecked(folder: MetadataFolder, error: Exception) -> Unchecked:
    if isinstance(error, AccessRefused) and not error.denied:
        raise error  # missing or expired credentials are an outage
    return Unchecked(folder.prefix, str(error))


def list_checks(bucket: Bucket, folder: MetadataFolder) -> list[Callable[[], object]]:
    """Return a function for each current object of *folder*, which returns a `StoredDocument`.

    It returns `Unchecked` or None if the object cannot be read, and raises CorruptFile if it is invalid.
    """

    def check(key: str) -> object:
        try:
            with suppress(NotFound):  # deleted since the listing
                return retry_if_corrupt(lambda: read_stored_document(bucket.store, key, folder.parse))
        except folder.tolerated as error:
            return _unchecked(folder, error)
        return None

    try:
        keys = sorted(info.key for info in bucket.store.list(folder.prefix) if bucket.keys.parse(info.key) is not None)
    except folder.tolerated as error:
        return [partial(_unchecked, folder, error)]
    return [partial(check, key) for key in (keys[-1:] if folder.is_series else keys)]


def check_commit_history(bucket: Bucket, reports: Iterable[NodeReport]) -> str | None:
    """Return a warning if the files of the commit history do not reach the points in the node *reports*."""
    latest = find_latest_points(report.commit_history for report in reports if report.commit_history is not None)
    if not latest:
        return None
    folder, times_ms = bucket.keys.commits_folder(), [point.time_ms for point in latest]
    try:
        stored = StoredHistory(bucket, latest)
        stored.load(min(times_ms), max(times_ms), later_files=1)
    except (AccessRefused, ObjectArchived) as error:
        return f"{folder} was not checked: {error}"
    if all(point in stored.list_points(point.partition) for point in latest):
        return None
    return f"{folder}: a file is missing or corrupt, so {INEXACT_OFFSETS}; `tierd copy --wait` writes a new checkpoint"

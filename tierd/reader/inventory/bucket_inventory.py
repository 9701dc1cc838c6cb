"""Scans a bucket read-only for its topics and segments. Blocking. Unchanged objects are read once.

It also reads the claims (the writers' fencing records) and the heads (the partitions' metadata objects).
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

from tierd.base.clock import SystemClock
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, subtract, uncovered
from tierd.base.text import counted
from tierd.config.model import Settings
from tierd.config.state_files import CATALOG
from tierd.reader.catalog.catalog import ARCHIVE_ID, Catalog
from tierd.reader.catalog.overlap_resolution import RunStart, list_run_starts
from tierd.reader.catalog.segment_loader import ListedSegment
from tierd.reader.catalog.segment_scans import count_partitions_at_once
from tierd.reader.catalog.status_queries import describe_missing_keys
from tierd.reader.inventory.archived_topics import (
    FoundTopic,
    ObjectLister,
    SpilledListing,
    add_reported,
    build_topics,
    collect_topics,
    join_small_topics,
)
from tierd.reader.inventory.head_summary import HeadSummary, SpillFile
from tierd.reader.inventory.metadata_reader import BucketMetadata, ClaimCache, MetadataReader
from tierd.reader.inventory.partition_scanner import (
    DEFAULT_OPTIONS,
    PartitionInventory,
    PartitionScanner,
    RunsAfter,
    ScanDepth,
    ScanOptions,
)
from tierd.reader.inventory.tail_scan import OlderRanges, TailScan, may_defer, plan_tail_scan, scan_end
from tierd.reader.listing.reported_coverage import ReportedCoverage, VanishedPartition, find_vanished
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.segments.segment_objects import NO_CACHE, SegmentCache
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.node_reports import STALE_AFTER_MS, HeldRange, NodeReport, read_nodes
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import ArchivedTopic, GapHolder, HoldState
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket, open_bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.fs.posix_disk import PosixDisk

# --- Finds the watch mode instances that report having offsets on local disk which the bucket lacks.
_MAX_HOLDERS = 10
"""Limits the length of a message about one gap."""


class HolderIndex:
    """The held ranges of all node reports, by partition."""

    def __init__(self, reports: Iterable[NodeReport] = (), now_ms: int = 0) -> None:
        self._now_ms = now_ms
        self._ranges: dict[PartitionId, list[tuple[NodeReport, HeldRange]]] = {}
        self._truncated: list[NodeReport] = []
        for report in reports:
            for held in report.held_ranges:
                self._ranges.setdefault(PartitionId(held.topic_id, held.partition), []).append((report, held))
            if report.held_ranges_omitted:
                self._truncated.append(report)

    @classmethod
    def load(cls, bucket: Bucket) -> Self:
        """Read the node reports. Blocking. Raises RemoteUnavailable."""
        reports = list(read_nodes(bucket.store, bucket.keys))
        return cls(reports, bucket.store.now_ms() or 0)

    def find(self, part: PartitionId, start: int, stop: int) -> tuple[GapHolder, ...]:
        """Return the nodes that hold any of the offsets [start, stop), with their ranges cut to fit."""
        found = [
            self._holder(report, max(start, held.start), min(stop, held.stop), _state(held))
            for report, held in self._ranges.get(part, ())
            if max(start, held.start) < min(stop, held.stop)
        ]
        if not found:
            found = [self._holder(report, start, stop, HoldState.UNLISTED) for report in self._truncated]
        found.sort(key=lambda holder: (holder.stale, holder.start - holder.stop, holder.node))
        return tuple(found[:_MAX_HOLDERS])

    def _holder(self, report: NodeReport, start: int, stop: int, state: HoldState) -> GapHolder:
        return GapHolder(
            node=report.node,
            host=report.host,
            start=start,
            stop=stop,
            state=state,
            reported_ms=report.written_ms,
            stale=abs(self._now_ms - report.written_ms) > STALE_AFTER_MS,
        )


def _state(held: HeldRange) -> HoldState:
    return HoldState.STABLE if held.stable else HoldState.UNCONFIRMED


# --- The scans, and what is kept between them.
_MAX_SEGMENTS_IN_FLIGHT = 16_384
"""Limits the partitions that are scanned in parallel. A scan needs about 4 kB for each segment of its partition."""
_SMALL_PARTITION_SEGMENTS = 64

_ScanInputs = tuple[PartitionId, SpilledListing | None, HeadSummary | None]


@dataclass(frozen=True, slots=True)
class _Scanned:
    """The result of scanning a partition, and its inputs."""

    inventory: PartitionInventory
    fingerprint: int | None
    """A hash of the listing and the head. None if only the tail was listed."""
    claims: Sequence[OwnerClaim]
    runs: Sequence[RunStart]


@dataclass(slots=True)
class BucketInventory:
    """The known contents of a bucket, kept between scans. Only one scan may run at a time.

    What grows with the number of segments is on disk: in the catalog, and in a spill file in its directory.
    """

    bucket: Bucket
    catalog: Catalog
    segment_cache: SegmentCache = NO_CACHE
    """Receives what a scan reads of segments."""
    coverage: ReportedCoverage = field(default_factory=ReportedCoverage)
    vanished: Mapping[PartitionId, VanishedPartition] = field(default_factory=dict)
    """The partitions of live topics whose objects are all missing. Their offsets are lost, as far as they are known."""
    topics: Mapping[Uuid, ArchivedTopic] = field(default_factory=dict)
    """The result of the last successful scan."""
    deleted_topics: Mapping[Uuid, ArchivedTopic] = field(default_factory=dict)
    """Their names are not unique. A partition is empty once its head has been deleted."""
    created_topics: frozenset[Uuid] = frozenset()
    """The topics that tierd itself created, according to the last scan. Their topic files have all their settings."""
    adopted_topics: frozenset[Uuid] = frozenset()
    """The topics whose file records that they were adopted or imported, according to the last scan."""
    deleted: tuple[TopicFile, ...] = ()
    """The topic tombstones found by the last scan."""
    deleted_with_objects: frozenset[PartitionId] = frozenset()
    """The partitions of deleted topics that still have objects."""
    heads: Mapping[PartitionId, HeadSummary] = field(default_factory=dict)
    """The heads found by the last successful scan."""
    erased_heads: Mapping[PartitionId, HeadSummary] = field(default_factory=dict)
    """Those of `heads` that record an erasure."""
    holders: HolderIndex = field(default_factory=HolderIndex)
    """From the node reports, which a scan reads only if a partition has missing offsets that are not accepted."""
    damaged: set[PartitionId] = field(default_factory=set)
    """The partitions in which a read has failed. The next scan lists them completely."""
    on_damaged: Callable[[], object] = lambda: None
    """Called in any thread when a read waits for the scan of a damaged partition."""
    on_heads_read: Callable[[Iterable[HeadSummary]], None] = lambda heads: None
    """Receives all heads in each scan, before any result refers to them. Its errors are the scan's."""
    older: OlderRanges = field(init=False)
    """Loads the offsets that a scan has left unloaded. Any thread may do that, also during a scan."""
    _metadata: MetadataReader = field(init=False)
    _options: ScanOptions = DEFAULT_OPTIONS
    """Those of the scan in progress."""
    _depth: ScanDepth | None = None
    _lister: ObjectLister = field(init=False)
    _partitions: dict[PartitionId, _Scanned] = field(default_factory=dict)
    _removed: list[Uuid] = field(default_factory=list)

    def __post_init__(self) -> None:
        spill = SpillFile(self.catalog.directory)
        self._metadata = MetadataReader(self.bucket, self.catalog, spill)
        self._lister = ObjectLister(self.bucket, spill)
        self.older = OlderRanges(self.bucket, self.catalog, self._request_scan)

    @property
    def _claims(self) -> ClaimCache:
        return self._metadata.claims

    def _request_scan(self, part: PartitionId) -> None:
        self.damaged.add(part)
        self.on_damaged()

    def count_at_once(self, parts: Iterable[PartitionId]) -> int:
        """Return for how many of *parts* the complete metadata may be in memory together."""
        heads = filter(None, map(self.heads.get, parts))
        return count_partitions_at_once(self.bucket, (head.entry_count for head in heads))

    def take_removed(self) -> list[Uuid]:
        """Return the segments that scans, even failed ones, have removed since the last call. Call it between scans."""
        found, self._removed = self._removed, []
        return found

    def scan(
        self,
        options: ScanOptions = DEFAULT_OPTIONS,
        *,
        incremental: bool = False,
        names: Collection[str] | None = None,
        depth: ScanDepth | None = None,
    ) -> dict[Uuid, ArchivedTopic]:
        """Scan the bucket and return all topics, or only those whose keys have one of the *names*.

        The inventory forgets the topics that a scan leaves out.
        With *incremental*, partitions with an unchanged head are not listed again, and those whose head has only grown
        are listed from their previous end, provided that every partition has a head.
        With a *depth*, only the end of long partitions is listed, unless they are `damaged`. If that finds a corrupt
        page, it is repeated without deferring pages.
        Raises WrongBucket, RemoteUnavailable, DiskFull, OSError; the previous results then remain valid.
        """
        self._metadata.begin_scan(depth)
        self._options, self._depth = options, depth
        known_lost = self.list_lost()
        while True:
            try:
                with self._taking_damaged() as damaged, stoppable_group(self.bucket) as (bucket, group):
                    topics = self._scan(bucket, group, names, damaged, incremental=incremental)
                # A rewrite may have switched the head, and deleted some of the old run, before the listing.
                lost = self.list_lost() - known_lost
                if not any(self.heads[part].has_rewritten for part in lost if part in self.heads):
                    return topics
                known_lost |= lost
                self.damaged |= lost
                self._metadata.begin_scan(depth)
            except CorruptFile as error:
                if depth is not None and not depth.is_serving:
                    return self.scan(options, names=names)
                if not self._metadata.suspect_page(error.where):
                    raise

    @contextmanager
    def _taking_damaged(self) -> Iterator[Set[PartitionId]]:
        """Take the damaged partitions for a scan, and leave them to the next one if it fails."""
        damaged, self.damaged = self.damaged, set()
        try:
            yield damaged
        except BaseException:
            self.damaged |= damaged
            raise

    def _scan(
        self,
        bucket: Bucket,
        group: TaskGroup,
        names: Collection[str] | None,
        damaged: Set[PartitionId],
        *,
        incremental: bool,
    ) -> dict[Uuid, ArchivedTopic]:
        folders = None if names is None else group.submit(self._lister.find_partition_folders, group, names)
        coverage = group.submit(ReportedCoverage.load, bucket, group) if self._options.reads_coverage else None
        metadata = self._metadata.read(group, names)
        self.on_heads_read(metadata.heads.values())
        self.coverage = ReportedCoverage() if coverage is None else coverage.result()

        # Objects are listed after the heads, which must not be newer.
        incremental = incremental and not self._partitions.keys() - metadata.heads.keys()
        unchanged, tails = self._find_shortcuts(bucket, group, metadata, damaged, incremental=incremental)
        skipped = unchanged.keys() | tails.keys()
        listings = self._list_objects(group, metadata.heads, skipped, folders, incremental=incremental)

        topics, deleted = self._find_topics(metadata, listings, names)
        # Without its head, the leftovers of a deleted partition may be superseded or erased.
        recoverable = {part for part in metadata.heads if part.topic_id in deleted and self._options.scans_deleted}
        if not topics and not recoverable and names is None and self._had_other_topics(deleted):
            raise RemoteUnavailable(f"{self.bucket.url} no longer has any topic; check that the storage is mounted")

        listed = (listings.keys() | metadata.heads.keys()) - skipped
        wanted = (part for part in listed if part.topic_id in topics or part in recoverable)
        inputs = [(part, listings.get(part), metadata.heads.get(part)) for part in wanted]
        live_tails = [item for item in tails.items() if item[0].topic_id in topics]
        scanned = {part: item for part, item in unchanged.items() if part.topic_id in topics}
        scanned |= self._scan_listed(bucket, group, inputs)
        scanned.update(group.imap_unordered(lambda item: (item[0], self._scan_tail(bucket, *item)), live_tails))
        self._add_holders(bucket, scanned, metadata.heads)
        self._add_reported_ends(scanned, with_head=metadata.heads.keys())

        self.heads = metadata.heads
        self.erased_heads = {part: head for part, head in self.heads.items() if head.erased_to or head.erased_all}
        self._drop({row.part for row in self.catalog.partitions()} - set(scanned))
        self.deleted_topics = build_topics(deleted, scanned) if self._options.scans_deleted else {}
        self.topics = build_topics(topics, scanned)
        return dict(self.topics)

    def _had_other_topics(self, topic_ids: Container[Uuid]) -> bool:
        return any(row.part.topic_id not in topic_ids for row in self.catalog.partitions())

    def _find_shortcuts(
        self,
        bucket: Bucket,
        group: TaskGroup,
        metadata: BucketMetadata,
        damaged: Set[PartitionId],
        *,
        incremental: bool,
    ) -> tuple[dict[PartitionId, PartitionInventory], dict[PartitionId, TailScan]]:
        """Return the partitions that need no complete listing: those with a result, and those with a tail to scan."""
        depth, deleted_ids = self._depth, metadata.deleted_ids
        heads = {part: head for part, head in metadata.heads.items() if part not in damaged}
        live = {part: head for part, head in heads.items() if part.topic_id not in deleted_ids}
        long = {} if depth is None else depth.find_long(live, metadata.heads.values())
        if depth is not None and not depth.is_serving:
            return self._scan_ends(bucket, group, long), {}
        unchanged, lost = self._unchanged(heads) if incremental else {}, self.list_lost()
        continued = heads if incremental else {part: head for part, head in long.items() if part not in lost}
        tails = self._plan_tail_scans(continued, unchanged)
        known = unchanged.keys() | tails.keys() | lost
        deferred = {part: head for part, head in long.items() if part not in known and may_defer(head)}
        return unchanged | self._scan_ends(bucket, group, deferred), tails

    def _list_objects(
        self,
        group: TaskGroup,
        heads: Mapping[PartitionId, HeadSummary],
        skipped: set[PartitionId],
        folders: Future[list[str]] | None,
        *,
        incremental: bool,
    ) -> dict[PartitionId, SpilledListing]:
        """List all but the *skipped* partitions. *folders* is the search for those of the named topics, if any."""
        keys = self.bucket.keys
        changed = [_folder_of(keys, head) for part, head in heads.items() if part not in skipped]
        if incremental and skipped:
            return self._lister.list_folders(group, changed)
        if folders is None:
            return self._lister.list_bucket(group, skipped)
        # A head may be newer than the search for folders.
        others = set(folders.result()) - {_folder_of(keys, heads[part]) for part in skipped}
        segments = {_folder_of(keys, head): head.entry_count for head in heads.values()}
        return self._lister.list_folders(group, join_small_topics({*others, *changed}, segments))

    def _find_topics(
        self, metadata: BucketMetadata, listings: Mapping[PartitionId, SpilledListing], names: Collection[str] | None
    ) -> tuple[dict[Uuid, FoundTopic], dict[Uuid, FoundTopic]]:
        """Return the live and the deleted topics, and record which are deleted, vanished, created or adopted."""
        deleted_ids = metadata.deleted_ids
        self.deleted = metadata.tombstones
        self.deleted_with_objects = frozenset(part for part in listings if part.topic_id in deleted_ids)
        topics = collect_topics(metadata.files, metadata.heads.values(), listings)
        self.vanished = self._find_vanished(listings.keys() | metadata.heads.keys(), names, deleted_ids)
        add_reported(topics, self.coverage, self.vanished)
        self.created_topics = frozenset(key for key, item in topics.items() if item.file and item.file.adopted is False)
        self.adopted_topics = frozenset(file.topic_id for file in metadata.files if file.adopted)
        deleted = {topic_id: topics.pop(topic_id) for topic_id in deleted_ids}
        return topics, deleted

    def _scan_listed(
        self, bucket: Bucket, group: TaskGroup, partitions: Iterable[_ScanInputs]
    ) -> dict[PartitionId, PartitionInventory]:
        """Return the results of completely listed partitions. Only those whose inputs have changed are scanned."""
        scanned: dict[PartitionId, PartitionInventory] = {}
        outdated: list[_ScanInputs] = []
        for part, listed, head in partitions:
            if (current := self._current(part, listed, head)) is None:
                outdated.append((part, listed, head))
            else:
                scanned[part] = current
        for items, window in _group_by_size(outdated):
            scanned.update(
                group.imap_unordered(lambda item: (item[0], self._scan_partition(bucket, *item)), items, window)
            )
        return scanned

    def _add_holders(
        self, bucket: Bucket, scanned: dict[PartitionId, PartitionInventory], heads: Mapping[PartitionId, HeadSummary]
    ) -> None:
        """Name the nodes of watch mode that may still have the missing offsets of the *scanned* partitions."""
        watched = {part for part, head in heads.items() if head.node is not None}
        awaiting = {part: item for part, item in scanned.items() if item.view.awaited and part in watched}
        self.holders = HolderIndex.load(bucket) if awaiting else HolderIndex()
        scanned |= {part: _with_holders(part, item, self.holders) for part, item in awaiting.items()}

    def _add_reported_ends(self, scanned: dict[PartitionId, PartitionInventory], with_head: Set[PartitionId]) -> None:
        for part in (scanned.keys() - with_head) & self.coverage.archived_ends.keys():
            _, reported_end = self.coverage.archived_ends[part]
            scanned[part] = _with_reported_end(scanned[part], reported_end)

    def _find_vanished(
        self, present: Iterable[PartitionId], names: Collection[str] | None, deleted_ids: Container[Uuid]
    ) -> dict[PartitionId, VanishedPartition]:
        if not self._options.reads_coverage:
            return {}
        corrupt = self._metadata.list_corrupt_heads()
        coverage = self.coverage if names is None else self.coverage.select_topics(names)
        found = find_vanished(
            self.bucket, coverage, {*present, *corrupt}, self.topics_with_file, has_archive_id=self.has_owner
        )
        return {part: item for part, item in found.items() if part.topic_id not in deleted_ids}

    def durable_ranges(self, part: PartitionId) -> tuple[HeadSummary | None, tuple[Span, ...]]:
        """Return the partition's head and its `PartitionInventory.durable_ranges`. Thread-safe."""
        entry = self._partitions.get(part)
        return (None, ()) if entry is None else (entry.inventory.head, entry.inventory.durable_ranges)

    def broken_outer_segments(self, part: PartitionId) -> tuple[SegmentName, ...]:
        """Return the partition's `PartitionInventory.broken_outer_segments`."""
        entry = self._partitions.get(part)
        return () if entry is None else entry.inventory.broken_outer_segments

    def unlisted_deleted(self, part: PartitionId) -> tuple[SegmentName, ...]:
        """Return the partition's `PartitionInventory.unlisted_deleted`."""
        entry = self._partitions.get(part)
        return () if entry is None else entry.inventory.unlisted_deleted

    def listed_from(self, part: PartitionId) -> int:
        """Return the partition's `PartitionInventory.listed_from`."""
        entry = self._partitions.get(part)
        return 0 if entry is None else entry.inventory.listed_from

    def stored_ms(self, part: PartitionId) -> int | None:
        """Return the partition's `PartitionInventory.stored_ms`."""
        entry = self._partitions.get(part)
        return None if entry is None else entry.inventory.stored_ms

    def runs_of(self, part: PartitionId) -> RunsAfter:
        return partial(self._claims.runs_after, part)

    def is_uploaded_past(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether the remote end offset is at or after the end of [start, stop). Thread-safe."""
        entry = self._partitions.get(part)
        return entry is not None and stop <= entry.inventory.view.log_end

    def is_skippable(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether a scan has found [start, stop) to be deleted, or lost and not awaited. Thread-safe."""
        if (entry := self._partitions.get(part)) is None:
            return False
        view = entry.inventory.view
        given_up = subtract(view.remote.lost, [(gap.start, gap.stop) for gap in view.awaited])
        return covers([(0, view.log_start), *given_up], start, stop)

    def check_lookup(self, part: PartitionId, timestamp_ms: int, searched: Span) -> None:
        """Raise RemoteUnavailable if a lookup by time has *searched* past a gap that may have its result.

        That is a gap at which consumers wait. Thread-safe. Blocking.
        """
        if (entry := self._partitions.get(part)) is None:
            return
        head, awaited = entry.inventory.head, ((gap.start, gap.stop) for gap in entry.inventory.view.awaited)
        for start, stop in intersect(awaited, *searched):
            lost = [] if head is None else list(head.read_between(start, stop))
            is_dated = covers([(item.base, item.next_base) for item in lost], start, stop)
            is_before_result = stop == searched[1] and not is_dated
            if is_before_result or any((item.largest_timestamp_ms or 0) >= timestamp_ms for item in lost):
                raise RemoteUnavailable(f"offsets {start} to {stop - 1} are missing, and may have the requested time")

    @property
    def topics_with_file(self) -> set[Uuid]:
        return self._metadata.topics_with_file

    @property
    def unreadable(self) -> tuple[str, ...]:
        return self._metadata.unreadable

    @property
    def unscanned_displaced(self) -> frozenset[str]:
        return self._metadata.unscanned_displaced

    @property
    def has_owner(self) -> bool:
        """Whether a scan has found an archive id, which means that tierd has initialized the bucket."""
        return self.catalog.get(ARCHIVE_ID) is not None

    @property
    def newest_claim(self) -> OwnerClaim | None:
        return max(self._claims.known, key=lambda claim: claim.epoch, default=None)

    @property
    def error(self) -> str | None:
        """A description of what the last scan could not read, or None."""
        if problem := describe_missing_keys(self.catalog, self.bucket.ring.ids):
            return problem
        if keys := self.unreadable:
            objects = counted(len(keys), "metadata object")
            return f"cannot parse {objects} (first: {keys[0]}); deleted records may be served"
        return None

    @property
    def follows_heads(self) -> bool:
        """Whether the next incremental scan would list no partition unless a head or a claim changes."""
        results = (item.inventory for item in self._partitions.values())
        is_settled = all(found.head is not None and not found.is_provisional for found in results)
        return bool(self._partitions) and is_settled and not self.damaged

    def list_lost(self) -> set[PartitionId]:
        """Return the partitions with lost objects. Those can be put back without a change of the head."""
        return {part for part, item in list(self._partitions.items()) if _has_lost_objects(item.inventory)}

    def measure_long(self) -> dict[PartitionId, int]:
        """Return the number of segments of each long partition."""
        long = {} if self._depth is None else self._depth.find_long(self.heads, self.heads.values())
        return {part: head.entry_count for part, head in long.items()}

    def measure_unlisted(self) -> dict[PartitionId, int]:
        """Return the number of segments of each partition of which only the end is listed."""
        return {part: head.entry_count for part, head in self.heads.items() if self.listed_from(part)}

    def _unchanged(self, heads: Mapping[PartitionId, HeadSummary]) -> dict[PartitionId, PartitionInventory]:
        """Return the results that the same head has given, unless a new run has reused some of their offsets."""
        unchanged = {}
        for part, scanned in self._partitions.items():
            found = scanned.inventory
            if part not in heads or heads[part] is not found.head or found.is_provisional:
                continue
            if found.listed_from and self._depth is None:
                continue
            if scanned.claims is not self._claims.known:
                runs = self._runs(part)
                if any(run.first_append != found.view.log_end for run in set(runs) ^ set(scanned.runs)):
                    continue
                self._partitions[part] = replace(scanned, claims=self._claims.known, runs=runs)
            unchanged[part] = found
        return unchanged

    def _plan_tail_scans(
        self, heads: Mapping[PartitionId, HeadSummary], unchanged: Container[PartitionId]
    ) -> dict[PartitionId, TailScan]:
        return {
            part: tail
            for part, scanned in self._partitions.items()
            if part in heads
            and part not in unchanged
            and scanned.claims is self._claims.known
            and (tail := plan_tail_scan(scanned.inventory, heads[part], self.runs_of(part))) is not None
        }

    def _scan_ends(
        self, bucket: Bucket, group: TaskGroup, heads: Mapping[PartitionId, HeadSummary]
    ) -> dict[PartitionId, PartitionInventory]:
        """Return the results of the partitions that need no complete listing."""
        scanner = PartitionScanner(bucket, self.catalog, self.segment_cache, self._options.reads_history)

        def scan(part: PartitionId) -> PartitionInventory | None:
            if self._depth is not None and self._depth.is_serving:
                return self._scan_served_end(scanner, part, heads[part])
            self._partitions.pop(part, None)  # a failed attempt changes the catalog too
            found = scan_end(scanner, heads[part], self.runs_of(part))
            return found and self._record(part, heads[part].topic, _Scanned(found, None, (), ()))

        return {part: found for part, found in zip(heads, group.imap(scan, heads), strict=True) if found}

    def _scan_served_end(
        self, scanner: PartitionScanner, part: PartitionId, head: HeadSummary
    ) -> PartitionInventory | None:
        if (before := self._partitions.get(part)) is not None:  # a failed attempt changes the catalog too
            self._partitions[part] = replace(before, inventory=replace(before.inventory, is_provisional=True))
        runs = self._runs(part)
        if (found := self.older.scan_end(scanner, head, self.runs_of(part))) is None:
            return None
        return self._record(part, head.topic, _Scanned(found, None, self._claims.known, runs))

    def _current(
        self, part: PartitionId, listed: SpilledListing | None, head: HeadSummary | None
    ) -> PartitionInventory | None:
        """Return the partition's last result if none of its inputs has changed."""
        before = self._partitions.get(part)
        if before is None or before.inventory.is_provisional or before.fingerprint != self._fingerprint(listed, head):
            return None
        if before.claims is not self._claims.known:
            if before.runs != self._runs(part):
                return None
            self._partitions[part] = replace(before, claims=self._claims.known)
        if before.inventory.head is not head:  # an equal one, which was read again
            self._partitions[part] = replace(self._partitions[part], inventory=replace(before.inventory, head=head))
        return self._partitions[part].inventory

    def _fingerprint(self, listed: SpilledListing | None, head: HeadSummary | None) -> int:
        head_etag = None if head is None else self._metadata.get_etag(head)
        return hash((None if listed is None else listed.fingerprint, head_etag or head))

    def _runs(self, part: PartitionId) -> Sequence[RunStart]:
        return list_run_starts(self._claims.known, part)

    def _scan_partition(
        self, bucket: Bucket, part: PartitionId, listed: SpilledListing | None, head: HeadSummary | None
    ) -> PartitionInventory:
        runs, segments = self._runs(part), [] if listed is None else listed.read_segments(bucket.keys)
        if head is not None and part in self.deleted_with_objects:
            segments = _without_replaced(segments, head)
        scanner = PartitionScanner(bucket, self.catalog, self.segment_cache, self._options.reads_history)
        found = scanner.scan(part, segments, None if head is None else head.read_head(), self.runs_of(part))
        inventory = replace(found, head=head)
        topic = listed.topic if listed else head.topic if head else ""
        self._record(part, topic, _Scanned(inventory, self._fingerprint(listed, head), self._claims.known, runs))
        self.older.forget(part)  # reads that waited for this scan now find its gaps
        return inventory

    def _scan_tail(self, bucket: Bucket, part: PartitionId, tail: TailScan) -> PartitionInventory:
        runs = self._runs(part)
        inventory = tail.run(PartitionScanner(bucket, self.catalog, self.segment_cache), self.runs_of(part))
        return self._record(part, tail.head.topic, _Scanned(inventory, None, self._claims.known, runs))

    def _record(self, part: PartitionId, topic: str, scanned: _Scanned) -> PartitionInventory:
        inventory = scanned.inventory
        self._record_offsets(part, topic, inventory)
        self._partitions[part] = scanned
        self._removed += inventory.removed
        return inventory

    def _record_offsets(self, part: PartitionId, topic: str, inventory: PartitionInventory) -> None:
        """Record the log start and end offsets in the catalog, for `tierd status` without a running daemon."""
        row, view = self.catalog.partition(part), inventory.view
        if row is None:
            self.catalog.ensure_partition(part, topic)
        if view.log_start > (row.log_start or 0 if row else 0):
            self.catalog.set_log_start(part, view.log_start)
        if view.log_end > (row.copied_to or 0 if row else 0):
            self.catalog.set_copied_to(part, view.log_end)
        elif row and inventory.head and view.log_end < (row.copied_to or 0):  # after an unclean election
            self.catalog.rewind(part, view.log_end)

    def _drop(self, parts: Iterable[PartitionId]) -> None:
        """Remove partitions that are no longer in the bucket from the catalog."""
        for part in parts:
            self.older.forget(part)
            rows = self.catalog.segments(part)
            self.catalog.replace_segments(rows, rows, ())
            self.catalog.drop_partition(part)
            self._partitions.pop(part, None)
            self._removed += [row.remote.segment_id for row in rows]


def _folder_of(keys: Keys, head: HeadSummary) -> str:
    return keys.partition_folder(head.topic, head.topic_id, head.partition)


def _has_lost_objects(found: PartitionInventory) -> bool:
    """Return whether the head lists a segment for some of the partition's missing offsets, or ends before them."""
    listed = (*found.head.spans, (found.head.end_offset, ALL_OFFSETS)) if found.head else ()
    return any(uncovered(listed, *span) != [span] for span in found.view.remote.lost)


def _without_replaced(segments: Iterable[ListedSegment], head: HeadSummary) -> list[ListedSegment]:
    """Drop the segments below the head's end offset that it omits. They would win once their replacements are gone."""
    named = {entry.segment_id for entry in head.read_newest_first()}
    return [item for item in segments if item.name.segment_id in named or item.name.base >= (head.copied_to or 0)]


def _group_by_size(inputs: Iterable[_ScanInputs]) -> Iterator[tuple[list[_ScanInputs], int]]:
    """Yield partitions of similar size, and how many of them may be scanned at a time."""
    by_size: dict[int, list[_ScanInputs]] = defaultdict(list)
    for part, listed, head in inputs:
        segments = max(listed.object_count // len(ObjectKind) if listed else 0, head.entry_count if head else 0)
        by_size[max(_SMALL_PARTITION_SEGMENTS, 1 << segments.bit_length())].append((part, listed, head))
    for segments, items in by_size.items():
        yield items, max(1, _MAX_SEGMENTS_IN_FLIGHT // segments)


def _with_holders(part: PartitionId, item: PartitionInventory, index: HolderIndex) -> PartitionInventory:
    remote = item.view.remote
    holders = tuple(holder for span in remote.lost for holder in index.find(part, *span))
    return replace(item, view=replace(item.view, remote=replace(remote, holders=holders)))


def _with_reported_end(item: PartitionInventory, end: int) -> PartitionInventory:
    """Extend *item* to the reported *end*, and mark the added offsets as lost.

    Without a head, only a report shows that the last segments are lost.
    """
    view = item.view
    if end <= view.log_end:
        return item
    remote = replace(view.remote, copied_to=end, lost=(*view.remote.lost, (view.log_end, end)))
    return replace(item, view=replace(view, remote=remote, log_end=end))


# --- Opens a bucket read-only with a temporary catalog, for readers that have no state directory.
@contextmanager
def open_inventory(settings: Settings, url: str) -> Iterator[BucketInventory]:
    """Open the bucket read-only and yield an inventory that can scan it into a temporary catalog.

    Nothing has been scanned yet. The catalog is deleted when the block ends.
    """
    with (
        open_bucket(
            url, settings.remote, PosixDisk(), SystemClock(), with_keys=True, as_of_ms=settings.as_of_ms
        ) as bucket,
        TemporaryDirectory(prefix="tierd-") as directory,
        closing(Catalog.open(Path(directory) / CATALOG)) as catalog,
    ):
        yield BucketInventory(bucket, catalog)

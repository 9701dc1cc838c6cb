"""The dependencies that the upload, retention and cleanup components share."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field, replace
from functools import partial

from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.config.state_files import PAUSED
from tierd.config.topic_names import is_repartition_topic
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.overlap_resolution import list_run_starts
from tierd.reader.catalog.partition_loader import FaultySegment, LoadedPartition, PartitionLoader
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import resolve_interrupted_upload, server_time_ms
from tierd.reader.catalog.status_queries import (
    RefusedDeletes,
    describe_missing_keys,
    list_accepted_gaps,
    read_uploaded_partition,
)
from tierd.reader.catalog.superseded_deletes import schedule_superseded
from tierd.reader.inventory.open_notices import load_pending_notices, save_pending_notices
from tierd.reader.listing.folders import list_bases
from tierd.reader.listing.page_loader import LOADS_AT_ONCE, PageLoader
from tierd.reader.listing.reported_coverage import find_unverified_ranges
from tierd.remote.errors import KeyMissing
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.head_pages import HeadEntry, Page, parse_page
from tierd.remote.format.heads import download_page
from tierd.remote.format.key_erasures import PartitionErasures
from tierd.remote.format.notices import Notice, Unverified, UnverifiedOffsets, UnverifiedReason, create_notice
from tierd.remote.format.topic_files import hash_id
from tierd.remote.format.views import Claim, ClaimState, CorruptSegment, RemotePartition
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.status.stored_problems import find_pending_purges
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.view import PartitionView
from tierd.tiering.context.bucket_usage import Pause, read_pause
from tierd.tiering.context.source_policies import DeleteRetentionHistory, SourcePolicies
from tierd.tiering.failures import FailureTracker, OutageDetector
from tierd.tiering.fencing.ownership import ClaimStatus, Ownership
from tierd.tiering.interface.options import LocalTier, TiererOptions
from tierd.tiering.startup.owner_check import read_claims

log = logging.getLogger(__name__)

# --- Loads the older segments of the partitions that this daemon writes, which its start has left unloaded.
# A page is listed when it is loaded, so its lost segments are found as at a start. See `catalog/unloaded_pages.py`.
_PROGRESS_INTERVAL_MS = 60_000


class OwnedPages(PageLoader):
    """Loads pages on demand and in the background, and records what is lost in them."""

    def __init__(self, context: TiererContext) -> None:
        super().__init__(context.catalog, context.bucket, source=self)
        self._context = context
        self.claims: Sequence[OwnerClaim] | None = None
        """The bucket's claims, once they have been read."""
        self.on_loaded: list[Callable[[PartitionId], None]] = []
        """Each receives a partition when it is completely loaded, or one of its pages has had a lost segment."""
        self.repair: Callable[[Sequence[FaultySegment]], Awaitable[None]] | None = None
        """Repairs what it can of the segments that were just recorded as lost."""
        self._results: deque[tuple[PartitionId, LoadedPartition]] = deque()
        """What threads have loaded, until the event loop has recorded it."""
        self._reported_ms = context.clock.monotonic_ms()
        self.loads_in_background = True
        """A shutdown clears this first, so that its last writes do not compete with the loads."""

    async def tick(self) -> None:
        """Load all remaining pages, at a low priority."""
        await self._record_results()
        if not self._context.held or not (parts := self._catalog.pages.list_partitions()):
            return
        remaining = iter(parts)

        async def load_remaining(_: int) -> None:
            for part in remaining:
                while self.loads_in_background and await self.load_next_in_background(part):
                    self._report_progress()

        await self._bucket.transfers.for_each(range(LOADS_AT_ONCE), load_remaining)
        if not self._catalog.pages.list_partitions():
            log.info("loaded the older segments of all partitions")

    async def load_all(self) -> None:
        for part in self._catalog.pages.list_partitions():
            await self.load(part)

    def _report_progress(self) -> None:
        if (now_ms := self._context.clock.monotonic_ms()) - self._reported_ms >= _PROGRESS_INTERVAL_MS:
            self._reported_ms, left = now_ms, len(self._catalog.pages.list_partitions())
            log.info("loading the older segments in the background", extra={"partitions_left": left})

    async def _run_load(self, load: Callable[[], None], priority: Priority) -> None:
        await super()._run_load(load, priority)
        await self._record_results()

    def read_entries(self, row: CatalogPartition, page: Page) -> Sequence[HeadEntry]:
        part = row.part
        key = self._bucket.keys.page(row.topic, part.topic_id, part.partition, page.start, page.stop - 1, page.page_id)
        return parse_page(download_page(self._bucket.store, key), page, key)

    def load_page(self, part: PartitionId, page: Page) -> None:
        context, bucket = self._context, self._context.bucket
        if (row := context.catalog.partition(part)) is None:
            context.catalog.pages.set_unloaded(part, ())
            return
        folder = bucket.keys.partition_folder(row.topic, part.topic_id, part.partition)
        objects = list(list_bases(bucket.store, folder, page.start, page.stop, page.entries))
        loader = PartitionLoader(bucket, context.catalog, context.now_ms)
        runs = list_run_starts(self._read_claims(), part)
        on_corrupt = partial(context.corrupt_heads.__setitem__, part)
        if (found := loader.load_page(row, page, objects, runs, node=context.node, on_corrupt=on_corrupt)) is None:
            return
        # A later owner may have taken over unnoticed. Its segments are not this daemon's to delete.
        epoch = context.ownership.leader_epoch(part)
        superseded = [row for row in found.superseded if (row.owner_epoch or 0) <= epoch]
        context.schedule_superseded(superseded)
        self._results.append((part, found))

    def _read_claims(self) -> Sequence[OwnerClaim]:
        """A read can need a page while the claim is pending. Watch mode has no claims."""
        if self.claims is None and self._context.owns_logs:
            self.claims = read_claims(self._bucket, self._catalog)
        return self.claims or ()

    async def _record_results(self) -> None:
        context = self._context
        while self._results and not context.stopping:
            part, found = self._results.popleft()
            if context.catalog.partition(part) is None:
                continue
            context.losses.clear(part, found.superseded)
            faults = {segment.row.remote.segment_id: segment.fault for segment in found.faulty}
            rows = [segment.row for segment in found.faulty]
            context.losses.record_listing(part, context.views.name_of(part), rows, faults)
            if why := describe_missing_keys(context.catalog, context.bucket.ring.ids):
                context.failures.failed(Operation.MAINTENANCE, KeyMissing(why), KeyMissing)
            if found.faulty and self.repair is not None:
                await self.repair(found.faulty)
            if found.faulty or context.catalog.is_loaded(part):
                context.notify_broker(part)
                for listener in self.on_loaded:
                    listener(part)


# --- Snapshots of the local logs for upload and retention: each partition's closed segments, offsets and settings.
ViewListener = Callable[[PartitionView | None, PartitionView | None], None]
"""Receives a partition's view before and after a change. None means that it was added or removed."""


class PartitionViews(Mapping[PartitionId, PartitionView]):
    """The latest view of each partition. The broker supplies them; in watch mode, they are built from Kafka's files.

    A stored view has only the retention limits that its topic's cleanup policy in Kafka permits.
    """

    def __init__(self, catalog: Catalog, policies: SourcePolicies) -> None:
        self._catalog = catalog
        self._policies = policies
        self.supplied: dict[PartitionId, PartitionView] = {}
        """The views as they were passed to `put`, with all configured limits."""
        self._views: dict[PartitionId, PartitionView] = {}
        self._listeners: list[ViewListener] = []

    def __getitem__(self, part: PartitionId) -> PartitionView:
        return self._views[part]

    def __iter__(self) -> Iterator[PartitionId]:
        return iter(self._views)

    def __len__(self) -> int:
        return len(self._views)

    def subscribe(self, listener: ViewListener) -> None:
        """Call *listener* after each later change. Storing an equal view is not a change."""
        self._listeners.append(listener)

    def put(self, view: PartitionView) -> None:
        if view != self.supplied.get(view.id):
            self.supplied[view.id] = view
            self.apply_policy(view.id)

    def apply_policy(self, part: PartitionId) -> None:
        before = self._views.get(part)
        view = self._policies.restrict(self.supplied[part])
        if view != before:  # an equal view is not stored, because listeners may hold the first one
            self._views[part] = view
            for listener in self._listeners:
                listener(before, view)

    def remove(self, part: PartitionId) -> PartitionView | None:
        self.supplied.pop(part, None)
        self._policies.forget(part)
        before = self._views.pop(part, None)
        if before is not None:
            for listener in self._listeners:
                listener(before, None)
        return before

    def name_of(self, part: PartitionId) -> str:
        """Return "topic-partition" for messages. Falls back to the catalog, and then to the topic id."""
        if (view := self._views.get(part)) is not None:
            return str(view.name)
        row = self._catalog.partition(part)
        return str(part) if row is None else f"{row.topic}-{part.partition}"


# --- The missing offsets of repartition topics of which it is not decided yet whether they are purged or lost.
# Uploads wait before such a range, so the bucket never shows one, and the recovery point stays before it.
# `tierd/tiering/repair/purge_check.py` makes the decisions. Event loop only, except for `list_in`.
MAX_PENDING_MS = 120_000
"""A range for which there is no evidence after this time is lost. An outage of the bucket does not count."""
_MAX_WAIT_S = 1.5 * MAX_PENDING_MS / 1000


class PendingPurges:
    def __init__(self, catalog: Catalog, views: PartitionViews, *, is_mirror: bool) -> None:
        self._catalog = catalog
        self._views = views
        self._is_mirror = is_mirror
        self.source_starts: dict[PartitionId, int] = {}
        """Kafka's log start offset in each partition of a repartition topic."""
        self._skips: dict[PartitionId, Span] = {}
        """In watch mode, the range that each partition's uploads are about to skip."""
        self._lost_skips: dict[PartitionId, Span] = {}
        self._found = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        views.subscribe(self._on_view_changed)

    def list_in(self, view: PartitionView) -> list[Span]:
        """Return the pending ranges of a partition, ascending."""
        if not view.settings.remote_storage_enable:
            return []
        if self._is_mirror:
            return self._select_undecided(view.name.topic, view.id, *view.lost)
        skip = self._skips.get(view.id)
        return [] if skip is None else self._select_undecided(view.name.topic, view.id, skip)

    def delays_skip(self, topic: str, part: PartitionId, span: Span) -> bool:
        """Return whether watch mode must wait for a decision before it skips *span*, and request one if so."""
        if not self._select_undecided(topic, part, span):
            self._skips.pop(part, None)
            return False
        self._skips[part] = span
        self._request_check()
        return True

    def record_loss(self, part: PartitionId, span: Span) -> None:
        """Make a pending range an ordinary gap. Raises DiskFull."""
        if self._is_mirror:
            self._catalog.never_uploaded.add(part, [span])
            self._catalog.mark_head_dirty(part)
        else:
            self._lost_skips[part] = span

    async def wait_for_pending(self) -> list[tuple[PartitionView, Span]]:
        """Return all pending ranges as soon as there is one. The caller has applied its earlier decisions."""
        while not (found := [(view, span) for view in self._views.values() for span in self.list_in(view)]):
            self._found.clear()
            self._idle.set()
            await self._found.wait()
        return found

    async def wait_for_decisions(self) -> None:
        """Wait until no range is pending, but not much longer than a decision can take."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_MAX_WAIT_S):
                await self._idle.wait()

    def _select_undecided(self, topic: str, part: PartitionId, *gaps: Span) -> list[Span]:
        if not gaps or not is_repartition_topic(topic):
            return []
        row = self._catalog.partition(part)
        decided = [*list_accepted_gaps(self._catalog, part), *self._catalog.never_uploaded.spans(part)]
        decided += filter(None, [self._lost_skips.get(part)])
        return find_pending_purges(topic, gaps, decided, None if row is None else row.copied_to)

    def _request_check(self) -> None:
        self._idle.clear()
        self._found.set()

    def _on_view_changed(self, before: PartitionView | None, view: PartitionView | None) -> None:
        if view is not None and self.list_in(view):
            self._request_check()
        elif view is None and before is not None:
            self.source_starts.pop(before.id, None)
            self._skips.pop(before.id, None)
            self._lost_skips.pop(before.id, None)


# --- Records unverified ranges (LAYOUT.md, "Notices"): first in the catalog, and then in the bucket. Event loop only.
class UnverifiedRecorder:
    """A range is *pending* from `record` until `flush` has stored it, so an outage neither blocks nor loses it."""

    def __init__(self, bucket: Bucket, catalog: Catalog, clock: Clock) -> None:
        self._bucket = bucket
        self._catalog = catalog
        self._clock = clock
        self._saving = asyncio.Lock()
        self._flushing = asyncio.Lock()
        self._seen: set[Uuid] = set()
        """The ids of the notices that this run has made durable."""
        self.pending = {notice.notice_id: notice for notice in load_pending_notices(catalog)}
        self.on_stored: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)
        """Awaited before stored notices stop being pending, so that the status never omits one."""

    async def record(
        self, topic: str, part: PartitionId, start: int, stop: int | None, reason: UnverifiedReason
    ) -> None:
        """Like `record_all`, for one range. *stop* is None if its end is unknown."""
        await self.record_all([UnverifiedOffsets(topic, part, start, stop, reason)])

    async def record_all(self, ranges: Iterable[UnverifiedOffsets]) -> None:
        """Make the ranges durable in the catalog. Recording one again has no effect. Raises DiskFull."""
        notices = [_build_notice(offsets, self._clock.now_ms()) for offsets in ranges]
        async with self._saving:
            added = {notice.notice_id: notice for notice in notices if notice.notice_id not in self._seen}
            if added:
                await self._save(added | self.pending)
                self._seen.update(added)
        for item in find_unverified_ranges(added.values()):
            log.warning("%s", item, extra={"partition": f"{item.topic}-{item.partition}"})

    def store_now(self, offsets: UnverifiedOffsets) -> None:
        """Store a range without the catalog, for a thread that is writing to the bucket. Raises the write's errors."""
        notice = _build_notice(offsets, self._clock.now_ms())
        create_notice(self._bucket.store, self._bucket.keys, notice)
        (stored,) = find_unverified_ranges([notice])
        log.warning("%s", stored, extra={"partition": f"{stored.topic}-{stored.partition}"})

    async def flush(self) -> None:
        """Store the pending ranges. The caller has checked that it may write to the bucket.

        Raises DiskFull, and the errors of a write.
        """
        if not self.pending:
            return
        async with self._flushing:
            stored = dict(self.pending)
            if not stored:
                return
            await self._bucket.transfers.for_each(list(stored.values()), self._store)
            await self.on_stored()
            async with self._saving:
                await self._save({key: notice for key, notice in self.pending.items() if key not in stored})

    async def _store(self, notice: Notice) -> None:
        bucket = self._bucket
        await bucket.transfers.run(partial(create_notice, bucket.store, bucket.keys, notice), Priority.METADATA)

    async def _save(self, pending: dict[Uuid, Notice]) -> None:
        await asyncio.to_thread(save_pending_notices, self._catalog, pending.values())
        self.pending = pending


def _build_notice(offsets: UnverifiedOffsets, now_ms: int) -> Notice:
    """The id follows from the content, so that every node and every run creates the same object."""
    part = offsets.part
    identity = f"{part.topic_id} {part.partition} {offsets.start} {offsets.stop} {offsets.reason}"
    if offsets.epoch is not None:
        identity += f" {offsets.epoch}"
    return Notice(
        topic=offsets.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        notice_id=hash_id(" ".join([identity, *offsets.groups]).encode()),
        start=offsets.start,
        stop=offsets.start if offsets.stop is None else offsets.stop,
        noticed_ms=now_ms,
        unverified=Unverified(
            reason=str(offsets.reason),
            has_unknown_end=offsets.stop is None,
            groups=offsets.groups,
            transactions=offsets.transactions,
        ),
    )


# --- The shared state.
@dataclass(slots=True)
class TiererContext:
    """The options, catalog, bucket and other state that the tierer's components share.

    Passed to every component. Only the event loop thread modifies it.
    """

    options: TiererOptions
    clock: Clock
    bucket: Bucket
    catalog: Catalog
    local: LocalTier
    clock_guard: ClockGuard
    losses: LostSegments
    create_ownership: InitVar[Callable[[TiererContext], Ownership]]
    drop_cached: Callable[[Uuid], None] = lambda _: None
    """Removes a segment from the read caches."""
    failures: FailureTracker = field(default_factory=FailureTracker)
    outages: OutageDetector = field(init=False)
    """The tierer process replaces it with the one that observes its store."""
    policies: SourcePolicies = field(init=False)
    delete_retention: DeleteRetentionHistory = field(init=False)
    views: PartitionViews = field(init=False)
    purges: PendingPurges = field(init=False)
    claim_status: ClaimStatus = field(init=False)
    ownership: Ownership = field(init=False)
    pages: OwnedPages = field(init=False)
    refusals: RefusedDeletes = field(init=False)
    unverified: UnverifiedRecorder = field(init=False)
    paused: Pause | None = field(init=False)
    """Set by `tierd pause` and cleared by `tierd resume`. Nothing is uploaded while it is set."""
    stopping: bool = False
    node: int | None = None
    """In watch mode, the id of the watched Kafka broker."""
    find_erased_keys: Callable[[PartitionId, int], ErasedKeys | None] = lambda part, offset: None
    """Returns the keys whose records from an offset on must not enter the bucket again. Blocking."""
    list_key_erasures: Callable[[PartitionId], PartitionErasures] = lambda part: ()
    """In watch mode and an import, returns the erasures that an upload must apply to Kafka's files. Blocking."""
    compacted_in_source: set[Uuid] = field(default_factory=set)
    """In mirror mode, the topics that the source compacts."""
    corrupt_heads: dict[PartitionId, str] = field(default_factory=dict)
    """The parse error of each partition whose head is corrupt."""
    corrupt_segments: dict[PartitionId, CorruptSegment] = field(default_factory=dict)
    """The local segment of each partition whose last upload failed because it is corrupt."""
    probe_warnings: tuple[str, ...] = ()
    """Warnings about features that the bucket's server lacks."""
    probe_error: TierdError | None = None
    """Why the capability probe is incomplete."""
    config_warnings: tuple[str, ...] = ()
    """Warnings about harmful bucket configuration, such as lifecycle rules."""

    def __post_init__(self, create_ownership: Callable[[TiererContext], Ownership]) -> None:
        self.outages = OutageDetector(self.bucket.url, self.clock)
        self.policies = SourcePolicies(self.clock, lambda: self.options)
        self.delete_retention = DeleteRetentionHistory(self.bucket)
        self.views = PartitionViews(self.catalog, self.policies)
        self.purges = PendingPurges(self.catalog, self.views, is_mirror=self.options.mirror is not None)
        self.claim_status = ClaimStatus(self.failures, lambda claim: self.local.claim_changed(claim))
        self.ownership = create_ownership(self)
        self.pages = OwnedPages(self)
        self.refusals = RefusedDeletes(self.catalog)
        self.failures.add_source(self.refusals.failures)
        self.unverified = UnverifiedRecorder(self.bucket, self.catalog, self.clock)
        self.paused = read_pause(self.options.state_dir / PAUSED)

    async def blocking[Result](self, work: Callable[[], Result], priority: Priority = Priority.METADATA) -> Result:
        """Run *work*, which accesses the bucket, on the transfer scheduler."""
        return await self.bucket.transfers.run(work, priority)

    @property
    def owns_logs(self) -> bool:
        """Whether tierd writes the local logs, as in own and mirror mode. In watch mode, a Kafka broker does."""
        return self.node is None

    @property
    def claim(self) -> Claim:
        return self.claim_status.claim

    @property
    def held(self) -> bool:
        """Whether the claim (the right to write to the bucket) was held when last checked.

        `ownership.verify` checks again.
        """
        return self.claim_status.claim.state is ClaimState.HELD

    def now_ms(self) -> int:
        return server_time_ms(self.bucket.store, self.clock)

    def find_replaced_delay_ms(self, part: PartitionId, topic: str) -> int:
        """Return how long a segment stays after a rewrite has replaced it. The partition need not have a view yet."""
        if (view := self.views.get(part)) is not None:
            configured_ms = view.settings.tierd_delete_delay_ms
        else:
            known = self.catalog.topic(part.topic_id)
            text = "" if known is None else known[0].config.get("tierd.delete.delay.ms", "")
            configured_ms = int(text) if text.isdecimal() else self.options.topics.resolve(topic).tierd_delete_delay_ms
        return configured_ms if self.owns_logs else max(configured_ms, DAY_MS)  # watch mode keeps everything that long

    def schedule_superseded(self, rows: Sequence[CatalogSegment]) -> None:
        """Schedule the deletion of the segments that a load has found superseded. Blocking."""
        now_ms, guard_ms = self.now_ms(), self.options.age_guard_ms
        schedule_superseded(self.catalog, rows, now_ms, guard_ms, self.find_replaced_delay_ms)

    def resolve_upload(self, row: CatalogSegment) -> CopyState:
        """Resolve a COPY_STARTED row whose upload has ended. Blocking. Raises RemoteUnavailable and ClaimLost."""
        settle_ms, confirm = self.options.settle_ms, self.ownership.confirm_commit
        return resolve_interrupted_upload(self.bucket, self.catalog, self.clock, row, settle_ms, confirm)

    def partition_failed(self, operation: Operation, error: BaseException, part: PartitionId) -> None:
        """Record in the failure tracker that an attempt at *operation* failed for the partition."""
        view, row = self.views.get(part), self.catalog.partition(part)
        topic = view.name.topic if view is not None else row.topic if row is not None else str(part.topic_id)
        self.failures.failed(operation, error, part, topic=topic, partition=part.partition)

    def list_unexplained_failures(self) -> list[Failure]:
        """Return the current failures, except those that are effects of an outage."""
        has_outage = self.outages.current() is not None
        return [failure for failure in self.failures.current() if not (has_outage and failure.awaits_bucket)]

    def notify_broker(self, part: PartitionId) -> None:
        """Send the partition's current remote state to the broker."""
        self.local.remote_changed(self.remote(part))

    def remote(self, part: PartitionId) -> RemotePartition:
        remote = read_uploaded_partition(self.catalog, self.losses, part)
        return replace(
            remote, rotten_head=self.corrupt_heads.get(part), corrupt_segment=self.corrupt_segments.get(part)
        )

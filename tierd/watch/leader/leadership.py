"""Starts to upload partitions when the watched broker becomes their leader, and stops when leadership moves.

Event loop only.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.offset_ranges import Span, intersect, uncovered
from tierd.base.retry import GracePeriods
from tierd.config.state_files import CUTS
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.errors import ClaimLost
from tierd.remote.format.failures import is_unavailability
from tierd.remote.format.heads import Head
from tierd.remote.format.node_reports import read_recovery_points
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory
from tierd.tiering.topic_ids import FingerprintReader
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.archive_scope import ArchiveScope
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.leader.displaced_records import DisplacedCopies
from tierd.watch.leader.due_uploads import UploadViewBuilder, uploadable_prefix
from tierd.watch.leader.leader_takeover import LeaderOwnership, LeaderTakeover, TakeoverResult, Term, head_version
from tierd.watch.leader.upload_checks import UploadChecks
from tierd.watch.model.head_coverage import ErasedRecords, with_begun_at
from tierd.watch.model.replicas import EndOffsets, Replica, Subscription
from tierd.watch.pins.pin_store import PinStore

log = logging.getLogger(__name__)


# --- Removes the partitions that the broker no longer leads from the catalog.
# A broker that shuts down gives up all of its partitions at once, and deleting the rows of three years takes a tenth of
# a second for each. The event loop therefore removes only what other jobs would act on, and a thread deletes the rest.
class ReleasedPartitions:
    """The released partitions that still have rows. Event loop only.

    Rows that remain after an error are deleted by the partition's next takeover, or by a restart.
    """

    def __init__(self, catalog: Catalog, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._catalog = catalog
        self._spawn = spawn
        self._waiting: dict[PartitionId, None] = {}
        self._is_running = False
        self._discarding = asyncio.Lock()

    def add(self, part: PartitionId) -> None:
        """Raises DiskFull."""
        self._catalog.abandon_partition(part)
        self._waiting[part] = None
        if not self._is_running:
            self._is_running = True
            self._spawn(self._discard_all())

    async def withdraw(self, part: PartitionId) -> None:
        """Leave the partition's rows to a takeover. Nothing deletes them once this has returned."""
        self._waiting.pop(part, None)
        async with self._discarding:
            pass

    async def _discard_all(self) -> None:
        try:
            while self._waiting:
                async with self._discarding:
                    if self._waiting:
                        await asyncio.to_thread(self._catalog.discard_segments, self._waiting.popitem()[0])
        finally:
            self._is_running = False


# --- The start and the end of a partition's uploads.
_MIN_SHARED_PROBE = 3
_PARTITIONS_PER_PROBE = 20
"""Listing a topic's heads pays off if at least one in this many of its partitions seems to have none."""
_MAX_SLICING = 2
"""Slicing is limited by the CPU, so more threads would only slow down the uploads."""
_SLICING_RETRY_MS = 15_000
_MAX_PAGED_TAKEOVERS = 16
"""The takeover of a partition whose head has pages may load a whole page, which takes about 5 MB."""
_CLOCK_JITTER_MS = 100


class Blocker(NamedTuple):
    """Why a partition that this broker leads is not archived."""

    reason: str
    is_transient: bool
    """Whether this is normal for a short time during a leader election."""
    awaits_bucket: bool = False


class NoLeaderEpochs(TierdError):
    """The log is in message format v0 or v1. Watch mode needs leader epochs to detect truncation."""


@dataclass(slots=True)
class LeadershipManager:
    """Starts and stops the archiving of partitions as the watched broker gains and loses their leadership.

    Call `release_lost` and `acquire_led` whenever the state of the disk or the cluster changes.
    """

    context: TiererContext
    ownership: LeaderOwnership
    broker: BrokerState
    ends: Mapping[PartitionId, EndOffsets]
    history: HighWatermarkHistory
    pins: PinStore
    is_checked: Callable[[PartitionId, EndOffsets], bool]
    """Whether the partition's pins and its leader have been checked since it entered this leader epoch."""
    inventory: BucketInventory
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    is_confirmed: Callable[[Replica], bool]
    """Whether the replica's topic id is confirmed. See `TopicIdResolver`."""
    scope: ArchiveScope
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Starts a background task that ends with the tierer."""
    schedule_repairs: Callable[[PartitionId], None]
    """See `IntegrityChecker`."""
    is_rewriting: Callable[[PartitionId], bool] = lambda part: False
    blockers: dict[PartitionId, Blocker] = field(default_factory=dict)
    rearranged: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when a partition gets a gap or is truncated. Status and consumers learn of both from a scan of the bucket."""
    displaced: DisplacedCopies = field(init=False)
    released: ReleasedPartitions = field(init=False)
    _view_builders: dict[PartitionId, UploadViewBuilder] = field(default_factory=dict)
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    _blocked: GracePeriods[PartitionId] = field(init=False)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    _changes: Subscription = field(init=False)
    _unacquired: set[PartitionId] = field(default_factory=set)
    """The partitions that the broker leads and that have something to upload, but are not acquired yet."""
    _empty: set[PartitionId] = field(default_factory=set)
    """The led partitions whose log is empty. One that has a head has lost its records, and is acquired."""
    _changed: set[PartitionId] = field(default_factory=set)
    """The led partitions that have changed since the last `acquire_led`."""
    _with_tiered_gaps: set[PartitionId] = field(default_factory=set)
    """The partitions for which `find_tiered_gaps` has a result, which lasts until Kafka's log start offset moves."""
    _observed_heads: object = None
    _topic_settings: object = None
    _due_ms: dict[PartitionId, int] = field(default_factory=dict)
    """The monotonic time at which each partition's oldest unarchived record reaches its age limit."""
    _slicing: dict[PartitionId, asyncio.Event] = field(default_factory=dict)
    """The partitions whose slice is being prepared. The event is set when their view has it."""
    _slicing_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_MAX_SLICING))
    _slice_again_ms: dict[PartitionId, int] = field(default_factory=dict)
    """The monotonic time before which a failed slicing is not repeated."""

    def __post_init__(self) -> None:
        self._blocked = GracePeriods(self.context.clock)
        self._changes = self.broker.changes.subscribe()
        self.displaced = DisplacedCopies(self.context, self.spawn)
        self.released = ReleasedPartitions(self.context.catalog, self.spawn)
        self.ownership.on_fenced = self.broker.changes.mark

    def partitions_to_poll(self) -> set[PartitionId]:
        """Return the partitions whose leader epoch is needed: those that have pins or are not acquired yet."""
        self.release_lost()
        pinned = {part for part in self.pins.parts if part in self._view_builders}
        return self._unacquired | pinned | self._with_tiered_gaps

    def find_tiered_gaps(self, replica: Replica) -> list[Span]:
        """Return the gaps that are not accepted, and whose records Kafka still has in its own tiered storage."""
        part, catalog = replica.id, self.context.catalog
        builder, row = self._view_builders.get(part), catalog.partition(part)
        tiered = self.broker.find_tiered_only(replica, self.ends.get(part))
        gaps = []
        if builder is not None and row is not None and tiered is not None:
            pinned = self.pins.segments(part)
            explained = [(0, row.log_start or 0), *catalog.gaps.spans(part), *(pinned.stable.spans if pinned else ())]
            gaps = [gap for hole in intersect(builder.list_holes(), *tiered) for gap in uncovered(explained, *hole)]
        (self._with_tiered_gaps.add if gaps else self._with_tiered_gaps.discard)(part)
        return gaps

    def get_erased(self, part: PartitionId) -> ErasedRecords | None:
        """Return the erasures as of the takeover, or None if the partition is not acquired."""
        builder = self._view_builders.get(part)
        return None if builder is None else builder.erased

    def seconds_until_due(self) -> float | None:
        """Return when `acquire_led` must run because a record reaches its age limit, or None if none will."""
        due_ms = min(self._due_ms.values(), default=None)
        return None if due_ms is None else max(0, due_ms - self.context.clock.monotonic_ms()) / 1000

    def flush(self, targets: Mapping[PartitionId, int]) -> None:
        """Have the stable records below *targets* uploaded regardless of their age, from the next view on."""
        for part, offset in targets.items():
            if (builder := self._view_builders.get(part)) is not None:
                builder.flush_to = max(builder.flush_to, offset)
                self._changed.add(part)

    async def skip_erased(self, stops: Mapping[PartitionId, int]) -> None:
        """Durably record erased offsets, which cancels their uploads. Raises DiskFull.

        Partitions that were loaded before the erasure are released. Acquiring them again loads the new head.
        """
        catalog = self.context.catalog
        async with self._lock:
            for part, stop in stops.items():
                if (row := catalog.partition(part)) is not None and (row.log_start or 0) < stop:
                    self.ownership.mark_fenced(part, "its records were erased")
            self.release_lost()
            await asyncio.to_thread(catalog.erased.advance, stops)

    async def wait_for_slices(self) -> None:
        """Wait until the slices that are now being prepared, or those that supersede them, are in their views."""
        parts = list(self._slicing)
        for part in parts * 2:
            if (done := self._slicing.get(part)) is not None:
                await done.wait()

    def release_lost(self) -> None:
        """Release the partitions that the broker no longer leads or whose head another tierd has written."""
        with self._changes.take() as parts:
            for part in parts:
                replica = self.broker.replicas.get(part)
                is_led = replica is not None and self.broker.leads(replica)
                term, ends = self.ownership.terms.get(part), self.ends.get(part)
                if part in self._view_builders and not (is_led and term and ends and ends.leader_epoch == term.epoch):
                    self._release(part)
                is_archived = part in self.inventory.heads
                is_due = is_led and replica is not None and (is_archived or self._has_uploads(replica, ends))
                (self._empty.add if is_led and not is_due else self._empty.discard)(part)
                if not is_due:
                    self._set_blocker(part, None)
                (self._unacquired.add if is_due and part not in self._view_builders else self._unacquired.discard)(part)
                if is_led:
                    self._changed.add(part)

    def _has_uploads(self, replica: Replica, ends: EndOffsets | None) -> bool:
        """Return whether the replica has ever had something to upload: a record or, for partition 0, the topic file."""
        has_records = bool(replica.bases[-1] or (ends is not None and ends.high_watermark))
        # A topic that is not tiered gets no head, so that its archive begins when it is enabled.
        return (has_records or not replica.id.partition) and self.broker.is_tiered(replica.name.topic)

    async def acquire_led(self, *, retry: bool = True) -> None:
        """Acquire newly led partitions and refresh the views of those that have changed. Raises DiskFull.

        With *retry*, also attempt those that could not be acquired or refreshed earlier.
        """
        async with self._lock:
            for part in self._empty & self.inventory.heads.keys() if retry else ():
                self.broker.changes.mark(part)
            self.release_lost()
            self._mark_due()
            if not self.context.held:
                return
            changed, self._changed = self._changed, set()
            if retry:
                due = changed | self._unacquired | self.blockers.keys()
            else:
                due = {part for part in changed if part not in self.blockers}
            try:
                await self.context.bucket.transfers.for_each(
                    [p for p in due if p in self._view_builders], self._refresh
                )
                await self._acquire_all(due & self._unacquired)
            except BaseException:
                self._changed |= changed
                raise
            if retry and self.inventory.heads is not self._observed_heads:
                heads = self.inventory.heads
                for part in self.ownership.terms:
                    self.ownership.observe_head(part, heads.get(part))
                self._observed_heads = heads

    def _mark_due(self) -> None:
        """Mark the partitions whose views are out of date although neither Kafka nor the bucket has changed."""
        now_ms, topic_settings = self.context.clock.monotonic_ms(), self.context.options.topics
        for part in [part for part, due_ms in self._due_ms.items() if due_ms <= now_ms]:
            del self._due_ms[part]
            self._changed.add(part)
        if topic_settings is not self._topic_settings:
            self._topic_settings = topic_settings
            self._changed.update(self._view_builders)
            self.broker.changes.mark(*self._empty)
        self._slice_again_ms = {part: at_ms for part, at_ms in self._slice_again_ms.items() if at_ms > now_ms}

    async def _refresh(self, part: PartitionId) -> None:
        await self.refresh_view(part)
        if part in self._view_builders:
            self._update_topic(part)

    async def refresh_view(self, part: PartitionId) -> None:
        """Rebuild the partition's view and wake the upload scheduler."""
        context, builder, ends = self.context, self._view_builders.get(part), self.ends.get(part)
        if builder is None or ends is None or ends.leader_epoch != self.ownership.leader_epoch(part):
            return
        replica = self.broker.replicas.get(part, builder.replica)
        kafka_log = self.broker.describe_log(replica.name.topic, part, context.delete_retention)
        try:
            view = await builder.view(ends, replica.bases[0], kafka_log)
        except (TierdError, OSError) as error:
            self._record_blocker(builder.replica, error)
            return
        if view is None or self._view_builders.get(part) is not builder:
            return
        if builder.due_ms is None:
            self._due_ms.pop(part, None)
        else:
            self._due_ms[part] = builder.due_ms
        if builder.request is None:
            self._log_throttle.well(part)
            self._set_blocker(part, None)
        elif part not in self._slicing and part not in self._slice_again_ms:
            self._slicing[part] = asyncio.Event()
            self.spawn(self._slice(part, builder))
        if not _is_same_view(context.views.supplied.get(part), view):
            context.views.put(view)
            self.scheduler.wake(part)
            self.broker.changes.mark(part)

    async def _slice(self, part: PartitionId, builder: UploadViewBuilder) -> None:
        """Prepare the slice that the partition's view lacks, and refresh the view."""
        done = self._slicing[part]
        try:
            async with self._slicing_slots:
                if (request := builder.request) is not None and self._view_builders.get(part) is builder:
                    await asyncio.to_thread(builder.prepare_slice, request)
        except (TierdError, OSError) as error:
            if self._view_builders.get(part) is builder:
                pause_ms = 0 if isinstance(error, FileNotFoundError) else _SLICING_RETRY_MS
                self._slice_again_ms[part] = self.context.clock.monotonic_ms() + pause_ms
                self._record_blocker(builder.replica, error)
        finally:
            del self._slicing[part]
        try:
            await self.refresh_view(part)
        finally:
            done.set()

    async def _acquire_all(self, parts: Iterable[PartitionId]) -> None:
        context = self.context
        due = sorted(
            filter(self._can_acquire, filter(None, map(self.broker.replicas.get, parts))),
            key=lambda replica: replica.name,
        )
        takeover = LeaderTakeover(
            context.bucket,
            context.catalog,
            context.now_ms,
            context.options.age_guard_ms,
            context.find_replaced_delay_ms,
        )
        vacant = await self._find_vacant(takeover, due)
        points_ms = await self._read_recovery_points(due)
        paged_slots = asyncio.Semaphore(_MAX_PAGED_TAKEOVERS)

        async def acquire(replica: Replica) -> None:
            head = self.inventory.heads.get(replica.id)
            async with paged_slots if head is not None and head.pages else nullcontext():
                await self._acquire(takeover, replica.id, points_ms.get(replica.id), is_vacant=replica.id in vacant)

        await context.bucket.transfers.for_each(due, acquire)

    async def _read_recovery_points(self, replicas: Iterable[Replica]) -> Mapping[PartitionId, int]:
        """Return the reported recovery points as monotonic times, unless all *replicas* are new to the archive."""
        bucket, clock = self.context.bucket, self.context.clock
        if any(replica.id in self.inventory.heads for replica in replicas):
            with suppress(TierdError):  # the takeovers report the bucket's errors
                points_ms = await self.context.blocking(partial(read_recovery_points, bucket.store, bucket.keys))
                to_monotonic_ms = clock.monotonic_ms() - clock.now_ms()
                return {part: time_ms + to_monotonic_ms for part, time_ms in points_ms.items()}
        return {}

    def _can_acquire(self, replica: Replica) -> bool:
        """Return False while pins may be from a truncated log, or an earlier term's work may still commit."""
        part, ends = replica.id, self.ends.get(replica.id)
        is_busy = self.scheduler.is_busy(part) or self.displaced.is_running(part) or self.is_rewriting(part)
        is_ready = ends is not None and self.is_checked(part, ends) and not is_busy
        return is_ready and self.broker.leads(replica) and self.is_confirmed(replica)

    async def _find_vacant(self, takeover: LeaderTakeover, replicas: Iterable[Replica]) -> set[PartitionId]:
        """Return partitions that were never archived, for the topics that seem to have many of them."""
        by_topic: dict[tuple[str, Uuid], list[PartitionId]] = {}
        for replica in replicas:
            if replica.id not in self.inventory.heads:
                by_topic.setdefault((replica.name.topic, replica.id.topic_id), []).append(replica.id)
        vacant: set[PartitionId] = set()

        async def probe(key: tuple[str, Uuid]) -> None:
            topic = self.broker.topics.get(key[0])
            if topic and len(by_topic[key]) >= max(_MIN_SHARED_PROBE, len(topic.partitions) // _PARTITIONS_PER_PROBE):
                vacant.update(await self.context.blocking(partial(takeover.find_vacant, *key, by_topic[key])))

        with suppress(TierdError, OSError):  # each partition is then read on its own, and reports its error
            await self.context.bucket.transfers.for_each(by_topic, probe)
        return vacant

    async def _acquire(
        self, takeover: LeaderTakeover, part: PartitionId, point_ms: int | None, *, is_vacant: bool
    ) -> None:
        replica = self.broker.replicas.get(part)
        if replica is None or not self._can_acquire(replica):
            return  # it has changed while other partitions were acquired
        epoch = self.ends[part].leader_epoch
        try:
            taken, checks = await self._take_over(takeover, replica, epoch, is_vacant=is_vacant)
        except (TierdError, OSError) as error:
            self._record_blocker(replica, error)
            self._release(part)
            return
        folder = self.context.options.state_dir / CUTS / str(part)
        created_ms = earliest_append_ms(replica, epoch)
        self._view_builders[part] = UploadViewBuilder(
            self.context,
            self.pins,
            self.history,
            folder,
            replica,
            taken.diverged,
            created_ms,
            checks,
            erased=ErasedRecords.of(taken.head),
            inherited_point_ms=point_ms,
            on_gap=self.rearranged.set,
        )
        self.schedule_repairs(part)  # another node may have erased segments that were taken for lost
        self._unacquired.discard(part)
        self.ownership.observe_head(part, self.inventory.heads.get(part))
        self.broker.changes.mark(part)
        log.info("started uploading the partition", extra={"partition": str(replica.name), "epoch": epoch})
        await self._refresh(part)

    async def _take_over(
        self, takeover: LeaderTakeover, replica: Replica, epoch: int, *, is_vacant: bool
    ) -> tuple[TakeoverResult, UploadChecks]:
        """Load the partition's remote state and fence the previous leader's tierd. Raises TierdError, OSError."""
        context, part, name = self.context, replica.id, replica.name

        def load() -> tuple[list[EpochStart], TakeoverResult]:
            epochs = self.pins.restore_epochs(part, _read_current_epochs(replica, epoch))
            pinned = self.pins.segments(part)
            start = min([replica.bases[0], *(segment.base for segment in (pinned.closed if pinned else ()))])
            return epochs, takeover.load(name, part, epoch, epochs, is_vacant=is_vacant, local_start=start)

        await self.released.withdraw(part)
        await self.publisher.forget(part)
        epochs, result = await context.blocking(load)
        if result.head is None:
            await self.scope.record()
            await context.blocking(partial(self._set_first_log_start, replica, is_vacant=result.is_vacant))
        head = result.head
        pinned_since_ms = self.scope.created_ms if part in self.pins.loaded else None
        checks = UploadChecks(context, self.history, replica, epochs, head.lineage if head else (), pinned_since_ms)
        await checks.check_expired_offsets(head, has_displaced=result.displaced is not None)
        if result.displaced is not None:
            await checks.check_truncation(result.displaced, result.diverged, self.pins.segments(part))
            await self.displaced.require_kept(result.displaced)
        else:
            await checks.check_hidden_election()
            await checks.check_regrowth(head, self.pins.segments(part))
        self.ownership.terms[part] = Term(epoch, tuple(epochs), head_version(head))
        if not result.is_head_corrupt:
            pinned = self.pins.segments(part)
            self.publisher.remember(part, result.stored, pinned.closed[0].base if pinned and pinned.closed else None)
        has_led_since = head is not None and (head.epoch, head.node) == (epoch, context.node)
        is_truncated = result.displaced is not None
        if is_truncated or not has_led_since:
            result = await self._write_first_head(takeover, replica, result, epochs)
        if is_truncated:
            self.rearranged.set()
        await self._expect_earlier_offsets(replica, result.head)
        if context.catalog.segments(part, CopyState.DELETE_STARTED):
            await context.blocking(partial(takeover.release_displaced, name, part, epochs))
        return result, checks

    async def _write_first_head(
        self, takeover: LeaderTakeover, replica: Replica, result: TakeoverResult, epochs: Sequence[EpochStart]
    ) -> TakeoverResult:
        """Fence the previous leader's tierd, and load what it has committed meanwhile."""
        await self._write_head(replica.id)
        if result.is_vacant:
            return result
        listed_to = self.context.catalog.copied_to(replica.id)
        reloaded = await self.context.blocking(partial(takeover.reload, replica.name, replica.id, result, epochs))
        if reloaded.displaced is not None:
            await self.displaced.keep(reloaded.displaced)
        if self.context.catalog.copied_to(replica.id) > listed_to:
            # Readers ignore the added segments until a head lists them, so an upload after them would leave a gap.
            await self._write_head(replica.id)
        return reloaded

    async def _write_head(self, part: PartitionId) -> None:
        if not await self.publisher.write_heads([part]):
            cause = self.publisher.last_error or "another writer changed it"
            raise ClaimLost(f"cannot write the partition head: {cause}")

    async def _expect_earlier_offsets(self, replica: Replica, head: Head | None) -> None:
        """Turn the offsets before the archive into a gap if Kafka still has them, and they were skipped.

        They are in Kafka's tiered storage, or the imported replica lacked them. Pins then fill the gap.
        """
        part, catalog, ends = replica.id, self.context.catalog, self.ends.get(replica.id)
        row, term = catalog.partition(part), self.ownership.terms.get(part)
        if ends is None or row is None or term is None or (head is not None and with_begun_at(head).released_to):
            return
        is_imported = head is not None and head.node is None
        may_be_skipped = is_imported or self.broker.find_tiered_only(replica, ends) is not None
        if may_be_skipped and ends.log_start < (log_start := row.log_start or 0):
            term.earlier_start = ends.log_start
            catalog.set_copied_to(part, log_start)
            catalog.lower_log_start(part, ends.log_start)
            await self._write_head(part)  # before a recovery point can cover these offsets
            self.rearranged.set()

    def _set_first_log_start(self, replica: Replica, *, is_vacant: bool) -> None:
        """Set the partition's first log start offset in the catalog.

        Blocking. If the partition is not vacant, its head was lost, and retention may have removed its start.
        """
        start = self._first_offset(replica)
        if is_vacant:
            start = self.scope.choose_log_start(replica.name, replica.id, start)
        self.context.catalog.set_log_start(replica.id, start)

    def _first_offset(self, replica: Replica) -> int:
        """Return the first offset that the bucket or this node has of a partition without a head."""
        if spans := self.context.catalog.list_spans(replica.id):
            return spans[0][0]
        pinned = self.pins.segments(replica.id)
        segments = () if pinned is None else uploadable_prefix(pinned, 0).closed
        first_start = self.pins.first_starts.observe(replica, self.ends.get(replica.id))
        return max(first_start, segments[0].base if segments else replica.bases[0])

    def _release(self, part: PartitionId) -> None:
        self.ownership.terms.pop(part, None)
        self.context.views.remove(part)
        self._view_builders.pop(part, None)
        self._due_ms.pop(part, None)
        self._with_tiered_gaps.discard(part)
        self._slice_again_ms.pop(part, None)
        self.scheduler.forget(part)
        self.broker.changes.mark(part)
        self.released.add(part)

    def _update_topic(self, part: PartitionId) -> None:
        """Update the topic file if this broker leads partition 0."""
        first = None if part.partition else self.broker.replicas.get(part)
        if first is None or not self.broker.leads(first):
            return
        topic, known = self.broker.topics[first.name.topic], self.context.catalog.topic(part.topic_id)
        # A schema registry refuses to start unless its topic is compacted, so that policy can be assumed.
        is_compacted = topic.may_be_compacted if first.name.topic == SCHEMAS_TOPIC else topic.compacted
        config = {"cleanup.policy": "compact"} if is_compacted else {}
        current = TopicState(
            topic=first.name.topic,
            topic_id=part.topic_id,
            partitions=len(topic.partitions),
            config=config if topic.is_policy_known or known is None else known[0].config,
            created_ms=_created_ms(first, self.context.clock.now_ms()) if known is None else known[0].created_ms,
            adopted=True,
        )
        if known is None or known[0] != current:
            self.context.catalog.set_topic(current)

    def _record_blocker(self, replica: Replica, error: Exception) -> None:
        is_transient = isinstance(error, ClaimLost | FileNotFoundError)
        self._set_blocker(replica.id, Blocker(str(error), is_transient, is_unavailability(error)))
        self._blocked.start(replica.id)
        if is_transient and self._blocked.is_running(replica.id):
            return
        if (times := self._log_throttle.failed(replica.id)) is not None:
            log.warning("partition is not archived: %s", error, extra={"partition": str(replica.name), "times": times})

    def _set_blocker(self, part: PartitionId, blocker: Blocker | None) -> None:
        if self.blockers.get(part) == blocker:
            return
        if blocker is None:
            del self.blockers[part]
            self._blocked.reset(part)
        else:
            self.blockers[part] = blocker
        self.broker.changes.mark(part)


def _is_same_view(old: PartitionView | None, new: PartitionView) -> bool:
    """Compare two views, allowing for the conversion of a monotonic time to the wall clock."""
    if old is None or old.unarchived_since_ms is None or new.unarchived_since_ms is None:
        return old == new
    is_same_age = abs(old.unarchived_since_ms - new.unarchived_since_ms) <= _CLOCK_JITTER_MS
    return is_same_age and replace(old, unarchived_since_ms=new.unarchived_since_ms) == new


def _read_current_epochs(replica: Replica, epoch: int) -> list[EpochStart]:
    """Return the replica's leader epochs, which must end with *epoch*. Blocking. Raises TierdError, OSError."""
    epochs = read_epochs(replica.directory)
    if not epochs:
        _require_current_format(replica)
        raise ClaimLost(f"{replica.directory / file_names.LEADER_EPOCH_CHECKPOINT} is missing, empty or unreadable")
    if epochs[-1].epoch != epoch:
        raise ClaimLost(f"the cluster reports leader epoch {epoch}, but the log is in epoch {epochs[-1].epoch}")
    return epochs


def _require_current_format(replica: Replica) -> None:
    """Raise NoLeaderEpochs if the replica's newest segment is in message format v0 or v1. Blocking. Raises OSError."""
    batches = FingerprintReader(replica.directory, replica.bases).sample(include_last_batch=False)
    if batches and batches[-1].leader_epoch is None:
        raise NoLeaderEpochs(
            "its messages are in format v0 or v1, which has no leader epochs; archive it with `tierd import`"
        )


def earliest_append_ms(replica: Replica, leader_epoch: int) -> int:
    """Return a time before which nothing was appended, or 0. A later leader's replica may postdate its records."""
    return 0 if leader_epoch else _created_ms(replica, 0)


def _created_ms(replica: Replica, now_ms: int) -> int:
    """Return when Kafka created the partition's directory.

    Without `partition.metadata`, return when it was first archived.
    """
    try:
        return os.stat(replica.directory / file_names.PARTITION_METADATA).st_mtime_ns // 1_000_000
    except FileNotFoundError:
        return 0 if replica.has_topic_id else now_ms

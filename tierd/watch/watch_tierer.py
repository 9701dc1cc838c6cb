"""Assembles watch mode, which uploads the partitions that the Kafka broker leads. Event loop thread only.

It learns of segments by scanning the broker's log directories and querying the cluster. PROTOCOLS.md describes how
the instances of one cluster share a bucket.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse

from tierd.base.clock import Clock
from tierd.base.errors import StartRefused
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.remote.features.server import describe_backend
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.topic_files import TopicHistory
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, RemoteStatus, WaitReason
from tierd.remote.object_keys import TopicFileKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.bucket_probe import has_conditional_writes, report_capabilities
from tierd.tiering.engine.base_tierer import BaseTierer, Job
from tierd.tiering.erase.key_records import SharedKeyErasures
from tierd.tiering.interface.options import ExternalLocalTier, TiererOptions
from tierd.tiering.key_rotation import warn_of_missing_kept_keys
from tierd.tiering.rewrite.source_archive import explain_outdated_node, read_recovery_point_ms
from tierd.tiering.snapshots.metadata_archiver import MetadataArchiver
from tierd.tiering.snapshots.metadata_client import MetadataClient
from tierd.tiering.snapshots.metadata_merge import ArchiveIds
from tierd.tiering.snapshots.metadata_reader import MetadataReader
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory
from tierd.tiering.snapshots.report_writer import NoticeTracker
from tierd.tiering.startup.owner_check import require_key_ids
from tierd.tiering.upload.erased_copy import remove_erased_copies
from tierd.tiering.upload.segment_slice import is_early
from tierd.tiering.why import Explanation
from tierd.watch.broker_state import BrokerState
from tierd.watch.bucket_owner_check import join_archive
from tierd.watch.cluster.archive_scope import ArchiveScope
from tierd.watch.cluster.cluster_client import BrokerAccess
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.cluster.topic_id_resolver import TopicIdResolver, load_assigned_ids
from tierd.watch.deletion.removed_replicas import DeletedPins, InSyncCheck, RemovedReplicas
from tierd.watch.deletion.topic_ends import TopicEnds
from tierd.watch.leader.leader_takeover import LeaderOwnership
from tierd.watch.leader.leadership import LeadershipManager
from tierd.watch.leader.unarchived_partitions import UnarchivedPartitions
from tierd.watch.log_dir_scanner import InotifyTrigger
from tierd.watch.model.excluded_topics import TieredTopics
from tierd.watch.model.replicas import ChangeFeed, EndOffsets
from tierd.watch.pins.pin_manager import PinManager, download_compared_pages
from tierd.watch.pins.pin_space import PinSpaceMonitor
from tierd.watch.pins.release_check import DroppedPins
from tierd.watch.pipeline import WatchPipeline
from tierd.watch.repair.cluster_gaps import ClusterGaps, WatchKeyRotation
from tierd.watch.repair.gap_filler import GapFiller, GapFillScheduler
from tierd.watch.reports.node_reporter import NodeReporter, StoppedTopicTracker, TopicExclusions
from tierd.watch.reports.unacquired_status import PartitionBacklog, UnacquiredStatus, UploadRate, describe_backlog

_THREADS = 6
"""One each for disk scans, cluster queries, queries of other brokers, end offsets, offset commits and commands."""
_TAIL_POLL_S = 0.1
_MONITOR_INTERVAL_MS = 10_000


class _KafkaLocalTier(ExternalLocalTier):
    """Passes changes of a partition's remote state on to the pipeline."""

    def __init__(self, changes: ChangeFeed) -> None:
        self._changes = changes

    def remote_changed(self, remote: RemotePartition) -> None:
        self._changes.mark(remote.id)


def _find_archived_end(catalog: Catalog, inventory: BucketInventory, part: PartitionId) -> int:
    """Return where the partition's archive ends. Only the leader's catalog is current."""
    known = catalog.partition(part) or inventory.heads.get(part)
    return 0 if known is None else known.copied_to or 0


class WatchTierer(BaseTierer):
    """The tierer of watch mode, which runs next to a Kafka broker and uploads the partitions that it leads.

    Call `join_archive` and `schedule` once, and keep `run_pipeline` and `poll_tailed` running.
    """

    def __init__(
        self,
        options: TiererOptions,
        clock: Clock,
        bucket: Bucket,
        catalog: Catalog,
        access: BrokerAccess,
        *,
        disk: Disk,
        inventory: BucketInventory,
        drop_cached: Callable[[Uuid], None],
        fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """*inventory* describes all partitions in the bucket. The caller keeps it up to date."""
        changes = ChangeFeed()
        super().__init__(
            options,
            clock,
            bucket,
            catalog,
            _KafkaLocalTier(changes),
            disk=disk,
            drop_cached=drop_cached,
            fatal=fatal,
            ownership=LeaderOwnership,
        )
        context = self.context
        context.node = options.node_id
        self.key_erasures = SharedKeyErasures(bucket, clock)
        context.list_key_erasures, context.find_erased_keys = self.key_erasures.list_for, self.key_erasures.find_keys
        remove_erased_copies(options.state_dir)
        self._inventory = inventory
        self.context.losses.on_changed = lambda part: inventory.damaged.add(part)  # a scan replaces that set
        self._watch_threads = ThreadPoolExecutor(_THREADS, "watch")
        self.pipeline = self._build_pipeline(access, inventory, changes)
        self.pin_manager, self.leadership = self.pipeline.pin_manager, self.pipeline.leadership
        self.context.failures.add_source(self.pipeline.unarchived.list_failures)
        self.context.failures.add_source(self.pipeline.topic_ends.list_failures)
        # These replace the components of `BaseTierer` that must also cover the partitions of other nodes.
        self.gaps: ClusterGaps = ClusterGaps(
            context, self.scheduler, self.publisher, inventory, self._create_gap_filler, self.leadership.rearranged.set
        )
        self.rotation = WatchKeyRotation(context, inventory)
        self.notices = NoticeTracker(context, inventory)
        self.leadership.displaced.on_kept = self.notices.refresh
        catalog.reset_all()  # other brokers may have led these partitions since the last run
        self._with_segments: set[PartitionId] = set()
        self.context.views.subscribe(self._on_view_changed)
        self._build_reports()
        self.kafka_metadata = self._build_metadata_archiver()
        self._tailed: tuple[PartitionId, ...] = ()
        self._has_tailed = asyncio.Event()
        self._upload_rate = UploadRate()
        self._recovery_reader = RecoveryReader(bucket, inventory.catalog, clock)
        self.rewriter.find_recovery_point_ms = self._find_recovery_point_ms
        self.rewriter.find_blocker = self.find_outdated_node

    def _build_reports(self) -> None:
        self.pin_space = PinSpaceMonitor(self.context, self.pin_manager)
        self.exclusions = TopicExclusions(self.context, self.pipeline.poller)
        self.unacquired = UnacquiredStatus(self.context, self.pipeline)
        self.reporter = NodeReporter(
            self.context,
            self.scheduler,
            self.pipeline,
            self.unacquired,
            StoppedTopicTracker(self.pipeline, self.exclusions),
            self._waiting_segments,
            self.pin_space.warnings,
        )

    def _build_metadata_archiver(self) -> MetadataArchiver:
        context, watch = self.context, self.context.options.watch
        assert watch is not None
        reader = MetadataReader(MetadataClient(watch.client), context.clock, watch.is_selected)
        cluster = WatchedCluster(self.pipeline.ids, self.pipeline.topic_ends.record_missed)
        return MetadataArchiver(context, reader, cluster)

    def _build_pipeline(self, access: BrokerAccess, inventory: BucketInventory, changes: ChangeFeed) -> WatchPipeline:
        context, watch = self.context, self.context.options.watch
        assert watch is not None
        assert isinstance(context.ownership, LeaderOwnership)
        broker = BrokerState(context.options.node_id, watch.is_selected, watch.is_included, changes=changes)
        broker.is_tiered = TieredTopics(lambda: context.options.topics).is_tiered
        broker.assigned_ids = load_assigned_ids(context.catalog)
        dropped = DroppedPins(context.catalog)
        ids = TopicIdResolver(context, broker, access.log_dirs, inventory)
        history = HighWatermarkHistory(partial(_find_archived_end, context.catalog, inventory))
        poller = ClusterPoller(broker, access.cluster, self._watch_threads, context.clock, history)
        pin_manager = PinManager(
            context, broker, access.log_dirs, dropped, watch.pin_max_bytes, inventory.durable_ranges
        )
        inventory.on_heads_read = partial(download_compared_pages, pin_manager)
        pin_manager.release_check.on_damaged = self.recheck_range
        leadership = LeadershipManager(
            context,
            context.ownership,
            broker,
            poller.end_offsets.by_partition,
            history,
            pin_manager.pins,
            lambda part, ends: part not in poller.end_offsets.new_epochs and pin_manager.is_checked(part, ends),
            inventory,
            self.publisher,
            self.scheduler,
            ids.is_confirmed,
            ArchiveScope(context, poller, pin_manager.pins),
            self._spawn,
            self.integrity.schedule_repairs,
            self.rewriter.replacer.is_running,
        )
        unarchived = UnarchivedPartitions(context.clock, broker, pin_manager, poller, ids, leadership)
        gap_filler = GapFillScheduler(
            context,
            broker,
            pin_manager.pins,
            pin_manager.erased,
            pin_manager.unconnected,
            dropped,
            inventory,
            self._create_gap_filler,
        )
        in_sync = InSyncCheck(poller, watch.rescan_ms)
        removed = RemovedReplicas(context, poller, pin_manager, in_sync, DeletedPins(context, poller, pin_manager))
        topic_ends = TopicEnds(context, removed, leadership, gap_filler.list_first_uploads)
        return WatchPipeline(broker, pin_manager, poller, leadership, gap_filler, ids, unarchived, topic_ends)

    async def join_archive(self) -> None:
        """Check the bucket and enable writes to it. Nothing is uploaded before this has succeeded.

        Raises StartRefused, RemoteUnavailable or ClusterUnavailable.
        """
        context = self.context
        require_key_ids(context.catalog, context.bucket.ring)
        warn_of_missing_kept_keys(context.catalog, context.bucket.ring)
        if describe_backend(context.bucket.url).needs_probe and not await has_conditional_writes(context):
            raise StartRefused(
                f"{context.bucket.url} does not support conditional writes (If-Match, If-None-Match), so the tierd "
                "instances of a cluster would overwrite each other's partition heads; use an object store that "
                "supports them"
            )
        poller, log_dirs = self.pipeline.poller, self.pin_manager.log_dirs
        cluster_id = log_dirs.cluster_id or await poller.run_in_thread(poller.cluster.fetch_cluster_id)
        log_dirs.cluster_id = cluster_id
        await context.blocking(
            lambda: join_archive(context.bucket, context.catalog, cluster_id, context.clock.now_ms())
        )
        await context.blocking(self.leadership.scope.load)
        # Watch mode has no claim on the whole bucket. HELD only enables writes; leader epochs do the fencing.
        context.claim_status.update(Claim(state=ClaimState.HELD, epoch=0))
        if describe_backend(context.bucket.url).needs_probe:
            self._spawn(report_capabilities(context))

    def schedule(self, *extra_jobs: tuple[Job, int]) -> None:
        repair = self._repair_topic_files, self.context.options.remote.refresh_interval_ms
        load = self.context.pages.tick, self.context.options.owner_interval_ms
        self.rewriter.start()
        rewrites = self.rewriter.tick, self.context.options.cleaner.backoff_ms
        super().schedule((self._monitor, _MONITOR_INTERVAL_MS), repair, load, rewrites, *extra_jobs)

    async def _find_recovery_point_ms(self) -> int | None:
        read = partial(read_recovery_point_ms, self._recovery_reader, list(self._inventory.topics.values()))
        return await self.context.blocking(read)

    async def find_outdated_node(self, *, erases_keys: bool = False) -> str | None:
        context, brokers = self.context, self.pipeline.poller.cluster.live_brokers
        explain = partial(explain_outdated_node, context.bucket, brokers, context.now_ms(), erases_keys=erases_keys)
        return await context.blocking(explain)

    def _change_client_properties(self, properties: Mapping[str, str]) -> None:
        self.pipeline.poller.cluster.change_properties(properties)
        self.kafka_metadata.change_client_properties(properties)

    async def _repair_topic_files(self) -> None:
        """Rewrite the corrupt topic files that the last scan of the bucket has found."""
        for key in map(self.context.bucket.keys.parse, self._inventory.unreadable):
            if isinstance(key, TopicFileKey):
                await self.publisher.repair_topic_file(key.topic_id)

    async def _monitor(self) -> None:
        """Log newly excluded topics and update the pin forecast. This must continue while the bucket is unreachable."""
        self.exclusions.refresh()
        await self.pin_space.tick()

    async def run_pipeline(self) -> None:
        """Scan the log directories repeatedly until cancelled. Only unexpected errors are raised."""
        assert self.context.options.watch is not None
        rescan_s, broker = self.context.options.watch.rescan_ms / 1000, self.pipeline.broker
        trigger = InotifyTrigger(self.pin_manager.pins.pin_dirs, lambda path: broker.last_scan.has_directory(path))
        await trigger.start()
        try:
            await self.pipeline.run(lambda: trigger.wait(rescan_s), self._report_progress)
        finally:
            await trigger.close()

    async def poll_tailed(self, notify: Callable[[Mapping[PartitionId, EndOffsets]], None]) -> None:
        """Pass changes in the end offsets of the tailed partitions to *notify*, until cancelled."""
        while True:
            await self._has_tailed.wait()
            changed = await self.pipeline.tail(self._tailed)
            if changed:
                notify(changed)
            await asyncio.sleep(_TAIL_POLL_S)

    def set_tailed(self, parts: tuple[PartitionId, ...]) -> None:
        """Replace the set of partitions at whose end consumers are waiting."""
        self._tailed = parts
        (self._has_tailed.set if parts else self._has_tailed.clear)()

    def _create_gap_filler(self, name: TopicPartition, part: PartitionId) -> GapFiller:
        return GapFiller(
            self.context,
            self.scheduler.runner.resources(),
            self.scheduler.totals.count_upload,
            self.leadership.scope.choose_log_start,
            name,
            part,
            self.pipeline.broker.describe_log(name.topic, part, self.context.delete_retention),
            self.pin_manager.pins.first_starts.of(part),
        )

    async def _report_progress(self) -> None:
        self.exclusions.refresh()  # so that the log lists them at startup
        self._upload_rate.record(self.context.clock.monotonic_ms(), self.scheduler.totals.sent_bytes)
        await self.reporter.write_if_due()

    def _waiting_segments(self) -> dict[PartitionId, Sequence[SegmentView]]:
        """Return the closed segments that are not uploaded yet, for the partitions that have any."""
        planner = self.scheduler.planner
        pending = ((part, list(filterfalse(is_early, planner.uncopied(part)))) for part in self._with_segments)
        return {part: segments for part, segments in pending if segments}

    def _on_view_changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        if after is not None and after.closed:
            self._with_segments.add(after.id)
        elif before is not None:
            self._with_segments.discard(before.id)

    async def status(self) -> list[RemoteStatus]:
        """An upload that ends after the release of its partition leaves a catalog row, which is never updated."""
        await self.unacquired.refresh()
        owned = [row for row in await super().status() if self.context.ownership.owns(row.remote.id)]
        return [*owned, *self.unacquired.list_rows()]

    def list_losses(self) -> dict[PartitionId, Sequence[Span]]:
        """Return the offsets of the missing and corrupt segments. Only a leader keeps checking and clearing them."""
        context = self.context
        return {part: spans for part, spans in context.losses.list_ranges().items() if context.ownership.owns(part)}

    def explain_without_view(self, part: PartitionId) -> Explanation | None:
        return self.unacquired.explain(part)

    def notes(self) -> list[str]:
        views, catalog = self.context.views, self.context.catalog
        sizes = {part: [segment.size_bytes for segment in found] for part, found in self._waiting_segments().items()}
        lagging_topics = {part.topic_id for part in sizes}
        waiting = [
            PartitionBacklog(view.name.topic, catalog.bytes_above(part, 0), sizes.get(part, []))
            for part, view in (views.items() if sizes else ())
            if part.topic_id in lagging_topics
        ]
        return [
            *self.pipeline.notes(),
            *self.kafka_metadata.notes(),
            *self.reporter.commits.notes(),
            *describe_backlog(waiting, self._upload_rate.bytes_s, is_failing=any(map(self._is_failing, sizes))),
            *super().notes(),
        ]

    def _is_failing(self, part: PartitionId) -> bool:
        """Whether the partition's last upload attempt failed, or its current one gets no response."""
        waiting = self.scheduler.planner.waiting(part)
        return self.scheduler.retries.failures(part) > 0 or (waiting is not None and waiting.reason is WaitReason.HUNG)

    def _on_uploaded(self, part: PartitionId) -> None:
        """Refresh the view at once, so that the segment after a slice or a gap becomes eligible."""
        self._spawn(self.leadership.refresh_view(part))

    async def _on_stopping(self) -> None:
        self._watch_threads.shutdown(wait=False, cancel_futures=True)
        self.kafka_metadata.close()
        await self.pin_manager.release_check.close()
        await super()._on_stopping()


# --- Tells the archiver of Kafka's group offsets and topic settings which cluster and topic ids watch mode archives.
@dataclass(frozen=True, slots=True)
class WatchedCluster:
    """Implements `ArchivedCluster`."""

    ids: TopicIdResolver
    record_missed: Callable[[Sequence[KafkaTopicSettings]], Awaitable[None]]
    """See `TopicEnds`."""

    @property
    def cluster_id(self) -> str | None:
        return self.ids.log_dirs.cluster_id

    def describe_ids(self, histories: Mapping[str, Sequence[TopicHistory]]) -> ArchiveIds:
        broker = self.ids.broker
        replicas = broker.last_scan.replicas
        local = (replicas.by_id[part] for name in histories for part in replicas.by_topic.get(name, ()))
        return ArchiveIds(
            archived={part.topic_id for part in self.ids.inventory.heads},
            histories=histories,
            confirmed={r.id.topic_id for r in local if broker.is_in_sync(r) and self.ids.is_confirmed(r)},
        )

    async def topics_archived(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """The leader of each topic's first partition writes its topic file, from a poll of its own."""
        await self.record_missed(topics)

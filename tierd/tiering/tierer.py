"""The tierer of own mode: claims the bucket, then uploads the logs that the broker reports. Event loop thread only."""

import logging
from collections.abc import Iterator
from functools import cached_property

from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ObjectArchived, RequestRefused
from tierd.remote.failures import BUCKET_ERRORS, Failure, Operation
from tierd.remote.keys import Series
from tierd.remote.view import ClaimState
from tierd.storage.view import PartitionView, Seed
from tierd.tiering.base_tierer import BaseTierer
from tierd.tiering.bucket_look import look_at_bucket
from tierd.tiering.catalog import ARCHIVE
from tierd.tiering.claiming import Claiming, Taken
from tierd.tiering.keys import check_keys
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.numbered_files import NumberedFiles, newest_access, newest_groups
from tierd.tiering.opening import Pulse, Survey, Surveyed
from tierd.tiering.options import OpenReport, OpenRequest, TopicState
from tierd.tiering.seeds import seed_from, seed_of
from tierd.tiering.topics_there import topics_there

log = logging.getLogger(__name__)

_FILE_OPERATIONS = {Series.GROUPS: Operation.GROUP_FILE, Series.ACCESS: Operation.ACCESS_FILE}


class Tierer(BaseTierer):
    """Call `open` once, then report changes. `tierd import` also uses this class, without a broker."""

    _claim_acquirer: Claiming | None = None

    @cached_property
    def _backup_writers(self) -> dict[Series, NumberedFiles]:
        return {series: NumberedFiles(self.state.bucket, series, self.state.now_ms) for series in Series}

    # --- startup ------------------------------------------------------------------------------------------------------
    async def open(self, request: OpenRequest) -> OpenReport:
        """Reconcile the catalog with the bucket and claim it.

        Raises StartRefused. If the bucket is unreachable, returns with the claim pending.
        """
        context, options = self.state, self.state.options
        context.failures.add_source(self._backup_failures)
        check_keys(context.catalog, context.bucket.ring)
        for topic in request.topics:
            if not context.catalog.set_topic(topic) and topic.deleted_ms is not None:
                context.local.tombstone_written(topic.topic_id)  # the previous run exited before it could report this
        for view in request.views:
            context.views.put(view)
        reconciler = Survey(context.bucket, context.catalog, context.clock, Pulse(context.clock), options.settle_ms)
        self._claim_acquirer = Claiming(
            reconciler,
            request,
            silence_ms=options.silence_ms,
            retry_ms=options.retry_ms,
            blocking=context.blocking,
            on_settled=self._on_claim_result,
            on_error=lambda error, epoch: context.claim_status.record_failure(context.bucket.url, error, epoch),
        )
        try:
            result = await self._claim_acquirer.begin()
        except (CorruptFile, RequestRefused) as error:
            raise StartRefused(f"cannot read the archive metadata in {context.bucket.url}: {error}") from error
        if result.surveyed is not None:
            check_keys(context.catalog, context.bucket.ring)  # again, for the segments just loaded from the bucket
        context.claim_status.claim = result.claim  # without a notification, because the report contains the claim
        self._on_claim_result(result)
        if result.surveyed is not None:  # repair what is possible before reporting offsets as lost
            await self._repair_manifests(result.surveyed)
        rows = context.catalog.partitions()
        known = topics_there(context.catalog) if request.lost_host else context.catalog.topics()
        topics = tuple(known) if result.surveyed is not None else ()
        pending = result.claim.state is not ClaimState.HELD
        archive_id = context.catalog.get(ARCHIVE)
        return OpenReport(
            claim=result.claim,
            remotes={row.part: context.remote(row.part) for row in rows},
            topics=topics,
            waiting=result.run.waiting if pending else (),
            outside=result.surveyed.outside if result.surveyed is not None else (),
            archive_id=None if archive_id is None else Uuid.parse(archive_id),
            claimed_ms=result.surveyed.claimed_ms if result.surveyed is not None else None,
        )

    def _on_claim_result(self, result: Taken) -> None:
        """Apply the result of a claim attempt, either at startup or when the bucket has become reachable."""
        context = self.state
        context.claim_status.run = result.run
        for part in result.run.waiting if result.claim.state is ClaimState.HELD else ():
            context.tell(part)  # before the claim, on which the broker starts these logs at the remote end offset
        context.claim_status.update(result.claim)
        if result.claim.state is not ClaimState.HELD:
            return
        if result.surveyed is not None and result.surveyed.losers:
            due_ms = context.now_ms() + context.options.age_guard_ms
            context.catalog.deleting(*result.surveyed.losers, due_ms=due_ms)
        self._apply_topic_tombstones()
        if result.surveyed is not None:
            context.rotten.update(result.surveyed.rotten)
            self._record_losses(result.surveyed)
        for topic in result.surveyed.newer if result.surveyed is not None else ():
            context.catalog.adopt_topic(topic)
            self._drop_views(topic.topic_id)  # they have the old settings; the broker resends them
            context.local.topic_is_newer(topic.topic_id, topic.config)
        for view in context.views.values():
            if view.settings.remote_storage_enable:
                self._record_partition(view)
        if context.bucket.url.startswith("s3:"):  # only S3 servers need to be probed
            self._spawn(look_at_bucket(self.state))
        self.copying.wake_all()

    async def _repair_manifests(self, reconciliation: Surveyed) -> None:
        for segment in reconciliation.faulty:
            view = self.state.views.get(segment.row.remote.part)
            if view is not None and await self.integrity.repair_manifest(view, segment.row, segment.why):
                self.state.losses.mended(view.id, [segment.row])

    def _record_losses(self, reconciliation: Surveyed) -> None:
        """Record the incomplete segments that the startup scan found. Superseded segments are not losses."""
        losses = self.state.losses
        for superseded in reconciliation.losers:
            losses.mended(superseded.remote.part, [superseded])
        for segment in reconciliation.faulty:
            part, segment_id = segment.row.remote.part, segment.row.remote.segment_id
            if part in self.state.views:
                losses.note(part, self.state.views.name_of(part), [segment.row], {segment_id: segment.why})

    def _apply_topic_tombstones(self) -> None:
        """Delete the broker's topics that have a tombstone in the bucket. They exist if the registry is out of date."""
        deleted = {topic.topic_id for topic in self.state.catalog.topics() if topic.deleted_ms is not None}
        for topic_id in deleted & {part.topic_id for part in self.state.views}:
            self._drop_views(topic_id)
            self.state.local.tombstone_written(topic_id)

    def _drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.state.views if part.topic_id == topic_id]:
            self.dropping.leaving.changed(self.state.views.remove(part), None)
            self.copying.forget(part)

    async def _on_stopping(self) -> None:
        if self._claim_acquirer is not None:
            await self._claim_acquirer.close()

    # --- changes reported by the broker -------------------------------------------------------------------------------
    def partition_changed(self, view: PartitionView) -> None:
        self.dropping.leaving.changed(self.state.views.get(view.id), view)
        self.state.views.put(view)
        if view.settings.remote_storage_enable:
            self._record_partition(view)
        self.copying.wake(view.id)
        if self.retention.has_lost(view):
            self._spawn(self.retention.look_now(view.id))

    def _record_partition(self, view: PartitionView) -> None:
        row = self.state.catalog.partition(view.id)
        run = self.state.claim_status.run
        if row is None and not self.state.held and run is not None and view.id in run.waiting:
            return  # a row would imply that the catalog knows the remote end offset
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            self.state.catalog.know(view.id, view.name.topic, delay_ms)
        if view.log_start > (row.log_start or 0 if row else 0):
            self.retention.log_start_is(view.id, view.log_start)

    def topic_changed(self, topic: TopicState) -> None:
        """Record a topic's state. For a deleted topic whose tombstone is already in the bucket, confirm that again."""
        dirty = self.state.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self._drop_views(topic.topic_id)
        if not dirty:
            self.state.local.tombstone_written(topic.topic_id)

    # --- requests from the broker -------------------------------------------------------------------------------------
    async def publish_head(self, part: PartitionId) -> None:
        """Write the partition's head now. Raises RemoteUnavailable if that is not possible yet."""
        if not await self.state.ownership.verify() or not await self.publisher.heads([part]):
            cause = (
                self.state.claim.detail
                or self.state.claim_status.verify_error
                or self.publisher.last_error
                or "try again"
            )
            raise RemoteUnavailable(f"cannot write the head of {self.state.views.name_of(part)}: {cause}")

    async def keep_file(self, series: Series, raw: bytes) -> None:
        """Write the next group offset or ACL backup. Raises RemoteUnavailable if that is not possible yet."""
        if not await self.state.ownership.verify():
            raise RemoteUnavailable(
                f"cannot write to tierd/{series}/ in the bucket: {self.state.claim_status.why_not_owned}"
            )
        epoch = self.state.claim.epoch
        try:
            await self.state.blocking(lambda: self._backup_writers[series].keep(raw, epoch))
        except BUCKET_ERRORS as error:
            self.state.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        self.state.failures.succeeded(_FILE_OPERATIONS[series])

    async def kept_file(self, series: Series) -> bytes | None:
        """Return the newest group offset or ACL backup. Raises CorruptFile or RemoteUnavailable."""
        newest = newest_groups if series is Series.GROUPS else newest_access
        return await self.state.blocking(lambda: newest(self.state.bucket))

    async def seed(self, part: PartitionId) -> Seed:
        """Return the producer snapshot and leader epochs at the remote end offset. Raises RemoteUnavailable."""
        segments = [row.remote for row in self.state.catalog.segments(part, CopyState.COPY_FINISHED)]
        try:
            return await self.state.blocking(lambda: seed_of(self.state.bucket, segments))
        except ObjectArchived as error:
            log.error("cannot restore the producer state; existing producers are treated as new ones: %s", error)
            return seed_from((), segments)

    def _backup_failures(self) -> Iterator[Failure]:
        for files in self._backup_writers.values():
            if files.delete_error is not None:
                yield Failure(operation=Operation.DELETE, error=str(files.delete_error))

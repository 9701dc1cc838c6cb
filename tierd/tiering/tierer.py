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

    _claiming: Claiming | None = None

    @cached_property
    def _files(self) -> dict[Series, NumberedFiles]:
        return {series: NumberedFiles(self.state.bucket, series, self.state.now_ms) for series in Series}

    # --- startup ------------------------------------------------------------------------------------------------------
    async def open(self, request: OpenRequest) -> OpenReport:
        """Steps 5 of the start. Raises StartRefused; a silent bucket gives a pending claim."""
        state, options = self.state, self.state.options
        state.failures.add_source(self._backup_failures)
        check_keys(state.catalog, state.bucket.ring)
        for topic in request.topics:
            if not state.catalog.set_topic(topic) and topic.deleted_ms is not None:
                state.local.tombstone_written(topic.topic_id)  # the run that wrote it ended before it could say so
        for view in request.views:
            state.views.put(view)
        survey = Survey(state.bucket, state.catalog, state.clock, Pulse(state.clock), options.settle_ms)
        self._claiming = Claiming(
            survey,
            request,
            silence_ms=options.silence_ms,
            retry_ms=options.retry_ms,
            blocking=state.blocking,
            on_settled=self._settled,
            on_error=lambda error, epoch: state.claim_status.record_failure(state.bucket.url, error, epoch),
        )
        try:
            taken = await self._claiming.begin()
        except (CorruptFile, RequestRefused) as error:
            raise StartRefused(f"{state.bucket.url}: what makes it an archive cannot be read: {error}") from error
        if taken.surveyed is not None:
            check_keys(state.catalog, state.bucket.ring)  # of what was taken in, too
        state.claim_status.claim = taken.claim  # the report tells it
        self._settled(taken)
        if taken.surveyed is not None:  # before anybody hears that offsets are lost
            await self._commit_again(taken.surveyed)
        rows = state.catalog.partitions()
        known = topics_there(state.catalog) if request.lost_host else state.catalog.topics()
        topics = tuple(known) if taken.surveyed is not None else ()
        pending = taken.claim.state is not ClaimState.HELD
        archive_id = state.catalog.get(ARCHIVE)
        return OpenReport(
            claim=taken.claim,
            remotes={row.part: state.remote(row.part) for row in rows},
            topics=topics,
            waiting=taken.run.waiting if pending else (),
            outside=taken.surveyed.outside if taken.surveyed is not None else (),
            archive_id=None if archive_id is None else Uuid.parse(archive_id),
            claimed_ms=taken.surveyed.claimed_ms if taken.surveyed is not None else None,
        )

    def _settled(self, taken: Taken) -> None:
        """The claim is decided, now or after a silence of the bucket."""
        state = self.state
        state.claim_status.run = taken.run
        for part in taken.run.waiting if taken.claim.state is ClaimState.HELD else ():
            state.tell(part)  # before the claim: with it the broker begins them, behind what the bucket has
        state.claim_status.update(taken.claim)
        if taken.claim.state is not ClaimState.HELD:
            return
        if taken.surveyed is not None and taken.surveyed.losers:
            due_ms = state.now_ms() + state.options.age_guard_ms
            state.catalog.deleting(*taken.surveyed.losers, due_ms=due_ms)
        self._bury()
        if taken.surveyed is not None:
            state.rotten.update(taken.surveyed.rotten)
            self._note_losses(taken.surveyed)
        for topic in taken.surveyed.newer if taken.surveyed is not None else ():
            state.catalog.adopt_topic(topic)
            self._drop_views(topic.topic_id)  # with the older settings; the broker tells them again with these
            state.local.topic_is_newer(topic.topic_id, topic.config)
        for view in state.views.values():
            if view.settings.remote_storage_enable:
                self._know(view)
        if state.bucket.url.startswith("s3:"):  # what a directory can do is known
            self._spawn(look_at_bucket(self.state))
        self.copying.wake_all()

    async def _commit_again(self, surveyed: Surveyed) -> None:
        for one in surveyed.faulty:
            view = self.state.views.get(one.row.remote.part)
            if view is not None and await self.integrity.repair_manifest(view, one.row, one.why):
                self.state.losses.mended(view.id, [one.row])

    def _note_losses(self, surveyed: Surveyed) -> None:
        """A look at the whole bucket has shown segments that are not whole. Of those that do not count nobody cares."""
        losses = self.state.losses
        for loser in surveyed.losers:
            losses.mended(loser.remote.part, [loser])
        for one in surveyed.faulty:
            part, segment_id = one.row.remote.part, one.row.remote.segment_id
            if part in self.state.views:
                losses.note(part, self.state.views.name_of(part), [one.row], {segment_id: one.why})

    def _bury(self) -> None:
        """Topics that the broker has though the bucket says they are deleted: its registry is an older one."""
        buried = {topic.topic_id for topic in self.state.catalog.topics() if topic.deleted_ms is not None}
        for topic_id in buried & {part.topic_id for part in self.state.views}:
            self._drop_views(topic_id)
            self.state.local.tombstone_written(topic_id)

    def _drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.state.views if part.topic_id == topic_id]:
            self.dropping.leaving.changed(self.state.views.remove(part), None)
            self.copying.forget(part)

    async def _on_stopping(self) -> None:
        if self._claiming is not None:
            await self._claiming.close()

    # --- changes reported by the broker -------------------------------------------------------------------------------
    def partition_changed(self, view: PartitionView) -> None:
        self.dropping.leaving.changed(self.state.views.get(view.id), view)
        self.state.views.put(view)
        if view.settings.remote_storage_enable:
            self._know(view)
        self.copying.wake(view.id)
        if self.retention.has_lost(view):
            self._spawn(self.retention.look_now(view.id))

    def _know(self, view: PartitionView) -> None:
        row = self.state.catalog.partition(view.id)
        run = self.state.claim_status.run
        if row is None and not self.state.held and run is not None and view.id in run.waiting:
            return  # a row would say that the catalog knows how far the bucket is
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            self.state.catalog.know(view.id, view.name.topic, delay_ms)
        if view.log_start > (row.log_start or 0 if row else 0):
            self.retention.log_start_is(view.id, view.log_start)

    def topic_changed(self, topic: TopicState) -> None:
        """Also tells again, after a restart, what the bucket has already."""
        dirty = self.state.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self._drop_views(topic.topic_id)
        if not dirty:
            self.state.local.tombstone_written(topic.topic_id)

    # --- requests from the broker -------------------------------------------------------------------------------------
    async def publish_head(self, part: PartitionId) -> None:
        """Write the head now. Raises RemoteUnavailable when that cannot be (yet)."""
        if not await self.state.ownership.verify() or not await self.publisher.heads([part]):
            why = (
                self.state.claim.detail
                or self.state.claim_status.verify_error
                or self.publisher.last_error
                or "try again"
            )
            raise RemoteUnavailable(f"the head of {self.state.views.name_of(part)} could not be written: {why}")

    async def keep_file(self, series: Series, raw: bytes) -> None:
        """Write the next file of a series. Raises RemoteUnavailable when that cannot be (yet)."""
        if not await self.state.ownership.verify():
            raise RemoteUnavailable(f"tierd/{series}/ could not be written: {self.state.claim_status.why_not_owned}")
        epoch = self.state.claim.epoch
        try:
            await self.state.blocking(lambda: self._files[series].keep(raw, epoch))
        except BUCKET_ERRORS as error:
            self.state.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        self.state.failures.succeeded(_FILE_OPERATIONS[series])

    async def kept_file(self, series: Series) -> bytes | None:
        """The newest file of a series. Raises CorruptFile, RemoteUnavailable."""
        newest = newest_groups if series is Series.GROUPS else newest_access
        return await self.state.blocking(lambda: newest(self.state.bucket))

    async def seed(self, part: PartitionId) -> Seed:
        """Snapshot and epochs at the copied end. Raises RemoteUnavailable."""
        segments = [row.remote for row in self.state.catalog.segments(part, CopyState.COPY_FINISHED)]
        try:
            return await self.state.blocking(lambda: seed_of(self.state.bucket, segments))
        except ObjectArchived as error:
            log.error("earlier producers are not known, and count as new ones: %s", error)
            return seed_from((), segments)

    def _backup_failures(self) -> Iterator[Failure]:
        for files in self._files.values():
            if files.delete_error is not None:
                yield Failure(operation=Operation.DELETE, error=str(files.delete_error))

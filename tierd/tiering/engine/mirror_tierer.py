"""Own mode's tierer for a mirror, which also describes the source cluster in the bucket as watch mode does.

Event loop only. remote/PROTOCOLS.md, "Mirror mode", describes what it writes.
"""

import asyncio
import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.reader.wal.mirror_section_reader import add_coverage, apply_wal_points
from tierd.remote.format.claims import ARCHIVE
from tierd.remote.format.commit_history import CommitCoverage
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS, NodeReport, WalCoverage, WalPoint
from tierd.remote.format.topic_files import TopicFile, TopicHistory
from tierd.remote.format.wal.sections import MirrorSections, encode_mirror_sections
from tierd.remote.format.wal.tables import Cut, PartitionState, WalSection
from tierd.remote.object_keys import WalPosition
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.engine.base_tierer import Job
from tierd.tiering.engine.own_tierer import MirrorBackups, OwnTierer
from tierd.tiering.fencing.claim_acquirer import store_source_files
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult
from tierd.tiering.interface.options import MirrorOptions, OpenReport, OpenRequest, SourceState
from tierd.tiering.rewrite.source_archive import read_recovery_point_ms
from tierd.tiering.snapshots.commit_source import FetchedOffsetsTopic
from tierd.tiering.snapshots.metadata_archiver import MetadataArchiver, list_missed_ends
from tierd.tiering.snapshots.metadata_client import MetadataClient
from tierd.tiering.snapshots.metadata_merge import ArchiveIds
from tierd.tiering.snapshots.metadata_reader import MetadataReader
from tierd.tiering.snapshots.mirror_report import MirrorReportWriter
from tierd.tiering.startup.owner_check import bind_source_cluster, save_archive

log = logging.getLogger(__name__)

_COMPACTED = "compacted_in_source"
"""The catalog key of the topic ids whose files say that they are compacted."""
_START_POLL_S = 0.1


class MirrorTierer(OwnTierer):
    """Call `open`, keep both `archive_` methods running, and pass on the fetcher's progress with `source_changed`."""

    _backups_class = MirrorBackups
    _found_unbound = False
    """Whether this process has seen the archive without a source cluster. A write's response can be lost."""

    @cached_property
    def reporter(self) -> MirrorReportWriter:
        return MirrorReportWriter(self.context, self.scheduler, self.publisher)

    @cached_property
    def kafka_metadata(self) -> MetadataArchiver:
        client = MetadataClient(self._options.client, keeps_epochs=False)
        reader = MetadataReader(client, self.context.clock, lambda topic: self._options.is_selected(topic), "mirror")
        return MetadataArchiver(self.context, reader, self)

    @cached_property
    def _offsets_topic(self) -> FetchedOffsetsTopic:
        return FetchedOffsetsTopic(self._options.client, lambda: self.cluster_id)

    @cached_property
    def _wal_sections(self) -> MirrorWal:
        return MirrorWal(self.context, self.reporter, self.kafka_metadata)

    @cached_property
    def _recovery_reader(self) -> RecoveryReader:
        return RecoveryReader(self.context.bucket, self.context.catalog, self.context.clock)

    @cached_property
    def _histories(self) -> dict[str, Sequence[TopicHistory]]:
        """By name, the last local topic. It stays after the topic is retired, so that its id is still recognized."""
        return {}

    @property
    def _options(self) -> MirrorOptions:
        assert self.context.options.mirror is not None
        return self.context.options.mirror

    async def open(self, request: OpenRequest) -> OpenReport:
        self.context.compacted_in_source = set(
            map(Uuid.parse, json.loads(self.context.catalog.get(_COMPACTED) or "[]"))
        )
        self.publisher.prepare_topic_file = self._prepare_topic_file
        if self.wal is not None:
            self.wal.providers.append(self._wal_sections)
            self.wal_cleaner.section_holds.append(self._wal_sections.holds)
        return await super().open(request)

    async def _find_recovery_point_ms(self) -> int | None:
        return await self.context.blocking(partial(read_recovery_point_ms, self._recovery_reader, ()))

    def schedule(self, *extra_jobs: tuple[Job, int]) -> None:
        super().schedule((self.reporter.write_if_due, self.context.options.remote.head_interval_ms), *extra_jobs)

    def _change_client_properties(self, properties: Mapping[str, str]) -> None:
        self.kafka_metadata.change_client_properties(properties)
        self._offsets_topic.change_properties(properties)

    async def _on_stopping(self) -> None:
        self.kafka_metadata.close()
        await super()._on_stopping()

    def notes(self) -> list[str]:
        return [*self.kafka_metadata.notes(), *self.reporter.commits.notes(), *super().notes()]

    def describe_stored_report(self) -> NodeReport | None:
        """Return the node report as a recovery would see it after this process's writes, or None before the first."""
        if (report := self.reporter.written) is None or self.wal is None:
            return report
        return apply_wal_points(add_coverage(report, self._wal_sections.logged_coverage))

    async def bind_source_cluster(self, cluster_id: str) -> bool:
        """Record the source in the bucket, and return whether this run is the first to do so.

        Raises RemoteUnavailable, or StartRefused if the archive belongs to another cluster.
        """
        context, bucket = self.context, self.context.bucket
        if not await context.ownership.verify():
            raise RemoteUnavailable(f"cannot record the source's cluster id: {context.claim_status.why_not_owned}")
        found, _ = await context.blocking(lambda: ARCHIVE.get(bucket.store, bucket.keys.archive))
        self._found_unbound |= found.kafka_cluster is None
        await context.blocking(lambda: save_archive(context.catalog, bind_source_cluster(bucket, cluster_id)))
        return self._found_unbound

    # --- the source's groups and settings -----------------------------------------------------------------------------
    async def archive_metadata(self) -> None:
        """Run until cancelled."""
        await self._await_source()
        self._spawn(self.notices.tick())
        await self.kafka_metadata.run()

    async def archive_commits(self) -> None:
        """Run until cancelled."""
        await self._await_source()
        await self.reporter.commits.run(self._offsets_topic)

    async def describe_source_in_wal(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._wal_sections.release_on_request())
            await self._await_source()
            await self._wal_sections.follow_source()

    async def _await_source(self) -> None:
        while not self.context.held or self.cluster_id is None:
            await asyncio.sleep(_START_POLL_S)

    async def complete_copy(self, result: CommandResult, timeout_ms: int | None, *, required: bool) -> CommandResult:
        """Like `MetadataArchiver.complete_copy`. It also writes the topic files that this has changed."""
        if self.cluster_id is None and result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            detail = result.detail or "the source's group offsets and topic settings are unknown: it has not responded"
            return replace(result, outcome=CommandOutcome.PINNED if required else result.outcome, detail=detail)
        result = await self.kafka_metadata.complete_copy(result, timeout_ms, required=required)
        if result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            outcome, detail = await self.copy_command.publish() or (result.outcome, result.detail)
            return replace(result, outcome=outcome, detail=detail)
        return result

    def source_changed(self, source: SourceState) -> None:
        self.reporter.record(source)
        if self.wal is not None:
            self._wal_sections.source_changed(source)
        for topic in source.topics:
            history = TopicHistory(
                topic_id=topic.topic_id, kafka_topic_id=topic.source_topic_id, created_ms=0, watched=True
            )
            self._histories[topic.topic] = (history,)
            for number, offset in topic.log_starts:
                self.context.purges.source_starts[PartitionId(topic.topic_id, number)] = offset

    @property
    def cluster_id(self) -> str | None:
        return self.reporter.source.cluster_id

    def describe_ids(self, histories: Mapping[str, Sequence[TopicHistory]]) -> ArchiveIds:
        """A mirror assigns ids without topic id files, so it ignores their *histories*."""
        return ArchiveIds(
            archived={topic.topic_id for topic in self.context.catalog.topics()},
            histories=dict(self._histories),
            confirmed={topic.topic_id for topic in self.reporter.source.topics},
        )

    async def topics_archived(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """Record the cleanup policies and the missed topics. A changed policy rewrites its topic file."""
        context = self.context
        compacted = {topic.topic_id for topic in topics if topic.topic_id is not None and _is_compacted(topic)}
        if changed := compacted ^ context.compacted_in_source:
            context.compacted_in_source = compacted
            for topic_id in changed:
                await self.publisher.rewrite_topic(topic_id)
            for part in [part for part in context.views if part.topic_id in changed]:
                self.rewriter.on_uploaded(part)
            await asyncio.to_thread(context.catalog.put, _COMPACTED, json.dumps(sorted(map(str, compacted))))
        await self._record_missed(topics)

    async def _record_missed(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """Report the deleted topics that only the snapshot shows, as after the early loss of the mirror's disk."""
        selected = (topic for topic in topics if self._options.is_selected(topic.topic))
        missed = list_missed_ends(selected, lambda topic_id: self.context.catalog.topic(topic_id) is not None)
        if ends := list(missed):
            await self.notices.tick()
            recorded = {item.part for item in self.notices.list_unverified()}
            await self.context.unverified.record_all(end for end in ends if end.part not in recorded)

    def _prepare_topic_file(self, file: TopicFile) -> TopicFile:
        """Describe the topic as watch mode would, so that no reader applies the mirror's own settings to it."""
        config = {"cleanup.policy": "compact"} if file.topic_id in self.context.compacted_in_source else {}
        retired_ms = self.logs.retired.get(file.topic_id)
        return replace(file, config=config, adopted=True, mirror_config=file.config, retired_ms=retired_ms)

    # --- retiring -----------------------------------------------------------------------------------------------------
    async def retire_topic(self, topic_id: Uuid) -> None:
        """Record in the bucket that a topic is no longer mirrored, after its heads. Raises RemoteUnavailable.

        The broker then deletes the local segments, so their objects are confirmed first, as for an eviction.
        """
        for view in [view for view in self.context.views.values() if view.id.topic_id == topic_id]:
            await self.retention.evictor.require_copies(view)
        await self._flush()
        self.logs.retired.setdefault(topic_id, self.context.clock.now_ms())
        await self.publisher.rewrite_topic(topic_id)
        await self._flush()

    async def _flush(self) -> None:
        if (error := await self.publisher.flush()) is not None:
            raise RemoteUnavailable(f"a partition head or topic file is not in the bucket: {error}")

    def topic_removed(self, topic_id: Uuid) -> None:
        for part in self.context.views:
            if part.topic_id == topic_id:
                self.reporter.forget(part)
        super().topic_removed(topic_id)

    def topic_changed(self, topic: TopicState) -> None:
        if self.logs.retired.pop(topic.topic_id, None) is not None:  # the source has it after all
            self.context.catalog.mark_topic_dirty(topic.topic_id)
        super().topic_changed(topic)


def _is_compacted(topic: KafkaTopicSettings) -> bool:
    """A schema registry refuses to start unless its topic is compacted, so that policy can be assumed."""
    policy = CleanupPolicy.of(topic.effective)
    return policy.may_be_compacted if topic.topic == SCHEMAS_TOPIC else policy.is_compacted


# --- Adds a description of a mirror's source to each object of the write-ahead log. Event loop thread only.
# A recovery of a mirror needs the source's group offsets, and a *recovery point* for each partition: a time up to which
# the log has everything that the source had. The objects carry both as sections (remote/LAYOUT.md, "Write-ahead log").
# Each object repeats them, so only the newest one's are needed. It is not released until they are stored as ordinary
# objects too.
#
# Recovery points lag behind the records. Objects are therefore also written after the last change, until the points
# have passed it. From then on, only the node report advances them.
_SETTLE_MS = 2 * MAX_CLOCK_SKEW_MS
"""A consistent cut removes the commits just before its time, so the points must pass a change by this much."""
_RETRY_S = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _Description:
    """The source as one cut has described it."""

    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)
    points: Mapping[PartitionId, WalPoint] = field(default_factory=dict)
    commits: CommitCoverage = field(default_factory=CommitCoverage)
    sections: MirrorSections | None = None

    @property
    def newest_snapshot(self) -> bytes | None:
        return self.sections.snapshots[-1] if self.sections is not None and self.sections.snapshots else None

    def list_times(self) -> dict[PartitionId | int, int]:
        """Return the time of each partition's point. Those of the commit history have their number as key."""
        times: dict[PartitionId | int, int] = {part: point.time_ms for part, point in self.points.items()}
        times.update((point.partition, point.time_ms) for point in self.commits.points)
        return times


class MirrorWal:
    """Implements `SectionProvider`. Pass on the fetcher's progress with `source_changed`."""

    def __init__(self, context: TiererContext, reporter: MirrorReportWriter, metadata: MetadataArchiver) -> None:
        self._context = context
        self._reporter = reporter
        self._metadata = metadata
        self._sources: asyncio.Queue[tuple[SourceState, int]] = asyncio.Queue()
        self._proposed = _Description()
        self._logged = _Description()
        """That of the newest object."""
        self._changed_ms = 0
        """The wall clock time at which a cut last had new records or a new snapshot."""
        self._needed: WalPosition | None = None
        """The newest object, unless its sections are stored as ordinary objects."""
        self._is_release_wanted = asyncio.Event()
        reporter.commits.tracks_unwritten = True

    async def follow_source(self) -> None:
        """Run until cancelled. Start this once the source has responded."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reporter.write())  # readers add the sections to a stored report
            tasks.create_task(self._metadata.run_between_snapshots())
            tasks.create_task(self._record_samples())

    @property
    def logged_coverage(self) -> WalCoverage | None:
        """The recovery points in the newest object that this process has stored."""
        return None if self._logged.sections is None else self._logged.sections.coverage

    def source_changed(self, source: SourceState) -> None:
        clock = self._context.clock
        if not self._sources.empty():
            self._sources.get_nowait()
        self._sources.put_nowait((source, clock.monotonic_ms() - clock.now_ms()))

    async def _record_samples(self) -> None:
        """The commits are read first, so that their history reaches the recovery points."""
        while True:
            source, to_monotonic_ms = await self._sources.get()
            await self._reporter.commits.catch_up()
            self._reporter.wal.record(source, to_monotonic_ms)

    # --- the sections ------------------------------------------------------------------------------------------------
    async def build_sections(self, cut: Cut, state: Mapping[PartitionId, PartitionState]) -> Sequence[WalSection]:
        points = self._reporter.wal.propose(state)
        unwritten = self._reporter.commits.unwritten
        commits = self._reporter.commits.describe(unwritten.points)
        coverage = self._reporter.wal.describe(points, commits)
        snapshots = self._metadata.recent.select(min((point.time_ms for point in points.values()), default=0))
        commit_file = await asyncio.to_thread(lambda: unwritten.encoded)
        sections = MirrorSections(coverage, commit_file, [snapshot.raw for snapshot in snapshots])
        self._proposed = _Description(state=dict(state), points=points, commits=commits, sections=sections)

        has_new_snapshot = self._proposed.newest_snapshot != self._logged.newest_snapshot
        if has_new_snapshot or _list_ends(state) != _list_ends(self._logged.state):
            self._changed_ms = cut.cut_ms
        is_change = has_new_snapshot or self._advances_unsettled_point()
        encoded = await asyncio.to_thread(encode_mirror_sections, sections)
        return [WalSection(name, raw, is_change) for name, raw in encoded.items()]

    def _advances_unsettled_point(self) -> bool:
        """Return whether the cut advances a point that has not passed the last change in the newest object."""
        settled_ms = max(self._changed_ms, self._reporter.commits.changed_ms) + _SETTLE_MS
        logged = self._logged.list_times()
        proposed = self._proposed.list_times()
        return any(logged.get(key, 0) < min(time_ms, settled_ms) for key, time_ms in proposed.items())

    def on_confirmed(self, position: WalPosition | None) -> None:
        """Record that the proposed cut is in the bucket. *position* is None if the cut needed no object."""
        if position is not None:
            self._logged = self._proposed
            self._needed = position
        self._reporter.wal.confirm(self._proposed.state, self._proposed.points, self._logged.commits)

    # --- releasing the newest object ---------------------------------------------------------------------------------
    def holds(self, position: WalPosition) -> bool:
        """Return whether a recovery needs the sections of an object up to *position*, and if so, begin to end that."""
        is_needed = self._needed is not None and self._needed <= position
        if is_needed:
            self._is_release_wanted.set()
        return is_needed

    async def release_on_request(self) -> None:
        """Run until cancelled."""
        while True:
            await self._is_release_wanted.wait()
            try:
                await self._store_newest_sections()
            except (TierdError, OSError) as error:
                log.warning("cannot store the group offsets of the newest WAL object, so it is kept: %s", error)
                await asyncio.sleep(_RETRY_S)
            self._is_release_wanted.clear()

    async def _store_newest_sections(self) -> None:
        context = self._context
        position = self._needed
        sections = self._logged.sections
        if sections is None or not context.held:
            return
        async with self._metadata.lock:
            await context.blocking(partial(store_source_files, context.bucket, sections))
        is_report_written = await self._reporter.write()
        has_later_object = self._needed != position
        if is_report_written and not has_later_object:
            self._needed = None


def _list_ends(state: Mapping[PartitionId, PartitionState]) -> dict[PartitionId, int]:
    return {part: row.logged_end for part, row in state.items()}

"""Own mode's tierer for a mirror, which also describes the source cluster in the bucket as watch mode does.

Event loop only. remote/PROTOCOLS.md, "Mirror mode", describes what it writes.
"""

import asyncio
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from tierd.archive.catalog.topic_state import TopicState
from tierd.archive.wal.mirror_section_reader import add_coverage, apply_wal_points
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.remote.metadata.archive_id import ARCHIVE
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.metadata.node_reports import NodeReport
from tierd.remote.metadata.topic_files import TopicFile
from tierd.remote.metadata.topic_ids import TopicHistory
from tierd.tiering.commit_history.fetched_source import FetchedOffsetsTopic
from tierd.tiering.engine.mirror_wal import MirrorWal
from tierd.tiering.engine.own_backups import MirrorBackups
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.engine.periodic_jobs import Job
from tierd.tiering.kafka_metadata.metadata_archiver import MetadataArchiver
from tierd.tiering.kafka_metadata.metadata_client import MetadataClient
from tierd.tiering.kafka_metadata.metadata_merge import ArchiveIds
from tierd.tiering.kafka_metadata.metadata_reader import MetadataReader
from tierd.tiering.kafka_metadata.missed_topics import list_missed_ends
from tierd.tiering.model.command_results import CommandOutcome, CommandResult
from tierd.tiering.model.mirror_options import MirrorOptions, SourceState
from tierd.tiering.model.options import OpenReport, OpenRequest
from tierd.tiering.reports.mirror_report import MirrorReportWriter
from tierd.tiering.startup.identity_objects import save_archive
from tierd.tiering.startup.owner_check import bind_source_cluster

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

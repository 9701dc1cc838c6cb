"""The checks of `tierd replay`, which precede any write, and the creation of its topics. Blocking.

An error of one topic is stored in its result, so that all refusals can be reported at once. Others are raised.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from tierd.base.errors import TierdError, UsageError
from tierd.base.text import printable
from tierd.tools.replay.request import ReplayResult
from tierd.tools.replay.source_metadata import SourceMetadata
from tierd.tools.replay.source_policy import check_names
from tierd.tools.replay.source_resolver import resolve_sources
from tierd.tools.replay.target_cluster import unless_error
from tierd.tools.replay.target_creation import create_topics, plan_topics
from tierd.tools.replay.target_history import HistoryLoader
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import ProgressAppender
from tierd.tools.replay.target_replicas import replica_warnings
from tierd.tools.replay.target_settings import PROGRESS_SETTINGS, describe_not_applied, find_not_applied
from tierd.tools.replay.topic_replay import ReplayContext, TopicReplay
from tierd.tools.replay.writer import Writer


def without_error(topics: Iterable[TopicReplay]) -> list[TopicReplay]:
    return [topic for topic in topics if topic.result.error is None]


class ReplayPlanner:
    """Call `plan`, `fence`, `load_progress` and `create` in this order. Only the last one writes to a topic."""

    def __init__(self, context: ReplayContext, writer: Writer) -> None:
        self._context, self._cluster, self._request, self._writer = context, context.cluster, context.request, writer
        self._progress_topic: TargetTopic
        self.metadata: SourceMetadata
        """Set if `plan` returns any topic."""

    def plan(self, results: list[ReplayResult]) -> list[TopicReplay]:
        """Return the topics that pass the checks which need no progress. *results* loses those that another resumes."""
        cluster, progress_name = self._cluster, self._request.progress_topic
        check_names(results, progress_name)
        if not (named := [result for result in results if result.error is None]):
            return []
        cluster_id = cluster.connect()
        described = cluster.describe_topics([progress_name, *(result.target for result in named)])
        unless_error(described.get(progress_name))
        for result in named:
            with result.catch():
                unless_error(described.get(result.target))
        targets = {name: item for name, item in described.items() if isinstance(item, TargetTopic)}
        resolve_sources(self._context, [result for result in named if result.error is None], targets, cluster_id)
        # If `orders` now resumes the earlier topic `orders.ID`, a pattern's own match of that topic is dropped.
        renamed = {result.topic for result in named if result.topic != result.target}
        results[:] = [result for result in results if result.topic not in renamed or result.topic != result.target]
        topics = self._plan_reads([result for result in results if result.error is None])
        planned = targets | self._plan_missing(topics, targets)
        self._progress_topic = unless_error(planned[progress_name])
        for topic in topics:
            with topic.result.catch():
                topic.check_target(unless_error(planned[topic.key.target]))
        self._writer.check([topic.key for topic in without_error(topics)])
        return without_error(topics)

    def _plan_missing(
        self, topics: Sequence[TopicReplay], existing: Mapping[str, TargetTopic]
    ) -> dict[str, TargetTopic | TierdError]:
        """The progress topic gets as many replicas as any target."""
        factors = [topic.settings.replicas for topic in topics] + [topic.replicas for topic in existing.values()]
        progress_settings = replace(PROGRESS_SETTINGS, replicas=max(filter(None, factors), default=None))
        wanted = {topic.key.target: (len(topic.source.partitions), topic.settings) for topic in topics}
        wanted[self._request.progress_topic] = (1, progress_settings)
        missing = {name: item for name, item in wanted.items() if name not in existing}
        return plan_topics(self._cluster, missing, self._request.replicas)

    def _plan_reads(self, results: Sequence[ReplayResult]) -> list[TopicReplay]:
        context, groups, cut = self._context, self._request.groups, self._context.cut
        if not (sources := [context.archive.topic(result.topic) for result in results]):
            return []
        if cut is not None:
            cut.apply(sources)
            for note in cut.notes():
                context.warn(note)
        until_ms = self._request.selection.until_ms if cut is None else cut.groups_ms
        if cut is not None:
            archived = cut.metadata
        else:
            assert context.metadata is not None
            archived = context.metadata.result()
        metadata = self.metadata = SourceMetadata(context.archive, archived, sources, groups, until_ms)
        for source in sources if len(sources) > 1 else ():
            if source.name == source.original_name and metadata.is_deleted(source):
                context.warn(
                    f"topic {source.name} was deleted in its cluster, but is replayed; --exclude-topic omits it"
                )
        topics = [TopicReplay(context, result, metadata) for result in results]
        for line in (*metadata.notes, *metadata.selected_inventory.describe_unarchived()):
            context.warn(line)
        found = {entry.group for topic in topics for entry in topic.offsets}
        where = sources[0].name if len(sources) == 1 else "these topics"
        if unknown := set(groups or ()) - found:
            raise UsageError(
                f"the archive has no offsets of group {printable(min(unknown))} in the selected partitions of {where}; "
                "check --group and --partition"
            )
        if groups is not None and not found:
            context.warn(f"the archive has no group offsets for {where}")
        return topics

    def fence(self, topics: Sequence[TopicReplay]) -> None:
        """Open the writers, which ends the earlier runs and their transactions. Raises TargetError."""
        writers = [self._writer.open(topic.key, topic.target) for topic in topics]
        for topic, writer in zip(topics, writers, strict=True):
            topic.writer = writer
            writer.await_fence()

    def load_progress(self, topics: Sequence[TopicReplay], *, is_fenced: bool, is_checked: bool = False) -> None:
        """Read the progress topic once. With *is_checked*, this run has already created or restarted the targets."""
        request, archive, names = self._request, self._context.archive, {item.key: item.result.topic for item in topics}
        loader = HistoryLoader(
            self._cluster,
            self._progress_topic,
            append=request.append,
            restart=request.restart and not is_checked,
            has_relative_time=request.has_relative_time,
            is_fenced=is_fenced,
            has_groups=request.groups is not None,
            warn=self._context.warn,
        )
        histories = loader.load(
            {topic.key: topic.target for topic in topics}, lambda key: archive.namesakes(names[key])
        )
        for topic in topics:
            with topic.result.catch():
                topic.resume(unless_error(histories[topic.key]))

    def create(self, topics: Sequence[TopicReplay]) -> None:
        """Create the missing topics unless this is a dry run, and name what the targets lack."""
        cluster, name = self._cluster, self._progress_topic.name
        planned = [item for item in (self._progress_topic, *(topic.target for topic in topics)) if item.is_planned]
        created = {item.name: item for item in planned}
        if not self._request.dry_run:
            created = create_topics(cluster, planned)
            self._progress_topic = created.get(name, self._progress_topic)
            restarts = [record for topic in topics if (record := topic.history.restart_record)]
            ProgressAppender(cluster, name).append(restarts)
        for topic in topics:
            result = topic.result
            result.created = created.get(result.target)
            with result.catch():
                if result.created is not None:  # the cluster's defaults may differ from those that were visible
                    topic.check_target(result.created)
                    topic.check_oldest_records()
            result.not_applied = find_not_applied(topic.settings, topic.target)
            result.replicas = topic.target.replicas
            result.archived_replicas = topic.settings.replicas
        factors = [(topic.target, topic.settings.replicas) for topic in topics]
        for line in replica_warnings(factors, self._progress_topic, len(cluster.broker_ids)):
            self._context.warn(line)
        lacking = {topic.result.target: topic.result.not_applied for topic in topics}
        for line in describe_not_applied(lacking, cluster.servers):
            self._context.warn(line)

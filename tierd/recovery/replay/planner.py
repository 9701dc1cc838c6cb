"""What `tierd replay` does before it sends records. See `progress.py` for the whole rule and its terms. Blocking.

These are steps 1 to 4 of a run, and their order is part of that rule:

1. `plan` checks the sources and the targets. It precedes the fence, so that a command which fails these checks does not
   end a run that is in progress.
2. `fence` ends the earlier runs. It precedes the read, or one of them could commit records after its checkpoints were
   read, and this run would send them again.
3. `load_progress` reads the checkpoints, and decides for each target whether the run may write.
4. `create` creates the missing topics and stores the restart and selection records. It comes last, so that a run
   which the earlier steps refuse has written nothing.

A dry run, or one that has failed step 1, skips the fence and writes nothing. It still reads the progress.
The checks continue after a refusal, so that all can be reported at once. That of one topic is stored in its result, and
the others in `refusals`. Usage errors and outages are raised.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from confluent_kafka import KafkaError

from tierd.base.errors import StartRefused, TierdError, UsageError
from tierd.base.text import counted, printable
from tierd.config.topic_names import find_name_error
from tierd.kafka_client.admin import describe_names
from tierd.recovery.replay.progress import encode_selected
from tierd.recovery.replay.request import ReplayResult, read_selected_ids
from tierd.recovery.replay.schema_logs import find_schema_logs
from tierd.recovery.replay.source_metadata import SourceMetadata, had_transactions
from tierd.recovery.replay.source_resolver import check_names, resolve_sources
from tierd.recovery.replay.target_cluster import (
    REFUSED_SETTINGS,
    UNREACHABLE,
    ProgressAppender,
    TargetCluster,
    TargetError,
    unless_error,
)
from tierd.recovery.replay.target_history import HistoryLoader
from tierd.recovery.replay.target_settings import (
    MIN_ISR,
    PROGRESS_SETTINGS,
    REFUSED,
    ArchivedSettings,
    SettingsSearch,
    TargetTopic,
    describe_not_applied,
    find_not_applied,
    find_postponed,
)
from tierd.recovery.replay.topic_replay import ReplayContext, TopicReplay
from tierd.recovery.replay.writer import Writer
from tierd.recovery.restore.archived_metadata import read_metadata
from tierd.recovery.restore.topic_selection import Refusals
from tierd.recovery.restore.topic_settings import SkipKind
from tierd.remote.format.views import ArchivedTopic


def without_error(topics: Iterable[TopicReplay]) -> list[TopicReplay]:
    return [topic for topic in topics if topic.result.error is None]


def _results_without_error(results: Iterable[ReplayResult]) -> list[ReplayResult]:
    return [result for result in results if result.error is None]


class ReplayPlanner:
    """Call `plan`, `fence`, `load_progress` and `create` in this order. Only the last one writes to a topic."""

    def __init__(self, context: ReplayContext, writer: Writer) -> None:
        self._context = context
        self._cluster = context.cluster
        self._request = context.request
        self._writer = writer
        self._progress_topic: TargetTopic
        self._is_cut_refused = False
        self.refusals = Refusals()
        """Those that belong to no topic."""
        self.existing: dict[str, TargetTopic] = {}
        """Those of the targets and the progress topic that exist."""
        self.topics: list[TopicReplay] = []
        """All whose source is found, even if their target is refused."""
        self.metadata: SourceMetadata
        """Set if there are `topics`."""

    def plan(self, results: list[ReplayResult], *, is_rehearsal: bool = False) -> list[TopicReplay]:
        """Return the topics that pass the checks which need no progress. *results* changes as in `plan_sources`.

        A rehearsal for `--thaw` does not classify the topics, because it would try every frozen segment.
        """
        topics = self.plan_sources(results, reads_records=True)
        if not topics:
            return []
        if not is_rehearsal:
            self._classify(topics)
        targets = self.existing | self._plan_missing(topics, self.existing)
        self._progress_topic = unless_error(targets[self._request.progress_topic])
        for topic in topics:
            with topic.result.catch():
                topic.check_target(unless_error(targets[topic.key.target]))
        with self.collect_refusal():
            self._writer.check([topic.key for topic in without_error(topics)])
        return without_error(topics)

    def plan_sources(self, results: list[ReplayResult], *, reads_records: bool) -> list[TopicReplay]:
        """Set and return `topics`. *results* loses those that `--live-only` omits, and those that another resumes.

        Without *reads_records*, a source may be its own target.
        """
        if self._request.live_only:
            self._select_live(results)
        check_names(results, self._request.progress_topic)
        named = _results_without_error(results)
        if not named:
            return []
        cluster_id = self._cluster.connect()
        self.existing = self._describe_existing(named)
        described = _results_without_error(named)
        resolve_sources(self._context, described, self.existing, cluster_id, refuses_identical=reads_records)
        # If `orders` now resumes the earlier topic `orders.ID`, a pattern's own match of that topic is dropped.
        renamed = {result.topic for result in named if result.topic != result.target}
        results[:] = [result for result in results if result.topic not in renamed or result.topic != result.target]
        self.topics = self._plan_reads(_results_without_error(results))
        return self.topics

    @contextmanager
    def collect_refusal(self) -> Iterator[None]:
        """Add a refusal or a failed request of the block to `refusals`. Raise them if the cluster is unreachable."""
        try:
            with self.refusals.collect():
                yield
        except TargetError as error:
            self.refusals.errors.append(error)
            if error.code in UNREACHABLE:
                self.refusals.raise_all()

    def _select_live(self, results: list[ReplayResult]) -> None:
        cut = self._context.cut
        assert cut is not None
        self._cluster.connect()
        targets = {result.target for result in results if find_name_error(result.target) is None}
        selected_earlier = read_selected_ids(self._cluster, self._request.progress_topic, targets)
        sources = {result.topic: self._context.archive.topic(result.topic) for result in results}
        self._run_cut_step(partial(cut.select_live, list(sources.values()), selected_earlier))
        results[:] = [result for result in results if sources[result.topic].topic_id in cut.live_ids]

    def _run_cut_step(self, step: Callable[[], None]) -> None:
        """Run one step of planning the cut, and record its refusal.

        If the cut is refused, the remaining checks take the whole logs.
        """
        if self._is_cut_refused:
            return
        try:
            step()
        except StartRefused as error:
            self.refusals.errors.append(error)
            self._is_cut_refused = True

    def _describe_existing(self, results: Sequence[ReplayResult]) -> dict[str, TargetTopic]:
        """Return those of the targets and the progress topic that exist."""
        progress_name = self._request.progress_topic
        described = self._cluster.describe_topics([progress_name, *(result.target for result in results)])
        unless_error(described.get(progress_name))
        for result in results:
            with result.catch():
                unless_error(described.get(result.target))
        return {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}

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
        context = self._context
        sources = [context.archive.topic(result.topic) for result in results]
        if not sources:
            return []
        self.metadata = self._load_metadata(sources)
        if len(sources) > 1:
            self._warn_of_deleted(sources)
        topic_context = replace(context, cut=None) if self._is_cut_refused else context
        topics = [TopicReplay(topic_context, result, self.metadata) for result in results]
        for line in (*self.metadata.notes, *self.metadata.selected_inventory.describe_unarchived()):
            context.warn(line)
        self._check_groups(topics, where=sources[0].name if len(sources) == 1 else "these topics")
        return topics

    def _classify(self, topics: Sequence[TopicReplay]) -> None:
        """Find the schema logs, and the topics whose records are sent in transactions."""
        plans = {topic.result.topic: plan for topic in topics if (plan := topic.only_plan) is not None}
        kinds = find_schema_logs(self._context.archive, plans)
        for topic in topics:
            topic.schema_log = kinds.get(topic.result.topic)
        others = [topic for topic in topics if topic.schema_log is None and not self._request.at_least_once]
        bucket = self._context.archive.inventory.bucket
        with bucket.transfers.group() as group:
            found = group.imap(partial(had_transactions, bucket), [topic.source_logs for topic in others])
            for topic, is_transactional in zip(others, found, strict=True):
                topic.is_transactional = is_transactional

    def _load_metadata(self, sources: Sequence[ArchivedTopic]) -> SourceMetadata:
        """Return the archived settings and group offsets. With `--consistent`, first apply the cut to the sources."""
        context = self._context
        cut = context.cut
        until_ms = self._request.selection.until_ms
        if cut is not None:
            self._run_cut_step(partial(cut.apply, sources))
        if cut is None:
            assert context.metadata is not None
            archived = context.metadata.result()
        elif self._is_cut_refused:
            archived = read_metadata(context.archive.inventory.bucket, until_ms)
        else:
            for note in cut.notes():
                context.warn(note)
            until_ms = cut.groups_ms
            archived = cut.metadata
        return SourceMetadata(context.archive, archived, sources, self._request.groups, until_ms)

    def _warn_of_deleted(self, sources: Sequence[ArchivedTopic]) -> None:
        for source in sources:
            if source.name == source.original_name and self.metadata.is_deleted(source):
                self._context.warn(
                    f"topic {source.name} was deleted in its cluster, but is replayed; --exclude-topic omits it"
                )

    def _check_groups(self, topics: Sequence[TopicReplay], *, where: str) -> None:
        """Raise UsageError if the request names a group that has no offsets in the *topics*."""
        requested = self._request.groups
        if requested is None:
            return
        archived = {offset.group for topic in topics for offset in topic.offsets}
        unknown = set(requested) - archived
        if unknown:
            raise UsageError(
                f"the archive has no offsets of group {printable(min(unknown))} in the selected partitions of {where}; "
                "check --group and --partition"
            )
        if not archived:
            self._context.warn(f"the archive has no group offsets for {where}")

    def fence(self, topics: Sequence[TopicReplay]) -> None:
        """Open the writers, which ends the earlier runs and their transactions. Raises TargetError."""
        writers = [self._writer.open(item.key, item.target) for item in topics]
        for topic, writer in zip(topics, writers, strict=True):
            topic.writer = writer
            writer.await_fence()

    def load_progress(self, topics: Sequence[TopicReplay], *, is_fenced: bool, is_after_create: bool = False) -> None:
        """Read the progress topic once, and have each topic resume from its checkpoints.

        With *is_after_create*, this run has already stored its restart records, and must not restart again.
        """
        request = replace(self._request, restart=False) if is_after_create else self._request
        loader = HistoryLoader(self._cluster, self._progress_topic, request, is_fenced, self._context.warn)
        archive = self._context.archive
        targets = {topic.key: topic.target for topic in topics}
        source_names = {topic.key: topic.result.topic for topic in topics}
        histories = loader.load(targets, namesakes=lambda key: archive.namesakes(source_names[key]))
        for topic in topics:
            with topic.result.catch():
                history = unless_error(histories[topic.key])
                if not self._is_cut_refused:  # where a topic resumes depends on the cut
                    topic.resume(history)

    def create(self, topics: Sequence[TopicReplay]) -> None:
        """Create the missing topics and store their first records, unless this is a dry run. Name what targets lack."""
        needed = [self._progress_topic, *(topic.target for topic in topics)]
        planned = [topic for topic in needed if topic.is_planned]
        if self._request.dry_run:
            created = {topic.name: topic for topic in planned}
        else:
            created = create_topics(self._cluster, planned)
            self._progress_topic = created.get(self._progress_topic.name, self._progress_topic)
        for topic in topics:
            _record_target(topic, created.get(topic.result.target))
        if not self._request.dry_run:
            self._store_records(topics)
        self._warn_of_differences(topics)

    def _store_records(self, topics: Sequence[TopicReplay]) -> None:
        """Restart records must precede all new records in the progress topic, or they would make those stale too."""
        records = [topic.history.restart_record for topic in topics if topic.history.restart_record is not None]
        for topic in topics:
            if self._request.live_only and topic.history.selected_id != topic.key.topic_id:
                record_key, value = encode_selected(topic.key, topic.target.topic_id)
                records.append((record_key, value))
                topic.history.stale_keys = [key for key in topic.history.stale_keys if key != record_key]
        ProgressAppender(self._cluster, self._progress_topic.name).append(records)

    def _warn_of_differences(self, topics: Sequence[TopicReplay]) -> None:
        """Report the archived replication factors and settings that the targets do not have."""
        factors = [(topic.target, topic.settings.replicas) for topic in topics]
        for line in replica_warnings(factors, self._progress_topic, len(self._cluster.broker_ids)):
            self._context.warn(line)
        for line in describe_not_applied({topic.result.target: topic.result.not_applied for topic in topics}):
            self._context.warn(line)


def _record_target(topic: TopicReplay, created: TargetTopic | None) -> None:
    """Add the target's properties to the topic's result. A target that was *created* is checked again."""
    result = topic.result
    result.created = created
    if created is not None:  # the cluster's defaults may differ from those that were visible
        with result.catch():
            topic.check_target(created)
            topic.check_oldest_records()
    result.not_applied = find_not_applied(topic.settings, topic.target)
    result.postponed = find_postponed(topic.settings, topic.target)
    result.replicas = topic.target.replicas
    result.archived_replicas = topic.settings.replicas


# --- Creates the topics of `tierd replay`, without the settings that the target cluster refuses. Blocking.
_BROKER_NAMES = {
    "cleanup.policy": "log.cleanup.policy",
    "max.message.bytes": "message.max.bytes",
    "retention.bytes": "log.retention.bytes",
    **{
        f"message.timestamp.{name}": f"log.message.timestamp.{name}"
        for name in ("type", "before.max.ms", "after.max.ms")
    },
}
_RETENTION_UNITS_MS = {"log.retention.hours": 3_600_000, "log.retention.minutes": 60_000, "log.retention.ms": 1}
"""The last one that is set applies."""


def plan_topics(
    cluster: TargetCluster, wanted: Mapping[str, tuple[int, ArchivedSettings]], replicas: int | None = None
) -> dict[str, TargetTopic | TierdError]:
    """Return the topics that `create_topics` would create with these partition counts and settings.

    *replicas* overrides the archived replication factors. The result is an error for a topic that the cluster refuses
    whatever its settings. Raises TargetError.

    Kafka charges validated partitions to the client's quota. So the settings are tried with one partition, and only the
    largest topic is validated at its full size, unless the cluster refuses either.
    """
    broker = cluster.broker_settings() if wanted else {}
    shrunk = {name: (1, archived) for name, (_, archived) in wanted.items()}
    planned = _search_factors(cluster, broker, shrunk, replicas)
    accepted = {
        name: replace(topic, partitions=wanted[name][0])
        for name, topic in planned.items()
        if isinstance(topic, TargetTopic)
    }
    largest = max(accepted.values(), key=lambda topic: topic.partitions, default=None)
    if largest is not None and largest.partitions > 1 and cluster.create_topics([largest], validate_only=True):
        accepted = {}
    undecided = {name: item for name, item in wanted.items() if name not in accepted and item != shrunk[name]}
    return planned | accepted | _search_factors(cluster, broker, undecided, replicas)


def _search_factors(
    cluster: TargetCluster,
    broker: Mapping[str, str],
    wanted: Mapping[str, tuple[int, ArchivedSettings]],
    replicas: int | None,
) -> dict[str, TargetTopic | TierdError]:
    factors = {
        name: replicas or choose_replicas(archived.replicas, _default_replicas(broker), len(cluster.broker_ids))
        for name, (_, archived) in wanted.items()
    }
    planned = _search_settings(cluster, broker, wanted, factors)
    if replicas is None:  # a managed cluster may accept only its own factor
        refused = {name: wanted[name] for name in wanted if factors[name] and isinstance(planned[name], TierdError)}
        planned |= _search_settings(cluster, broker, refused, dict.fromkeys(refused))
    return planned


def _search_settings(
    cluster: TargetCluster,
    broker: Mapping[str, str],
    wanted: Mapping[str, tuple[int, ArchivedSettings]],
    factors: Mapping[str, int | None],
) -> dict[str, TargetTopic | TierdError]:
    defaults = _topic_defaults(broker)
    planned, searches = dict[str, TargetTopic](), dict[str, SettingsSearch[str]]()
    for name, (partitions, archived) in wanted.items():
        settings, refused = dict(archived.requested), {}
        replicas = factors[name] or _default_replicas(broker)
        if int(settings.get(MIN_ISR, 1)) > (replicas or 1):
            del settings[MIN_ISR]
            reason = f"the replication factor is {replicas or 'not readable'}"
            refused[MIN_ISR] = reason, SkipKind.OTHER
        planned[name] = TargetTopic(name, None, partitions, {}, {}, refused, replicas, factors[name])
        searches[name] = SettingsSearch(settings)
    refusals: dict[str, TierdError] = {}
    while pending := {name: search for name, search in searches.items() if not (search.is_done or name in refusals)}:
        candidates = [replace(planned[name], requested=search.candidate) for name, search in pending.items()]
        errors = cluster.create_topics(candidates, validate_only=True)
        for name, search in pending.items():
            search.record(cluster.format_error(errors[name]) if name in errors else None)
            is_final = name in errors and errors[name].code() not in REFUSED_SETTINGS
            if is_final or (search.is_done and search.accepted is None):
                refusals[name] = _explain_refusal(cluster, name, errors[name])
    for name, search in searches.items():
        by_cluster = {key: (f"{REFUSED}: {error}", SkipKind.REFUSED) for key, error in search.refused.items()}
        refused = {**planned[name].refused, **by_cluster}
        settings = defaults | (search.accepted or {})
        planned[name] = replace(planned[name], settings=settings, requested=search.accepted, refused=refused)
    return planned | refusals


def create_topics(cluster: TargetCluster, planned: Iterable[TargetTopic]) -> dict[str, TargetTopic]:
    """Create the results of `plan_topics`, and describe them. Raises StartRefused and TargetError."""
    topics = {topic.name: topic for topic in planned}
    for name, error in cluster.create_topics(list(topics.values()), validate_only=False).items():
        raise _explain_refusal(cluster, name, error)
    created = cluster.find_topics(topics, are_new=True)
    return {name: replace(created[name], refused=topic.refused) for name, topic in topics.items()}


def _explain_refusal(cluster: TargetCluster, name: str, error: KafkaError) -> TierdError:
    failure = cluster.explain(f"create topic {name}", error)
    return StartRefused(f"{failure}; create the topic yourself") if error.code() in REFUSED_SETTINGS else failure


def _default_replicas(broker: Mapping[str, str]) -> int | None:
    text = broker.get("default.replication.factor")
    return int(text) if text else None


def _topic_defaults(broker: Mapping[str, str]) -> dict[str, str]:
    """Return the broker's defaults of the topic settings that decide whether records are kept."""
    defaults = {name: broker[other] for name, other in _BROKER_NAMES.items() if other in broker}
    for name, unit_ms in _RETENTION_UNITS_MS.items():
        if name in broker:
            defaults["retention.ms"] = str(max(-1, int(broker[name]) * unit_ms))
    return defaults


# --- Decides the replication factor of new target topics, and describes those that have too few replicas. No I/O.
_REASSIGN = "kafka-reassign-partitions.sh adds replicas"


def choose_replicas(archived: int | None, default: int | None, brokers: int) -> int | None:
    """Return the factor to request, or None for the cluster's *default*.

    A higher default wins, because the cluster's `min.insync.replicas` and its policies are made for it.
    """
    possible = min(archived or 1, brokers)
    return possible if possible > (default or 1) else None


def replica_warnings(
    targets: Iterable[tuple[TargetTopic, int | None]], progress_topic: TargetTopic, brokers: int
) -> Iterator[str]:
    """Each of the *targets* comes with its archived factor. Those with the same shortfall share a line."""
    lacking: dict[tuple[int | None, int], list[str]] = defaultdict(list)
    highest = 1
    for target, archived in targets:
        highest = max(highest, target.replicas or 1)
        if archived is not None and (target.replicas or 1) < archived:
            lacking[target.replicas, archived].append(target.name)
    for (replicas, archived), names in lacking.items():
        remedy = f"--replication-factor sets that of new topics, and {_REASSIGN}"
        if brokers < archived:
            remedy = f"the cluster has only {counted(brokers, 'broker')}"
        factor = replicas or "the cluster's default"
        yield f"{describe_names('topic', names)}: the replication factor is {factor}, but was {archived}; {remedy}"
    if progress_topic.replicas is not None and progress_topic.replicas < highest:
        yield (
            f"the progress topic {progress_topic.name} has replication factor {progress_topic.replicas}, but the "
            f"targets have up to {highest}, and a replay cannot resume without it; {_REASSIGN}"
        )

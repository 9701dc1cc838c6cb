"""One run of `tierd replay`: checks all targets, sends the remaining records, and sets offsets and ACLs. Blocking."""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from operator import attrgetter

from confluent_kafka import KafkaError

from tierd.base.errors import Archived, StartRefused, TierdError
from tierd.base.text import counted, list_some
from tierd.config.topic_precedence import COMPACTED_INTERNAL_TOPICS
from tierd.kafka_client.admin import describe_names
from tierd.query.records.interleaved_read import InterleavedRead
from tierd.reader.listing.folders import list_topics
from tierd.recovery.replay.group_offsets import TargetOffsetCommitter
from tierd.recovery.replay.pacing import RateLimit
from tierd.recovery.replay.planner import ReplayPlanner, without_error
from tierd.recovery.replay.progress import ProgressRecord, parse_history
from tierd.recovery.replay.request import AccessResult, ReplayResult
from tierd.recovery.replay.target_cluster import (
    REFUSED_SETTINGS,
    Offsets,
    ProgressAppender,
    TargetCluster,
    TargetError,
    TargetRequests,
    find_nonempty,
    pass_markers,
    read_progress,
)
from tierd.recovery.replay.target_groups import TargetGroups, TargetShareGroups
from tierd.recovery.replay.target_settings import (
    SettingChanges,
    SettingsScope,
    SettingsSearch,
    TargetTopic,
    find_not_applied,
    plan_changes,
)
from tierd.recovery.replay.topic_replay import ReplayContext, TopicReplay
from tierd.recovery.replay.writer import Writer
from tierd.recovery.restore.topic_settings import SkipKind, SkippedSetting
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.recovery.thaw.record_rehearsal import rehearse_read
from tierd.remote.format.group_offsets import GroupInventory
from tierd.remote.format.topic_files import list_topic_keys
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.restore_policy import (
    AccessPlan,
    AccessTarget,
    advise_on_renamed,
    plan_access,
    summarize_access,
)

_BRIEF_STEADY_S = 0.25
"""Longer than the time between two batches under a rate limit."""
_FENCED_RUN_S = 15
"""By then, a fenced run has reached its next commit."""


class Replayer:
    """Runs once. *on_progress* is called with all topics after each block of records."""

    def __init__(self, context: ReplayContext, on_progress: Callable[[Sequence[TopicReplay]], None]) -> None:
        self._context, self._request, self._on_progress = context, context.request, on_progress
        request, clock = context.request, context.clock
        rate = RateLimit(request.records_per_s, request.bytes_per_s, clock)
        self._writer = Writer(
            context.cluster,
            request.progress_topic,
            clock,
            rate=rate,
            at_least_once=request.at_least_once,
            append=request.append,
        )
        self._planner = ReplayPlanner(context, self._writer)
        self._topics: list[TopicReplay] = []
        self.access: AccessResult | None = None
        """Set by a run with `--acls` that has passed its checks."""

    @property
    def inventory(self) -> GroupInventory:
        """What the archive knows about the selected groups. The run must have passed its checks."""
        return self._planner.metadata.selected_inventory

    @property
    def refusals(self) -> Sequence[TierdError]:
        """Those that belong to no topic."""
        return self._planner.refusals.errors

    def run(self, results: list[ReplayResult]) -> bool:
        """Fill in *results*. Return False if one is refused or there are `refusals`. Nothing was written then.

        Raises TierdError only before anything is sent. Later errors are in the results.
        """
        planner = self._planner
        needed = self._writer.librdkafka_property
        if needed:
            self._context.warn(f"the client property {needed} needs librdkafka, which is slower than sending batches")
        if self._request.at_least_once:
            self._context.warn(
                "with --at-least-once, a retried batch may be stored twice, and after a failure the next run repeats "
                "the records since the last checkpoint, about 2 seconds of them"
            )
        with self._writer:
            topics = self._topics = planner.plan(results)
            has_passed = len(topics) == len(results) and not self.refusals
            is_fenced = has_passed and not self._request.dry_run
            # A librdkafka producer has its own threads and connections, so only one is open at a time.
            is_serial = is_fenced and needed is not None and len(topics) > 1
            if is_serial:
                for topic in topics:
                    self._writer.open(topic.key, topic.target).wait()  # fences, and closes the producer again
            elif is_fenced:
                planner.fence(topics)
            if topics:
                with planner.collect_refusal():
                    planner.load_progress(topics, is_fenced=is_fenced)
            access = self._check_access()
            if self.refusals or any(result.error for result in results):
                return False
            planner.create(topics)
            self._replay(is_serial=is_serial)
        if access is not None:
            self.access = access.apply()
        return True

    def apply_settings(self, results: list[ReplayResult], scope: SettingsScope) -> list[TargetChange] | None:
        """Change only the settings of the targets, in place of `run`. Return None where that returns False."""
        with self._writer:
            applier = SettingsApplier(self._context, self._planner, scope)
            applier.check(results)
        if self.refusals or any(result.error for result in results):
            return None
        applier.apply()
        return applier.targets

    def rehearse(self, results: list[ReplayResult], needed: NeededObjects) -> None:
        """Add what `run` would read to *needed*, without running it.

        Raises the first error of a topic that fails its checks.
        """
        with self._writer:
            if topics := self._planner.plan(results, is_rehearsal=True):
                self._planner.load_progress(topics, is_fenced=False)
        self._planner.refusals.raise_all()
        for result in results:
            if result.error is not None and not isinstance(result.error, Archived):
                raise result.error
        for topic in without_error(topics):
            rehearse_read(needed, topic.reader, skip_missing=self._request.skip_missing)
            topic.translate_offsets()  # reads records that earlier runs have sent
            skipped = (item for item in topic.result.skipped_earlier if not item.is_accepted)
            needed.problems += (f"skipped by an earlier run into this target: {item}" for item in skipped)

    def _check_access(self) -> TargetAccess | None:
        """Check the ACLs and quotas to apply to the target. Without `--acls`, only say what the archive has."""
        planner = self._planner
        if not self._request.acls:
            for line in summarize_access(self._context.access.result()):
                self._context.warn(line)
        elif planner.topics:
            with planner.collect_refusal():
                return TargetAccess(self._context, planner.topics, planner.metadata.list_groups())
        return None

    def _replay(self, *, is_serial: bool) -> None:
        """An error that belongs to no topic, such as an outage, fails each one that has work left."""
        try:
            self._send_all(is_serial=is_serial)
            self._set_offsets([topic for topic in without_error(self._topics) if topic.offsets])
        except TierdError as error:
            for topic in without_error(self._topics):
                if topic.offsets or not topic.is_read:
                    topic.result.error = error

    def _send_all(self, *, is_serial: bool) -> None:
        """A record may refer to a schema, so a registry's topic ends before any other topic begins."""
        topics = sorted(without_error(self._topics), key=attrgetter("has_schemas"), reverse=True)
        if is_serial:
            for topic in topics:
                self._planner.fence([topic])  # another run may have written since the first fence
                self._planner.load_progress([topic], is_fenced=True, is_after_create=True)
                self._send(without_error([topic]))
        else:
            for _, stage in groupby(topics, attrgetter("has_schemas")):
                self._send(list(stage))

    def _send(self, topics: Sequence[TopicReplay]) -> None:
        try:
            self._read(topics)
        except TierdError:
            self._finish(topics)
            raise
        self._finish(topics)

    def _read(self, topics: Sequence[TopicReplay]) -> None:
        self._await_fenced_runs([topic for topic in topics if topic.plain_writes is not None])
        for topic in topics:
            with topic.result.catch():
                topic.read_tails()
                topic.prepare(partial(self._on_progress, self._topics))
        for topic in without_error(topics):
            with topic.result.catch():
                topic.begin(self._writer)
        topics = without_error(topics)
        readers = [(topic.reader, topic.rules) for topic in topics]
        read = InterleavedRead(readers, skip_missing=self._request.skip_missing)
        with closing(read.events()) as events:
            for index, event in events:
                topic = topics[index]
                with topic.result.catch():
                    if isinstance(event, TierdError):
                        raise event
                    if event is None:
                        topic.end_read()
                    else:
                        topic.send(event)
                if event is None or topic.result.error is not None:
                    read.drop(index)
                    topic.end()
                self._on_progress(self._topics)

    def _await_fenced_runs(self, topics: Sequence[TopicReplay]) -> None:
        """Wait until earlier runs have stopped sending plain records, and update the end offsets of the targets."""
        if not topics or self._request.dry_run:
            return
        writer = self._writer
        shares_sequences = not writer.librdkafka_property and all(
            topic.plain_writes and topic.plain_writes.producer for topic in topics
        )
        steady_s = _BRIEF_STEADY_S + (0 if shares_sequences else writer.commit_interval_s)
        ends = {topic.target.name: topic.history.end_offsets for topic in topics}
        targets = [topic.target for topic in topics]
        steady = self._context.cluster.await_steady_ends(targets, ends, steady_s, _FENCED_RUN_S)
        for topic in topics:
            topic.history.end_offsets = steady[topic.target.name]

    def _finish(self, topics: Sequence[TopicReplay]) -> None:
        for topic in topics:
            topic.end()
        for topic in topics:
            with topic.result.catch():
                topic.wait()
        self._explain_deleted_targets(topics)
        for topic in without_error(topics):
            with topic.result.catch():
                topic.check_log_end()

    def _explain_deleted_targets(self, topics: Sequence[TopicReplay]) -> None:
        """Replace the write errors of targets that no longer exist. A producer sees only that they have no leader."""
        failed = [topic.result for topic in topics if topic.writer and isinstance(topic.result.error, TargetError)]
        if not failed:
            return
        with suppress(TargetError):
            existing = self._context.cluster.describe_topics(result.target for result in failed)
            for result in (item for item in failed if item.target not in existing):
                result.error = TierdError(
                    f"topic {result.target} no longer exists in the target cluster; the same command creates it again "
                    "and replays from the beginning"
                )

    def _find_marker_ends(self, topics: Sequence[TopicReplay]) -> Offsets:
        """Return the offsets after the markers that follow the last spans, where there may be any."""
        span_ends = {topic.target.name: found for topic in topics if (found := topic.find_ends_before_markers())}
        if not span_ends:
            return {}
        targets = [topic.target for topic in topics if topic.target.name in span_ends]
        committed = {(topic.target.name, number) for topic in topics for number in topic.committed_partitions}
        return pass_markers(self._context.cluster, targets, span_ends, committed)

    def _set_offsets(self, topics: Sequence[TopicReplay]) -> None:
        request, cluster = self._request, self._context.cluster
        progress = ProgressAppender(cluster, request.progress_topic)
        ends = self._find_marker_ends(topics)
        offsets = [topic.translate_offsets(ends.get(topic.target.name)) for topic in topics]
        if (cut := self._context.cut) is not None:
            translations = (pair for item in offsets for pair in item.translations.items())
            cut.record_approximate(entry.group for entry, found in translations if found and not found.is_exact)
        consumer_groups = TargetGroups(cluster, self.inventory.streams_groups)
        for is_share in (False, True):
            committer = TargetOffsetCommitter(
                groups=TargetShareGroups(cluster) if is_share else consumer_groups,
                progress=progress,
                overwrite=request.overwrite_offsets,
                dry_run=request.dry_run,
            )
            committed = committer.commit([item.select(is_share=is_share) for item in offsets])
            for result in (topic.result for topic in topics):
                result.groups = sorted([*result.groups, *committed[result.target]], key=lambda item: item.source)


# --- `tierd replay --apply-settings`: gives the targets the settings that a recovery has postponed. Blocking.
@dataclass(slots=True)
class TargetChange:
    """What a run changes in one target, or would in a dry run."""

    result: ReplayResult
    """Its `not_applied` has the archived settings that the target lacks afterwards."""
    changes: SettingChanges = field(default_factory=dict)


class SettingsApplier:
    """Call `check`, and then `apply` unless a result has an error. Both raise TargetError if the cluster is down."""

    def __init__(self, context: ReplayContext, planner: ReplayPlanner, scope: SettingsScope) -> None:
        self._context = context
        self._cluster = context.cluster
        self._planner = planner
        self._scope = scope
        self.targets: list[TargetChange] = []

    def check(self, results: list[ReplayResult]) -> None:
        """Plan and validate the changes. Raises StartRefused if none of the targets exists."""
        topics = self._planner.plan_sources(results, reads_records=False)
        existing = self._planner.existing
        absent = [topic.result.target for topic in topics if topic.result.target not in existing]
        if topics and len(absent) == len(topics):
            raise StartRefused(f"the target cluster lacks {describe_names('topic', absent)}; first replay the records")
        if absent:
            self._context.warn(f"the target cluster lacks {describe_names('topic', absent)}, so nothing is set there")
        for topic in topics:
            if (target := existing.get(topic.result.target)) is not None:
                topic.result.not_applied = find_not_applied(topic.settings, target)
                self.targets.append(TargetChange(topic.result, plan_changes(topic.settings, target, self._scope)))
        _drop_refused(self._cluster, self.targets)

    def apply(self) -> None:
        changes = {target.result.target: target.changes for target in self.targets if target.changes}
        errors = {} if self._context.request.dry_run else self._cluster.alter_settings(changes, validate_only=False)
        for target in self.targets:
            result = target.result
            if result.target in errors:
                result.error = self._cluster.explain(f"alter topic {result.target}", errors[result.target])
                target.changes = {}
            result.not_applied = [item for item in result.not_applied if item.name not in target.changes]


def _drop_refused(cluster: TargetCluster, targets: Sequence[TargetChange]) -> None:
    """As for a new topic, a setting that the cluster refuses is only named. Any other error is that of the topic."""
    by_name = {target.result.target: target for target in targets if target.changes}
    searches = {name: SettingsSearch(target.changes) for name, target in by_name.items()}
    while pending := {
        name: item for name, item in searches.items() if not (item.is_done or by_name[name].result.error)
    }:
        candidates = {name: search.candidate for name, search in pending.items() if search.candidate}
        errors = cluster.alter_settings(candidates, validate_only=True)
        for name, search in pending.items():
            error = errors.get(name)
            search.record(None if error is None else cluster.format_error(error))
            if error is not None and error.code() not in REFUSED_SETTINGS:
                by_name[name].result.error = cluster.explain(f"alter topic {name}", error)
    for name, search in searches.items():
        _record_refusals(by_name[name], search.refused)


def _record_refusals(target: TargetChange, refused: Mapping[str, str]) -> None:
    kept = [item for item in target.result.not_applied if item.name not in refused]
    named = [
        SkippedSetting(
            name, target.changes[name] or "the default", f"the cluster refuses it: {error}", SkipKind.REFUSED
        )
        for name, error in refused.items()
    ]
    target.result.not_applied = sorted([*kept, *named], key=lambda item: item.name)
    target.changes = {name: value for name, value in target.changes.items() if name not in refused}


# --- `tierd replay --acls`: describes the target cluster to the shared access policy, and applies its plan. Blocking.
_UNUSED_TOPIC = "_.tierd-acl-check"
"""Kafka reports it as unknown to a user with Describe on all topics, and as denied to others."""
_NOT_COMPLETE = "the replay is not complete, and they would let applications start"


class TargetAccess:
    """Create it after the fence, and before anything is written. It raises StartRefused then."""

    def __init__(self, context: ReplayContext, topics: Sequence[TopicReplay], archived_groups: Collection[str]) -> None:
        self._context = context
        self._cluster = context.cluster
        self._requests = TargetRequests(context.cluster)
        self._topics = topics
        self._archived_groups = archived_groups
        self._own_topics = self._find_own_topics()
        self._plan()

    def apply(self) -> AccessResult:
        """Call it after the records and offsets. It checks again, because the target may have changed meanwhile."""
        request = self._context.request
        if not all(topic.result.is_usable(skip_missing=request.skip_missing) for topic in self._topics):
            return AccessResult(errors=[f"the ACLs and quotas are not applied: {_NOT_COMPLETE}"])
        try:
            plan = self._plan()
        except TierdError as error:
            return AccessResult(errors=[str(error)])
        for warning in plan.warnings:
            self._context.warn(warning)
        result = AccessResult(plan)
        for step in (self._set_quotas, self._create_acls):
            try:
                step(result)
            except TargetError as error:
                result.errors.append(f"{error}; the same command applies the rest")
        return result

    def _find_own_topics(self) -> set[str]:
        """Return the topics of the target that the archived ACLs of their names are meant for.

        They include those that an earlier run has recovered, and that this one does not select. A topic with records
        before the replayed ones is not the archived topic, also if the run resumes.
        """
        progress_name = self._context.request.progress_topic
        listed = self._cluster.list_topics()
        sources = {topic.result.target: {str(topic.source.topic_id)} for topic in self._topics}
        own = {progress_name, *sources}
        if listed - own - COMPACTED_INTERNAL_TOPICS:
            sources = _list_archived_ids(self._context.archive.inventory.bucket) | sources
        described = self._cluster.describe_topics(listed & {progress_name, *sources})
        existing = {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}
        progress_topic = existing.pop(progress_name, None)
        records = {} if progress_topic is None else read_progress(self._cluster, progress_topic, existing)
        first_offsets = {
            (name, partition): offset
            for name, topic in existing.items()
            for partition, offset in _find_first_offsets(topic, records.get(name, ()), sources[name]).items()
        }
        appended = find_nonempty(self._cluster, list(existing.values()), first_offsets)
        return own.union(existing) - appended

    def _plan(self) -> AccessPlan:
        target = self._describe_target()
        plan = plan_access(self._context.access.result(), target)
        refusals = list(plan.refusals)
        remedy = "omit --acls"
        if plan.allow and not self._sees_all_topics():
            refusals.append("without Describe on all topics, tierd cannot check which ones the ACLs would open")
        elif refusals and (changes := self._list_remedies(target)):
            remedy += f", or {', and '.join(changes)}"
        if refusals:
            raise StartRefused(f"--acls is refused: {'; '.join(refusals)}. To replay anyway, {remedy}")
        return plan

    def _list_remedies(self, target: AccessTarget) -> list[str]:
        """Return the changes after which `plan_access` accepts the *target*, or none if no such changes suffice."""
        archived = self._context.access.result()
        renamed = self._list_renamed()
        is_refused_anyway = bool(plan_access(archived, AccessTarget(has_authorizer=target.has_authorizer)).refusals)
        if is_refused_anyway or len(renamed) == len(self._topics):
            return []
        left_behind = self._cluster.list_topics() & {topic.result.target for topic in renamed}
        without_renamed = replace(target, renamed_topics=(), other_topics={*target.other_topics, *left_behind})
        remedies = []
        if plan_access(archived, without_renamed).refusals:
            example = f", such as {list_some(sorted(left_behind))}" if left_behind else ""
            remedies.append(f"delete the target's topics and groups that are not recovered{example}")
        if renamed:
            remedies.append(advise_on_renamed(target.renamed_topics, offers_live_only=self._context.cut is not None))
        return remedies

    def _list_renamed(self) -> list[TopicReplay]:
        return [topic for topic in self._topics if topic.result.target != topic.source.original_name]

    def _describe_target(self) -> AccessTarget:
        target = AccessTarget(
            renamed_topics=[topic.source.name for topic in self._list_renamed()],
            other_topics=self._cluster.list_topics() - self._own_topics,
            other_groups=self._requests.list_groups().keys() - self._archived_groups,
            users=self._list_users(),
        )
        try:
            return replace(target, acls=self._requests.call("read the ACLs", lambda client: client.describe_acls()))
        except TargetError as error:
            if error.code != KafkaError.SECURITY_DISABLED:
                raise
            return replace(target, has_authorizer=False)

    def _list_users(self) -> set[str]:
        """Return the names of the target's users.

        If the cluster does not list them, every archived user is reported as one that needs a password.
        """
        try:
            return {name for name, _ in self._requests.call("list the users", lambda client: client.describe_users())}
        except TargetError:
            return set()

    def _sees_all_topics(self) -> bool:
        return not isinstance(self._cluster.describe_topics([_UNUSED_TOPIC]).get(_UNUSED_TOPIC), TargetError)

    def _set_quotas(self, result: AccessResult) -> None:
        """A quota that the target already has keeps its value."""
        archived = result.plan.quotas
        if not archived:
            return
        rows = self._requests.call("read the quotas", lambda client: client.describe_quotas())
        existing = {(entity, key): value for entity, key, value in rows}
        if kept := [(entity, key) for entity, key, value in archived if existing.get((entity, key), value) != value]:
            entity, key = kept[0]
            self._context.warn(
                f"the target keeps its own value of {counted(len(kept), 'archived quota')}, such as {key} of {entity}"
            )
        missing = [(entity, key, value) for entity, key, value in archived if (entity, key) not in existing]
        if not self._context.request.dry_run:
            self._requests.call("set the quotas", lambda client: client.alter_quotas(missing))
        result.quotas = len(missing)

    def _create_acls(self, result: AccessResult) -> None:
        plan = result.plan
        if not self._context.request.dry_run:
            self._requests.call("create the DENY ACLs", lambda client: client.create_acls(plan.deny))
            result.acls = len(plan.deny)
            self._requests.call("create the ALLOW ACLs", lambda client: client.create_acls(plan.allow))
        result.acls = len(plan.deny) + len(plan.allow)


def _list_archived_ids(bucket: Bucket) -> dict[str, set[str]]:
    """Return the ids of all archived topics, by the name that they had in Kafka."""
    with_file = ((key.topic, key.topic_id) for key in list_topic_keys(bucket.store, bucket.keys))
    ids = defaultdict(set)
    for name, topic_id in (*list_topics(bucket), *with_file):
        ids[name].add(str(topic_id))
    return dict(ids)


def _find_first_offsets(
    target: TargetTopic, records: Iterable[ProgressRecord], source_ids: Container[str]
) -> dict[int, int]:
    """Return the target's offset of the first record that any run has replayed from the sources, by partition."""
    try:
        replays = parse_history(records, target.name, target.topic_id, is_unwritten=False).replays
    except StartRefused:
        return {}
    own = [progress for key, progress in replays.items() if key.topic_id in source_ids]
    starts = [(span.partition, span.target_start) for progress in own for span in progress.spans]
    starts += [item for progress in own for item in progress.find_tail_starts(range(target.partitions)).items()]
    return dict(sorted(starts, reverse=True))  # the lowest offset of a partition comes last, and wins

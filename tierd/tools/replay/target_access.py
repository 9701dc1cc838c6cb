"""`tierd replay --acls`: describes the target cluster to the shared access policy, and applies its plan. Blocking."""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Sequence
from dataclasses import replace

from confluent_kafka import KafkaError

from tierd.archive.listing.folders import list_topics
from tierd.base.errors import StartRefused, TierdError
from tierd.base.text import counted, list_some
from tierd.config.topic_precedence import COMPACTED_INTERNAL_TOPICS
from tierd.remote.metadata.topic_files import list_topic_keys
from tierd.remote.store_factory import Bucket
from tierd.tools.replay.progress import ProgressRecord, parse_history
from tierd.tools.replay.request import AccessResult
from tierd.tools.replay.target_cluster import TargetError
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import find_nonempty, read_progress
from tierd.tools.replay.target_requests import TargetRequests
from tierd.tools.replay.topic_replay import ReplayContext, TopicReplay
from tierd.tools.restore.access_policy import AccessPlan, AccessTarget, advise_on_renamed, plan_access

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

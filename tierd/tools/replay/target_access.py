"""`tierd replay --acls`: describes the target cluster to the shared access policy, and applies its plan. Blocking."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from confluent_kafka import KafkaError

from tierd.base.errors import StartRefused, TierdError
from tierd.base.text import counted
from tierd.tools.replay.request import AccessResult
from tierd.tools.replay.target_cluster import TargetError
from tierd.tools.replay.target_records import find_nonempty
from tierd.tools.replay.target_requests import TargetRequests
from tierd.tools.replay.topic_replay import ReplayContext, TopicReplay
from tierd.tools.restore.access_policy import AccessPlan, AccessTarget, plan_access

_UNUSED_TOPIC = "_.tierd-acl-check"
"""Kafka reports it as unknown to a user with Describe on all topics, and as denied to others."""
_NOT_COMPLETE = (
    "the replay is not complete, and they would let applications start; correct the cause and repeat the command, "
    "or omit the topics and groups that fail"
)


class TargetAccess:
    """Create it once the topics have their progress, and before anything is written. It raises StartRefused then."""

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
        """A target with records before the replayed ones is not the archived topic, also if the run resumes."""
        existing = [topic for topic in self._topics if not topic.target.is_planned]
        firsts = {(topic.target.name, n): offset for topic in existing for n, offset in topic.first_offsets.items()}
        appended = find_nonempty(self._cluster, [topic.target for topic in existing], firsts)
        return {self._context.request.progress_topic, *(topic.target.name for topic in self._topics)} - appended

    def _plan(self) -> AccessPlan:
        target = self._describe_target()
        plan = plan_access(self._context.access.result(), target)
        refusals = list(plan.refusals)
        if plan.allow and not self._sees_all_topics():
            refusals.append("without Describe on all topics, tierd cannot check which ones the ACLs would open")
        if refusals:
            remedy = "omit --acls" + (", or those topics with --exclude-topic" if target.renamed_topics else "")
            raise StartRefused(f"--acls is refused: {'; '.join(refusals)}. To replay anyway, {remedy}")
        return plan

    def _describe_target(self) -> AccessTarget:
        target = AccessTarget(
            renamed_topics=[item.source.name for item in self._topics if item.target.name != item.source.original_name],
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
        """If the cluster does not list them, every archived user is reported as one that needs a password."""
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
